//! The request for a vote or a pre-vote.

use openraft::raft::VoteRequest;

use super::{WireError, versioned};
use crate::raft::types::{LogId, TypeConfig, Vote};

/// A candidate of 0.1.5 says that a leader has handed over to it, but not which. It means the one that this node follows,
/// whose vote is `own`. Voters of 0.1.5 read the tag of the `Option` as that flag, and ignore the rest.
pub(crate) fn decode_vote_request(body: &[u8], own: Option<Vote>) -> Result<VoteRequest<TypeConfig>, WireError> {
    let ((vote, last_log_id, is_handover), rest): ((Vote, Option<LogId>, bool), _) =
        postcard::take_from_bytes(versioned(body)?)?;
    let leadership_transfer_from = match (is_handover, rest) {
        (false, _) => None,
        (true, []) => own,
        (true, leader) => Some(postcard::from_bytes(leader)?),
    };
    Ok(VoteRequest { vote, last_log_id, leadership_transfer_from })
}
