//! The reply to an append. openraft leaves its format to the transport.

use openraft::raft::{AppendError, AppendResult};
use serde::{Deserialize, Serialize};

use crate::raft::types::{LogId, TypeConfig, Vote};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AppendReply {
    /// The follower has all entries of the request.
    Success,
    /// It has the entries up to this one.
    PartialSuccess(Option<LogId>),
    /// It lacks the entry before those of the request.
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for AppendReply {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { log_id: _, hint: _ }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl AppendReply {
    /// `previous` and `last` are those of the request. None if the reply cannot belong to that request.
    pub(crate) fn into_result(self, previous: Option<LogId>, last: Option<LogId>) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            Self::Success => Ok(last),
            Self::PartialSuccess(up_to) => Ok(up_to),
            Self::Conflict => Err(AppendError::Conflict { log_id: previous?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}
