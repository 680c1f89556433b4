//! Decodes messages from peers, passes them to the right component, and encodes the replies.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use serde::Serialize;

use super::lifecycle::Lifecycle;
use super::loans::Way;
use super::pieces::shelf::ShelfError;
use super::replica::DynReplica as _;
use super::running::Running;
use super::types::TypeConfig;
use super::wire::{self, AppendReply, Extent, Fetch, FetchReply, Label, Piece, PieceReply, ReadIndexReply, WireError};
use super::{fetch, hello, upkeep};
use crate::{MessageError, MessageKind, NodeId, ReadError};

/// Handles one message. Raft itself handles late, repeated and reordered messages, by vote and log position. How other
/// messages are handled is described in [`super::snapshot_receiver`], [`fetch`] and [`hello`]. Before Raft runs, only
/// `Hello`, `Extent` and `Section` are handled: this node may have lost votes and entries.
pub(crate) fn handle(
    replica: &Lifecycle,
    from: NodeId,
    kind: MessageKind,
    body: Bytes,
) -> BoxFuture<'_, Result<Bytes, MessageError>> {
    match kind {
        MessageKind::Piece => Box::pin(async move {
            let reply = handle_piece(replica, from, &body).await;
            encode(&reply.map_or_else(|error| PieceReply::Refused(error.to_string()), PieceReply::Done))
        }),
        MessageKind::Fetch => Box::pin(handle_fetch(replica, from, body)),
        _ => Box::pin(handle_whole(replica, from, kind, body)),
    }
}

async fn handle_piece(replica: &Lifecycle, from: NodeId, body: &[u8]) -> Result<Bytes, MessageError> {
    let malformed = |why: String| MessageError::Malformed { from, kind: MessageKind::Piece, why };
    let missing = |error: ShelfError| MessageError::NotNow(error.to_string());
    admit(replica, from)?;
    // The pieces would take the link from the copy that this node is fetching.
    if replica.running.get().is_none() {
        return Err(not_joined(replica));
    }
    match wire::decode(body).map_err(|error| malformed(error.to_string()))? {
        Piece::Put { label, offset, bytes } => {
            replica.shelf.put(from, label, offset, &bytes).map(|()| Bytes::new()).map_err(missing)
        }
        Piece::Handle { label, kind } => {
            let kind = MessageKind::try_from(kind).map_err(|error| malformed(error.to_string()))?;
            handle_whole(replica, from, kind, replica.shelf.whole(from, label).map_err(missing)?).await
        }
    }
}

async fn handle_fetch(replica: &Lifecycle, from: NodeId, body: Bytes) -> Result<Bytes, MessageError> {
    let malformed =
        |error: WireError| MessageError::Malformed { from, kind: MessageKind::Fetch, why: error.to_string() };
    let (request, limit) = wire::decode_fetch(&body).map_err(malformed)?;
    admit(replica, from)?;
    replica.snapshots.loans.renew(from, Way::Fetched);
    if matches!(request, Fetch::Extent) {
        replica.peer_logs.record_lost(from);
    }
    let store = &replica.store;
    let reply = match (request, replica.running.get()) {
        (Fetch::Piece { label, offset, length }, _) => {
            replica.shelf.piece(from, label, offset, length).map_or(FetchReply::Gone, FetchReply::Piece)
        }
        (Fetch::Extent, Some(running)) => fetch::serve_extent(running, from).await,
        (Fetch::Extent, None) => {
            let (vote, purged, last) = (store.vote(), store.purged(), store.last().map(|last| last.index));
            FetchReply::Extent(Box::new(Extent { vote, committed: None, purged, last, snapshot: None }))
        }
        (Fetch::Entries { from: first }, Some(running)) => {
            let reply = fetch::serve_entries(running, from, first).await;
            reply.map_err(|error| MessageError::NotNow(error.to_string()))?
        }
        (Fetch::Entries { .. }, None) => return Err(not_joined(replica)),
        (Fetch::Section { section, offset }, running) => {
            // The state machine may still have it in memory.
            if let Some(running) = running
                && replica.snapshots.files.stays_on_disk(&section.id)
                && replica.snapshots.files.get(&section.id).is_none()
            {
                running.raft.trigger().snapshot().await.ok();
            }
            fetch::serve_section(&replica.snapshots, &section, offset).await
        }
    };
    let reply = encode(&reply)?;
    if limit.is_none_or(|limit| reply.len() as u64 <= limit) {
        return Ok(reply);
    }
    let label = Label::new(0, &reply);
    replica.shelf.put(from, label, 0, &reply).map_err(|error| MessageError::NotNow(error.to_string()))?;
    encode(&FetchReply::Shelved(label))
}

