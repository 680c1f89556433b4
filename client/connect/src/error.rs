//! Why there is no connection to a database.

use std::error::Error;

use crate::{SecretError, tls::TlsError};

/// Never shows the connection string, which may contain a password.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// With the expected form.
    #[error("is no {0}")]
    Syntax(&'static str),
    #[error("names no {0}")]
    Missing(&'static str),
    #[error("the parameter {name} {problem}")]
    Parameter { name: String, problem: String },
    /// `source` is the failure of the last host. `hosts` also describes the failures before it.
    #[error("cannot connect to {hosts}{}", crate::tls::advise(source))]
    Unreachable {
        hosts: String,
        #[source]
        source: Box<dyn Error + Send + Sync>,
    },
}

#[cfg(any(feature = "mysql", feature = "postgres"))]
impl ConnectError {
    pub(crate) fn parameter(name: &str, problem: impl Into<String>) -> Self {
        Self::Parameter { name: name.to_owned(), problem: problem.into() }
    }
}
