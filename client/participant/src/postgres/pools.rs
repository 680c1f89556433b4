//! Pools whose connections come from a [`Connector`].

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use deadpool::managed::{HookResult, Metrics};
use deadpool_postgres::{Connect, Hook, HookError, Manager, ManagerConfig, Pool, RecyclingMethod, Runtime};
use futures_util::future::BoxFuture;
use thiserror::Error;
use tokio::{
    io::{AsyncRead, ReadBuf},
    task::JoinHandle,
    time::timeout,
};
use tokio_postgres::{Client, Config, NoTls};
use verdict_client::with_causes;
use verdict_connect::{ConnectError, postgres::Connector};

use crate::driver::postgres::statements::CALL_TIMEOUT;

/// A connection that was used within this time is not checked.
const ASSUMED_ALIVE: Duration = Duration::from_secs(1);

/// Why a connection string is invalid. The string is not shown, because it may contain a password. The name of a refused
/// parameter or file is logged; [`Connector::new`] returns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum DsnError {
    /// Also a parameter or value that is not supported, and a password file that cannot be used.
    #[error(
        "is no connection string of PostgreSQL, or has a parameter that cannot be used: postgres::Connector::new returns its \
         name, which is also logged. Write host=… user=… dbname=… or postgres://user:password@host:port/database"
    )]
    Syntax,
    #[error("names no {0}")]
    Missing(&'static str),
    #[error("names a file for TLS that cannot be used: check sslrootcert, sslcert and sslkey")]
    Tls,
    #[error("gets a pool of no connections: one at least is needed")]
    NoConnections,
}

fn parse(dsn: &str) -> Result<Connector, DsnError> {
    Connector::new(dsn).map_err(|error| {
        tracing::error!(%error, "refused a connection string");
        match error {
            ConnectError::Missing(part) => DsnError::Missing(part),
            ConnectError::Tls(_) => DsnError::Tls,
            _ => DsnError::Syntax,
        }
    })
}

/// The TCP hosts of a connection string, without Unix sockets.
///
/// # Errors
/// [`DsnError`]
pub fn hosts(dsn: &str) -> Result<Vec<String>, DsnError> {
    match parse(dsn) {
        Err(DsnError::Missing(_)) => Ok(Vec::new()),
        parsed => Ok(parsed?.hosts()),
    }
}

/// As [`pool_with`], for a connection string that never changes.
///
/// # Errors
/// [`DsnError`]
pub fn pool(dsn: &str, connections: usize) -> Result<Pool, DsnError> {
    pool_with(parse(dsn)?, connections)
}

/// Creates a pool of at most `connections` connections. None is opened yet. Idle connections are checked before they
/// are used. Waiting for a connection takes at most five seconds, and opening one `connect_timeout` for each host.
///
/// # Errors
/// [`DsnError`]
pub fn pool_with(connector: Connector, connections: usize) -> Result<Pool, DsnError> {
    if let Some(part) = connector.missing() {
        return Err(DsnError::Missing(part));
    }
    if connections == 0 {
        return Err(DsnError::NoConnections);
    }
    let manager = ManagerConfig { recycling_method: RecyclingMethod::Fast };
    Pool::builder(Manager::from_connect(Config::new(), PoolConnector(connector.clone()), manager))
        .max_size(connections)
        .pre_recycle(Hook::async_fn(move |client, metrics| Box::pin(check(client, *metrics, connector.clone()))))
        .runtime(Runtime::Tokio1)
        .wait_timeout(Some(CALL_TIMEOUT))
        .build()
        .map_err(|_| DsnError::NoConnections)
}

/// Takes a round trip, so a connection that was just used is not checked. If the connector chooses among hosts, a busy one
/// is checked too, once in each second of its age: its server may have become read-only.
async fn check(client: &Client, metrics: Metrics, connector: Connector) -> HookResult<tokio_postgres::Error> {
    if connector.changed_at().is_some_and(|changed| metrics.created <= changed) {
        return Err(HookError::message("the connection string has changed"));
    }
    let age_at_last_use = metrics.recycled.map_or(Duration::ZERO, |used| used.duration_since(metrics.created));
    let is_due = connector.chooses_host() && metrics.age().as_secs() > age_at_last_use.as_secs();
    if metrics.last_used() < ASSUMED_ALIVE && !is_due {
        return Ok(());
    }
    let answered = timeout(CALL_TIMEOUT / 5, connector.is_suitable(client)).await;
    let answered = answered.map_err(|_| HookError::message("an idle connection did not answer"))?;
    if answered.map_err(HookError::Backend)? {
        Ok(())
    } else {
        Err(HookError::message("the server no longer matches target_session_attrs"))
    }
}

struct PoolConnector(Connector);

impl Connect for PoolConnector {
    fn connect(&self, _: &Config) -> BoxFuture<'_, Result<(Client, JoinHandle<()>), tokio_postgres::Error>> {
        Box::pin(async {
            let connected = loop {
                let changed = self.0.changed_at();
                let connected = self.0.connect_raw().await;
                // The pool dates a connection by the end of its login, and would take it for one with the new string.
                if self.0.changed_at() == changed {
                    break connected;
                }
            };
            match connected {
                // The client gets the connection's errors too.
                Ok((client, connection)) => Ok((client, tokio::spawn(async { drop(connection.await) }))),
                Err(error) => Err(to_driver_error(error, self.0.hosts().len()).await),
            }
        })
    }
}

/// The pool needs an error of the driver, which has no public constructor. So the driver reads from a stream that fails
/// with the text. The error of a single host stays as it is, with its SQLSTATE. One of TLS keeps its advice.
async fn to_driver_error(error: ConnectError, hosts: usize) -> tokio_postgres::Error {
    let stream = tokio::io::join(FailingReader(with_causes(&error)), tokio::io::sink());
    if let (ConnectError::Unreachable { source, .. }, ..=1) = (error, hosts)
        && !source.to_string().contains("TLS handshake")
        && let Ok(error) = source.downcast()
    {
        return *error;
    }
    Config::new().user("nobody").connect_raw(stream, NoTls).await.map(drop).expect_err("each read fails")
}

struct FailingReader(String);

impl AsyncRead for FailingReader {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Err(io::Error::other(self.0.clone())))
    }
}
