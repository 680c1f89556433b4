//! Lets the error of a call carry its [`ErrorKind`], so that nothing depends on its wording.

use std::{error::Error, iter::successors};

use verdict_participant::{ErrorReply, NotAnswered};
use verdict_protocol::ErrorKind;

type Cause = Box<dyn Error + Send + Sync>;

/// A link in a chain of causes that adds no text.
#[derive(Debug, thiserror::Error)]
#[error("")]
struct Marker {
    kind: ErrorKind,
    #[source]
    cause: Option<Cause>,
}

/// The participant has replied, with something that is no result.
pub(crate) fn error_reply(kind: ErrorKind, text: String) -> NotAnswered {
    ErrorReply::wrap(text, Marker { kind, cause: None })
}

/// Keeps whether the participant has replied. A kind that the error has already is more exact, and stays.
pub(crate) fn with_kind(error: NotAnswered, kind: ErrorKind) -> NotAnswered {
    let is_reply = ErrorReply::is_cause_of(&error);
    let NotAnswered::Unavailable { what, source } = error else { return error };
    let marker = Marker { kind, cause: source };
    if is_reply {
        ErrorReply::wrap(what, marker)
    } else {
        NotAnswered::Unavailable { what, source: Some(marker.into()) }
    }
}

pub(crate) fn kind_of(error: &NotAnswered) -> ErrorKind {
    let causes = successors(Some(error as &dyn Error), |error| Error::source(*error));
    let kinds = causes.filter_map(|cause| Some(cause.downcast_ref::<Marker>()?.kind));
    kinds.filter(|kind| *kind != ErrorKind::Other).last().unwrap_or_default()
}
