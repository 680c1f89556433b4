//! Pools whose connections come from a [`Connector`].

use std::num::NonZeroUsize;

use mysql_async::Pool;
use thiserror::Error as ThisError;
use verdict_connect::{
    ConnectError,
    mysql::{Connector, Pool as ConnectorPool},
};

/// Why a URL is invalid. The URL is not shown, because it may contain a password.
#[derive(Clone, Debug, PartialEq, Eq, ThisError)]
pub enum DsnError {
    #[error("is no URL of MariaDB's or MySQL's: write mysql://user:password@host:port/database")]
    Syntax,
    #[error("names no {0}")]
    Missing(&'static str),
    #[error("has a parameter {0} that is not known, or a value of it that is not allowed")]
    Parameter(String),
    #[error("names a file for TLS that cannot be used: check ssl-ca, ssl-cert and ssl-key")]
    Tls,
    #[error("gets a pool of no connections: one at least is needed")]
    NoConnections,
}

fn refuse(error: ConnectError) -> DsnError {
    tracing::error!(%error, "refused a connection string");
    match error {
        ConnectError::Missing(part) => DsnError::Missing(part),
        ConnectError::Parameter { name, .. } => DsnError::Parameter(name),
        ConnectError::Tls(_) => DsnError::Tls,
        _ => DsnError::Syntax,
    }
}

pub(super) fn parse(url: &str) -> Result<Connector, DsnError> {
    require_names(Connector::new(url).map_err(refuse)?)
}

fn require_names(connector: Connector) -> Result<Connector, DsnError> {
    connector.missing().map_or(Ok(connector), |part| Err(DsnError::Missing(part)))
}

/// The hosts of a URL; none for a Unix socket.
///
/// # Errors
/// [`DsnError`]
pub fn hosts(url: &str) -> Result<Vec<String>, DsnError> {
    Ok(parse(url)?.hosts())
}

/// Creates a pool of the driver with at most `connections` connections to the database of a URL,
/// `mysql://user:password@host:port/database`. None is opened yet. When a connection returns, the driver resets its
/// session state and prepared statements; `?reset_connection=false` avoids this cost if applications change no session
/// state.
///
/// On this machine it uses TLS only if the URL requires it. Several hosts and `ssl-mode=PREFERRED` need [`pool_with`].
///
/// # Errors
/// [`DsnError`]
pub fn pool(url: &str, connections: usize) -> Result<Pool, DsnError> {
    parse(url)?.driver_pool(NonZeroUsize::new(connections).ok_or(DsnError::NoConnections)?).map_err(refuse)
}

/// As [`pool`], but follows a changed password, certificate or primary.
///
/// # Errors
/// [`DsnError`]
pub fn pool_with(connector: Connector, connections: usize) -> Result<ConnectorPool, DsnError> {
    Ok(ConnectorPool::new(require_names(connector)?, NonZeroUsize::new(connections).ok_or(DsnError::NoConnections)?))
}
