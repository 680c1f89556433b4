//! Decodes messages from peers, passes them to the right component, and encodes the replies.

use bytes::Bytes;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::AppendEntriesRequest;

use super::lifecycle::Lifecycle;
use super::replica::DynReplica as _;
use super::running::Running;
use super::state_machine::StateMachine;
use super::types::TypeConfig;
use super::wire::{self, AppendReply, Extent, Fetch, FetchReply, ReadIndexReply, WireError};
use super::{fetch, hello, upkeep};
use crate::{MessageError, MessageKind, NodeId, ReadError};

/// Handles one message. Raft itself handles late, repeated and reordered messages, by vote and log position. How other
/// messages are handled is described in [`super::snapshot_receiver`], [`fetch`] and [`hello`]. Before Raft runs, only
/// `Hello`, `Extent` and `Section` are handled: this node may have lost votes and entries.
pub(crate) async fn handle<M: StateMachine>(
    replica: &Lifecycle<M>,
    from: NodeId,
    kind: MessageKind,
    body: Bytes,
) -> Result<Bytes, MessageError> {
    let unreadable = |e: WireError| MessageError::Malformed { from, kind, why: e.to_string() };
    let stopped = |fatal: Fatal<_>| MessageError::Stopped { reason: fatal.to_string() };
    let raft_stopped = |e: RaftError<_>| MessageError::Stopped { reason: e.to_string() };
    if let Some(reason) = replica.stopped() {
        return Err(MessageError::Stopped { reason });
    }
    replica.roster.check_sender(from).map_err(MessageError::NotNow)?;
    let running = replica.running.get();
    // Rare work is boxed, or the future of each append would have room for it.
    let encoded = match (kind, running) {
        (MessageKind::Hello, _) => {
            let hello = wire::decode(&body).map_err(unreadable)?;
            let reply =
                hello::reply(&replica.options, &replica.store, &replica.roster, &replica.peer_logs, from, &hello);
            let (reply, details) = reply.map_err(MessageError::NotNow)?;
            wire::encode(&(reply, replica.roster.view(replica.folder.is_proven_copy()), details))
        }
        (MessageKind::Fetch, None) if matches!(wire::decode(&body), Ok(Fetch::Extent)) => {
            replica.peer_logs.record_lost(from);
            let store = &replica.store;
            let vote = store.vote();
            let purged = store.purged();
            let last = store.last().map(|last| last.index);
            wire::encode(&FetchReply::Extent(Box::new(Extent { vote, committed: None, purged, last, snapshot: None })))
        }
        (MessageKind::Fetch, None) if let Ok(Fetch::Section { section, offset }) = wire::decode(&body) => {
            wire::encode(&Box::pin(fetch::serve_section(&replica.snapshots, &section, offset)).await)
        }
        (_, None) => {
            if kind == MessageKind::Append {
                // All members that this node knows may have been replaced.
                replica.roster.add_contact(from);
            }
            let why =
                format!("node {} has not joined the cluster yet: see its log for the reason", replica.options.node);
            return Err(MessageError::NotNow(why));
        }
        (MessageKind::Append, Some(running)) => {
            let (request, flushed) = wire::decode_append(&body).map_err(unreadable)?;
            upkeep::check_history(running, &request).await?;
            if replica.disk_wait() > replica.options.election_max {
                running.follow_unsaved(request.vote.leader_id.term, from);
            }
            if let Some(flushed) = flushed {
                replica.peer_logs.record(from, flushed, request.vote.leader_id);
            }
            if is_overtaken(running, &request) {
                wire::encode(&AppendReply::Success)
            } else {
                wire::encode(&AppendReply::from(running.raft.append_entries(request).await.map_err(raft_stopped)?))
            }
        }
        (MessageKind::Vote, Some(running)) => {
            let request = wire::decode_vote_request(&body, running.store.vote()).map_err(unreadable)?;
            replica.vote_guard.check(request.last_log_id)?;
            wire::encode(&Box::pin(running.raft.vote(request)).await.map_err(raft_stopped)?)
        }
        (MessageKind::PreVote, Some(running)) => {
            let request = wire::decode_vote_request(&body, running.store.vote()).map_err(unreadable)?;
            replica.vote_guard.check(request.last_log_id)?;
            wire::encode(&Box::pin(running.raft.pre_vote(request)).await.map_err(raft_stopped)?)
        }
        (MessageKind::TransferLeader, Some(running)) => {
            let request = wire::decode(&body).map_err(unreadable)?;
            replica.vote_guard.check(replica.store.last())?;
            wire::encode(&Box::pin(running.raft.handle_transfer_leader(request)).await.map_err(stopped)?)
        }
        (MessageKind::OfferSnapshot, Some(running)) => {
            let offer = wire::decode(&body).map_err(unreadable)?;
            let reply = Box::pin(running.receiver.handle_offer(offer)).await;
            wire::encode(&reply.map_err(|e| MessageError::NotNow(e.to_string()))?)
        }
        (MessageKind::PutSections, Some(running)) => {
            let chunk = wire::decode(&body).map_err(unreadable)?;
            let reply = Box::pin(running.receiver.handle_chunk(chunk)).await;
            wire::encode(&reply.map_err(|e| MessageError::NotNow(e.to_string()))?)
        }
        (MessageKind::Fetch, Some(running)) => {
            let request = wire::decode(&body).map_err(unreadable)?;
            if matches!(request, Fetch::Extent) {
                replica.peer_logs.record_lost(from);
            }
            let reply = Box::pin(fetch::serve(running, request)).await;
            wire::encode(&reply.map_err(|e| MessageError::NotNow(e.to_string()))?)
        }
        (MessageKind::ReadIndex, Some(running)) => {
            running.spare_followers.wake();
            match Box::pin(running.confirm_leadership()).await {
                Ok(at) => wire::encode(&ReadIndexReply { at: Some(at) }),
                Err(ReadError::Stopped { reason }) => return Err(MessageError::Stopped { reason }),
                Err(_) => wire::encode(&ReadIndexReply { at: None }),
            }
        }
    };
    encoded.map_err(|e| MessageError::NotNow(format!("the reply could not be encoded: {e}")))
}

/// Whether this node follows the sender, has had a later message from it, and has applied all that this one contains.
/// Raft would take it for a sign of life, so that late messages of a lost leader would put off the election.
fn is_overtaken<M: StateMachine>(running: &Running<M>, request: &AppendEntriesRequest<TypeConfig>) -> bool {
    let applied = running.applied().filter(|applied| applied.leader_id == request.vote.leader_id);
    let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
    request.leader_commit < applied && last <= applied && running.store.vote() == Some(request.vote)
}