fn admit(replica: &Lifecycle, from: NodeId) -> Result<(), MessageError> {
    if let Some(reason) = replica.stopped() {
        return Err(MessageError::Stopped { reason });
    }
    replica.roster.check_sender(from).map_err(MessageError::NotNow)
}

fn not_joined(replica: &Lifecycle) -> MessageError {
    let node = replica.options.node;
    MessageError::NotNow(format!("node {node} has not joined the cluster yet: see its log for the reason"))
}

fn encode(reply: &impl Serialize) -> Result<Bytes, MessageError> {
    wire::encode(reply).map_err(unencodable)
}

fn unencodable(error: WireError) -> MessageError {
    MessageError::NotNow(format!("the reply could not be encoded: {error}"))
}

async fn handle_whole(
    replica: &Lifecycle,
    from: NodeId,
    kind: MessageKind,
    body: Bytes,
) -> Result<Bytes, MessageError> {
    let unreadable = |e: WireError| MessageError::Malformed { from, kind, why: e.to_string() };
    let stopped = |fatal: Fatal<_>| MessageError::Stopped { reason: fatal.to_string() };
    let raft_stopped = |e: RaftError<_>| MessageError::Stopped { reason: e.to_string() };
    admit(replica, from)?;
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
        (MessageKind::Fetch | MessageKind::Piece, _) => {
            return Err(MessageError::Malformed { from, kind, why: "it must not arrive in pieces".to_owned() });
        }
        (_, None) => {
            if kind == MessageKind::Append {
                // All members that this node knows may have been replaced.
                replica.roster.add_contact(from);
            }
            return Err(not_joined(replica));
        }
        (MessageKind::Append, Some(running)) => {
            let (request, flushed) = wire::decode_append(&body).map_err(unreadable)?;
            upkeep::check_history(running, &request).await?;
            if replica.disk_wait() > replica.options.election_max {
                running.follow_unsaved(request.vote.leader_id.term, from);
            }
            replica.peer_logs.record_append(from);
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
            let request: VoteRequest<TypeConfig> = wire::decode(&body).map_err(unreadable)?;
            replica.vote_guard.check(request.last_log_id)?;
            wire::encode(&Box::pin(running.raft.vote(request)).await.map_err(raft_stopped)?)
        }
        (MessageKind::PreVote, Some(running)) => {
            let request: VoteRequest<TypeConfig> = wire::decode(&body).map_err(unreadable)?;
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
        (MessageKind::ReadIndex, Some(running)) => {
            running.spare_followers.wake();
            match Box::pin(running.confirm_leadership()).await {
                Ok(at) => wire::encode(&ReadIndexReply { at: Some(at) }),
                Err(ReadError::Stopped { reason }) => return Err(MessageError::Stopped { reason }),
                Err(_) => wire::encode(&ReadIndexReply { at: None }),
            }
        }
    };
    encoded.map_err(unencodable)
}

/// Whether this node follows the sender, has had a later message from it, and has applied all that this one contains.
/// Raft would take it for a sign of life, so that late messages of a lost leader would put off the election.
fn is_overtaken(running: &Running, request: &AppendEntriesRequest<TypeConfig>) -> bool {
    let applied = running.applied().filter(|applied| applied.leader_id == request.vote.leader_id);
    let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
    request.leader_commit < applied && last <= applied && running.store.vote() == Some(request.vote)
}
