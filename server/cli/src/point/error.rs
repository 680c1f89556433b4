//! The errors of `verdict point`.

use std::{error::Error, fmt::Display};

use verdict_admin::connect::ClientError;
use verdict_client::{CallError, with_causes};

pub(super) type Result<T> = std::result::Result<T, PointError>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum PointError {
    /// The command line or a file that it names is wrong.
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl From<CallError> for PointError {
    fn from(error: CallError) -> Self {
        Self::Client(error.into())
    }
}

impl PointError {
    /// Names the resource that it is about.
    pub(super) fn at(self, resource: impl Display) -> Self {
        match self {
            Self::Invalid(text) => Self::Invalid(format!("{resource}: {text}")),
            Self::Failed(text) => Self::Failed(format!("{resource}: {text}")),
            Self::Client(_) => self,
        }
    }
}

pub(super) fn invalid(text: impl Display) -> PointError {
    PointError::Invalid(text.to_string())
}

pub(super) fn failed(text: impl Display) -> PointError {
    PointError::Failed(text.to_string())
}

pub(super) trait Context<T> {
    /// Puts what has failed in front of the error and its causes.
    fn context(self, what: impl Display) -> Result<T>;
}

impl<T, E: Error + 'static> Context<T> for std::result::Result<T, E> {
    fn context(self, what: impl Display) -> Result<T> {
        self.map_err(|error| failed(format!("{what}: {}", with_causes(&error))))
    }
}
