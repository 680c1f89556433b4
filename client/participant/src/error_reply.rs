//! [`ErrorReply`], which tells an error that a participant has sent from one of the network.

use std::error::Error;

use crate::NotAnswered;

/// The source of a [`NotAnswered`] if the participant itself has replied. It is alive, and only this request failed.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct ErrorReply {
    text: String,
    #[source]
    source: Box<dyn Error + Send + Sync>,
}

#[derive(Debug, thiserror::Error)]
#[error("status {0}")]
pub(crate) struct HttpStatus(pub(crate) u16);

impl ErrorReply {
    /// The error for a reply that is an error, or invalid.
    pub fn wrap(what: String, cause: impl Into<Box<dyn Error + Send + Sync>>) -> NotAnswered {
        NotAnswered::Unavailable {
            what: what.clone(),
            source: Some(Box::new(Self { text: what, source: cause.into() })),
        }
    }

    /// The status with which a participant that uses JSON over HTTP has replied, unless that was 200.
    #[doc(hidden)]
    #[must_use]
    pub fn http_status(error: &NotAnswered) -> Option<u16> {
        let reply = error.source()?.downcast_ref::<Self>()?;
        reply.source.downcast_ref().map(|HttpStatus(status)| *status)
    }

    #[must_use]
    pub fn is_cause_of(error: &NotAnswered) -> bool {
        // A status of the transport has a source.
        let is_sent = |status: &tonic::Status| status.source().is_none();
        error.source().is_some_and(|source| source.is::<Self>() || source.downcast_ref().is_some_and(is_sent))
    }
}
