//! The answers of branches, whether the client drives them itself or a participant does, and the stamp of instructions to
//! them.

use std::error::Error;

use thiserror::Error;
use tonic::Status;
use verdict_types::{ClusterId, LogTime, Reason, Settlement, StepOutput, Vote};

/// Identifies the sender of a message to a participant, so that outdated and foreign messages can be rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The cluster.
    pub cluster: ClusterId,
    /// Grows when the cluster is restored from a backup. It is compared before the term.
    pub incarnation: u64,
    /// The Raft term.
    pub term: u64,
    /// The cluster has deleted its records of transactions that started before this time. An unknown one can never
    /// commit.
    pub horizon: LogTime,
}

/// The answer to Prepare.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voted {
    /// The vote.
    pub vote: Vote,
    /// The reason. Always set for [`Vote::Refused`].
    pub reason: Option<Reason>,
    /// Only for a step of a saga.
    pub output: StepOutput,
}

impl Voted {
    /// The vote PREPARED.
    pub const PREPARED: Self = Self { vote: Vote::Prepared, reason: None, output: StepOutput::NONE };
    /// The vote READ_ONLY.
    pub const READ_ONLY: Self = Self { vote: Vote::ReadOnly, reason: None, output: StepOutput::NONE };

    /// The vote REFUSED.
    #[must_use]
    pub const fn refused(reason: Reason) -> Self {
        Self { vote: Vote::Refused, reason: Some(reason), output: StepOutput::NONE }
    }
}

/// The answer to Commit or Rollback.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settled {
    /// How the branch ended.
    pub settlement: Settlement,
    /// An explanation for operators. Always set unless the settlement is [`Settlement::Done`].
    pub reason: Option<Reason>,
}

impl Settled {
    /// The branch ended as decided.
    pub const DONE: Self = Self { settlement: Settlement::Done, reason: None };
}

/// Why a participant gave no answer. This is neither a vote nor an acknowledgement: Verdict repeats the request.
#[derive(Debug, Error)]
pub enum NotAnswered {
    /// The participant cannot answer now.
    #[error("{what}")]
    Unavailable {
        /// What failed and what to do about it, in a sentence.
        what: String,
        /// The cause.
        #[source]
        source: Option<Box<dyn Error + Send + Sync>>,
    },
    /// The request came from another cluster.
    #[error(
        "this participant belongs to cluster {}, but the request came from cluster {}: check the addresses",
        hex::encode(own.0),
        hex::encode(other.0)
    )]
    WrongCluster { own: ClusterId, other: ClusterId },
    /// The request came from an incarnation before the cluster was restored from a backup.
    #[error("the request is of incarnation {message}, but the cluster was restored and is now at incarnation {seen}")]
    StaleIncarnation { message: u64, seen: u64 },
    /// A former leader asked to prepare.
    #[error("a former leader asked to prepare: its term is {message}, the current term is {seen}")]
    StaleTerm { message: u64, seen: u64 },
}

impl NotAnswered {
    /// An error without a cause. `what` says what failed and what to do about it, in a sentence.
    #[must_use]
    pub fn unavailable(what: impl Into<String>) -> Self {
        Self::Unavailable { what: what.into(), source: None }
    }
}

/// Formats an error and its causes in one line. Causes that the text already contains are left out.
pub fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        // Displaying a status also prints its metadata and the debug output of its source.
        let cause_text = match cause.downcast_ref::<Status>() {
            Some(status) => status.message().to_owned(),
            None => cause.to_string(),
        };
        // Tonic's error for any failed connection. Its own cause says what failed.
        if cause_text != "transport error" && !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_of_an_error_is_shown_without_the_internals_of_a_status() {
        let source = Some(Status::unavailable("connection refused").into());
        let error = NotAnswered::Unavailable { what: "no answer".to_owned(), source };
        assert_eq!(with_causes(&error), "no answer: connection refused");
    }
}
