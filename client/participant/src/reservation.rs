//! [`Reservation`], the answer of a service's code to Prepare.

use verdict_client::NotAnswered;
use verdict_types::{Reason, StepOutput};

/// The result of a service's `reserve`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reservation {
    /// It can be confirmed or cancelled from now on.
    Reserved,
    /// The work has taken effect, as that of a saga's step does. Cancel undoes it, and confirm clears a pending mark, if the
    /// output asks for it.
    Done(StepOutput),
    /// It is not possible now, for the reason given. Nothing is recorded, and the call is repeated.
    Unavailable(String),
    /// There is nothing to change, so the branch needs no second phase.
    ReadOnly,
    /// What the handler has changed is undone.
    Refused(Reason),
    /// For the journal of an external step: a call that only reads has found no record, and must not leave one.
    #[doc(hidden)]
    NoRecord,
}

/// The cause of the error for [`Reservation::NoRecord`].
#[derive(Debug, thiserror::Error)]
#[error("the provider's answer is not recorded")]
pub(crate) struct NoRecord;

impl From<NoRecord> for NotAnswered {
    fn from(cause: NoRecord) -> Self {
        Self::Unavailable { what: cause.to_string(), source: Some(Box::new(cause)) }
    }
}
