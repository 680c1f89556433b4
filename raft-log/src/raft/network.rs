//! openraft's network on top of [`PeerLink`].
//!
//! Appends to one peer are sent one at a time: entries that arrive while one is in transit and being flushed form the
//! next one, which is the group commit of replication. Heartbeats, votes and snapshots are separate calls, so none of
//! them waits for another. The timeouts here are those of small messages: see [`super::pieces`] for large ones.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, select_ok};
use futures_util::stream::{BoxStream, Stream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RPCTypes, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::{BasicNode, RaftNetworkFactory};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::commit_notices;
use super::hello::PeerLogs;
use super::loans::Way;
use super::log_storage::LogStorage;
use super::pieces::MIN_PIECE;
use super::snapshot_storage::{SnapshotData, SnapshotStorage};
use super::spare_followers::SpareFollowers;
use super::types::{TypeConfig, Vote};
use super::wire::{self, ChunkReply, OfferReply, SectionChunk, SnapshotOffer};
use crate::{LinkError, MessageKind, NodeId, PeerLink};

/// The timeout of the first append to a peer, and the shortest timeout of any. An append that is not answered doubles
/// the timeout of the next; a reply sets it to four times the reply's latency. So the timeout adapts quickly to a slow
/// disk, and a lost append costs little with a fast one.
const MIN_APPEND_TIMEOUT: Duration = Duration::from_millis(150);
/// A leader whose disk hangs for longer sends no heartbeats, so that the others elect a new one. It cannot hand over if
/// Raft itself waits for the disk, as right after an election. It goes on if the disks of its peers are slow too.
pub(super) const MAX_DISK_WAIT: Duration = Duration::from_secs(2);
/// How many copies of an election message are sent at most.
const MAX_COPIES: u32 = 3;
/// The timeout of the first message of a snapshot transfer. Each one that a reachable peer does not answer doubles it
/// for all later ones, so a slow connection only causes a few repeated messages.
const FIRST_SNAPSHOT_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest timeout of a snapshot message: before the receiver answers the last offer, it decodes and installs the
/// snapshot.
const MAX_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(64);
/// How often the snapshot is offered before the transfer starts again. Enough for the timeout to reach its maximum.
const MAX_OFFERS: usize = 12;
/// The pause after a peer could not store a section, as with a full disk. It lasts as long as the transfer, plus this.
const REFUSAL_PAUSE: Duration = Duration::from_secs(2);

type Sent<T> = Result<T, RPCError<TypeConfig>>;

/// Creates the clients for the peers, and holds what they share.
#[derive(Clone)]
pub(crate) struct PeerClients {
    pub(crate) node: NodeId,
    pub(crate) link: Arc<dyn PeerLink>,
    pub(crate) store: LogStorage,
    pub(crate) snapshots: SnapshotStorage,
    pub(crate) peer_logs: PeerLogs,
    pub(crate) spare_followers: SpareFollowers,
    /// The longest timeout of an append. It is then sent again, which is harmless.
    pub(crate) append_timeout: Duration,
    pub(crate) chunk_bytes: usize,
}

impl RaftNetworkFactory<TypeConfig> for PeerClients {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, _node: &BasicNode) -> PeerClient {
        PeerClient {
            shared: self.clone(),
            to: NodeId(target),
            append_timeout: MIN_APPEND_TIMEOUT.min(self.append_timeout),
        }
    }
}

/// The client for one peer.
pub(crate) struct PeerClient {
    shared: PeerClients,
    to: NodeId,
    /// The timeout of the next append.
    append_timeout: Duration,
}

impl PeerClient {
    async fn call(&self, kind: MessageKind, body: Bytes, within: Duration) -> Result<Bytes, RPCError<TypeConfig>> {
        let what = match kind {
            MessageKind::Append => RPCTypes::AppendEntries,
            MessageKind::TransferLeader => RPCTypes::TransferLeader,
            MessageKind::OfferSnapshot | MessageKind::PutSections => RPCTypes::InstallSnapshot,
            _ => RPCTypes::Vote,
        };
        self.shared.link.call(self.to, kind, body, within).await.map_err(|e| match e {
            LinkError::TimedOut => {
                RPCError::Timeout(Timeout { action: what, id: self.shared.node.0, target: self.to.0, timeout: within })
            }
            LinkError::Unreachable(_) => RPCError::Unreachable(Unreachable::new(&e)),
            LinkError::Refused(_) => RPCError::Network(NetworkError::new(&e)),
        })
    }

    async fn request<Q: Serialize, A: DeserializeOwned>(
        &self,
        kind: MessageKind,
        message: &Q,
        within: Duration,
    ) -> Result<A, RPCError<TypeConfig>> {
        let body = wire::encode(message).map_err(|e| RPCError::Network(NetworkError::new(&e)))?;
        let reply = self.call(kind, body, within).await?;
        wire::decode(&reply).map_err(|e| RPCError::Network(NetworkError::new(&e)))
    }

    /// Like [`Self::request`], for election messages, which may be repeated and whose loss must not cost a whole
    /// election: while there is no reply, more copies are sent. The first reply is returned.
    async fn hedged_request<Q: Serialize + Sync, A: DeserializeOwned>(
        &self,
        kind: MessageKind,
        message: &Q,
        within: Duration,
    ) -> Result<A, RPCError<TypeConfig>> {
        let pause = within / MAX_COPIES;
        let copies = (0..MAX_COPIES).map(|before| {
            Box::pin(async move {
                tokio::time::sleep(pause * before).await;
                self.request(kind, message, pause * (MAX_COPIES - before)).await
            })
        });
        select_ok(copies).await.map(|(reply, _)| reply)
    }

    /// Raft lets an append run to its end. A long one of a former leader would take the link from its successor.
    async fn send_append(&self, leadership: Vote, body: Bytes) -> Sent<Bytes> {
        let is_small = body.len() <= MIN_PIECE;
        let reply = self.call(MessageKind::Append, body, self.append_timeout);
        if is_small {
            return reply.await;
        }
        let deposed = async {
            while self.shared.store.vote().is_none_or(|vote| vote.leader_id <= leadership.leader_id) {
                tokio::time::sleep(MIN_APPEND_TIMEOUT).await;
            }
        };
        tokio::select! {
            biased;
            reply = reply => reply,
            () = deposed => Err(RPCError::Unreachable(Unreachable::from_string("this node no longer leads"))),
        }
    }

    /// Call it before each message that resets a follower's election timer.
    fn check_silence(&self, leadership: Vote) -> Sent<()> {
        if self.shared.peer_logs.is_silenced(leadership) {
            return Err(RPCError::Unreachable(Unreachable::from_string("no majority replies to this leader")));
        }
        Ok(())
    }

    /// Offers the snapshot, sends the missing sections, and repeats this until it is installed.
    async fn send_snapshot(&self, offer: &SnapshotOffer) -> Result<Vote, StreamingError<TypeConfig>> {
        let mut within = FIRST_SNAPSHOT_TIMEOUT;
        for _ in 0..MAX_OFFERS {
            self.check_silence(offer.vote)?;
            self.shared.snapshots.loans.renew(self.to, Way::Sent);
            let sent = Instant::now();
            match self.request(MessageKind::OfferSnapshot, offer, within).await {
                Ok(OfferReply::Done(vote)) => {
                    // Raft counts it as an acknowledgement, so a folder without it is an older copy.
                    if let Some(up_to) = offer.meta.last_log_id.filter(|_| vote == offer.vote) {
                        self.shared.peer_logs.record(self.to, up_to, vote.leader_id);
                    }
                    return Ok(vote);
                }
                // The peer answers no heartbeat either. A longer timeout would only keep it waiting when it returns.
                Err(RPCError::Timeout(_)) if self.shared.peer_logs.last_reply(self.to) < Some(sent) => {}
                // The offer was lost, or the receiver is still installing the snapshot. Repeating it is harmless: the
                // receiver continues where it is.
                Err(RPCError::Timeout(_)) => within = (within * 2).min(MAX_SNAPSHOT_TIMEOUT),
                Err(error) => return Err(error.into()),
                Ok(OfferReply::Missing(ids)) => {
                    let ids = std::collections::BTreeSet::from_iter(ids);
                    for section in offer.sections.iter().filter(|section| ids.contains(&section.id)) {
                        if let SectionEnd::Interrupted = self.send_section(offer.vote, section, &mut within).await? {
                            break;
                        }
                    }
                }
            }
        }
        Err(StreamingError::Network(NetworkError::from_string("the peer did not install the snapshot")))
    }

    async fn send_section(
        &self,
        vote: Vote,
        section: &wire::SectionInfo,
        within: &mut Duration,
    ) -> Result<SectionEnd, StreamingError<TypeConfig>> {
        let body =
            self.shared.snapshots.read_section(section).await.map_err(|e| {
                StreamingError::Network(NetworkError::from_string(format!("section {}: {e}", section.id)))
            })?;
        let (mut offset, began) = (0, Instant::now());
        loop {
            self.shared.snapshots.loans.renew(self.to, Way::Sent);
            let end = (offset + self.shared.chunk_bytes).min(body.len());
            let chunk =
                SectionChunk { vote, section: section.clone(), offset: offset as u64, bytes: body.slice(offset..end) };
            let sent = Instant::now();
            let reply: ChunkReply = match self.request(MessageKind::PutSections, &chunk, *within).await {
                Ok(reply) => reply,
                // The peer answers heartbeats, and the chunks before this one would be lost with the next section.
                Err(RPCError::Timeout(_))
                    if *within < MAX_SNAPSHOT_TIMEOUT && self.shared.peer_logs.last_reply(self.to) > Some(sent) =>
                {
                    *within *= 2;
                    continue;
                }
                Err(RPCError::Timeout(_)) => return Ok(SectionEnd::Interrupted),
                Err(error @ RPCError::Network(_)) => {
                    tokio::time::sleep(REFUSAL_PAUSE + began.elapsed().min(MAX_SNAPSHOT_TIMEOUT)).await;
                    return Err(error.into());
                }
                Err(error) => return Err(error.into()),
            };
            if reply.next == section.length {
                return Ok(SectionEnd::Stored);
            }
            // The receiver may have more from an earlier attempt. It has less after a restart, or if another leader sends.
            match usize::try_from(reply.next) {
                Ok(next) if offset < next && next < body.len() => offset = next,
                _ => return Ok(SectionEnd::Interrupted),
            }
        }
    }
}

enum SectionEnd {
    Stored,
    /// The next offer shows what the receiver still lacks.
    Interrupted,
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        if self.shared.store.writer.disk_wait() > MAX_DISK_WAIT && !self.shared.peer_logs.are_slow() {
            return Err(RPCError::Unreachable(Unreachable::from_string("the disk of this node hangs")));
        }
        self.check_silence(request.vote)?;
        let body = wire::encode_append(&request, self.shared.store.flushed())
            .map_err(|e| RPCError::Network(NetworkError::new(&e)))?;
        let sent = Instant::now();
        let end_of_log =
            request.entries.last().map(|entry| entry.log_id).filter(|id| Some(*id) == self.shared.store.last());
        let reply = self.send_append(request.vote, body).await;
        let next = match &reply {
            Err(RPCError::Timeout(_)) => self.append_timeout * 2,
            Ok(_) => MIN_APPEND_TIMEOUT.max(sent.elapsed() * 4),
            Err(_) => self.append_timeout,
        };
        // The peer's disk may be as slow as this one. A repeat has later entries too, so its reply would come even later.
        self.append_timeout = next.min(self.shared.append_timeout.max(self.shared.store.writer.disk_latency() * 3));
        let reply: wire::AppendReply = wire::decode(&reply?).map_err(|e| RPCError::Network(NetworkError::new(&e)))?;
        self.shared.peer_logs.record_reply(self.to);
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        let Some(reply) = reply.into_result(request.prev_log_id, last) else {
            return Err(RPCError::Network(NetworkError::from_string("a conflict before the first entry")));
        };
        let up_to = reply.as_ref().ok().copied().flatten();
        if let Some(up_to) = up_to {
            self.shared.peer_logs.record(self.to, up_to, request.vote.leader_id);
        }
        if let Some(end) = end_of_log.filter(|end| up_to == Some(*end)) {
            self.shared.spare_followers.record_reply(self.to, end.index, sent);
            self.shared.snapshots.loans.end(self.to);
        } else if let Some(up_to) = up_to.filter(|_| !request.entries.is_empty()) {
            self.shared.snapshots.loans.advance(self.to, up_to.index + 1);
        }
        Ok(reply)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        appends: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Sent<BoxStream<'s, Sent<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let appends = commit_notices::merge(appends, self.shared.spare_followers.clone(), self.to);
        stream_append_sequential(self, Box::pin(appends), option)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.hedged_request(MessageKind::Vote, &request, option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request(MessageKind::PreVote, &request, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let offer = SnapshotOffer { vote, meta: snapshot.meta, sections: snapshot.snapshot.sections };
        let loans = &self.shared.snapshots.loans;
        loans.lend(self.to, Way::Sent, &offer.meta, &offer.sections);
        let mut cancel = std::pin::pin!(cancel);
        tokio::select! {
            biased;
            closed = &mut cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(&offer) => sent.map(SnapshotResponse::new).inspect_err(|_| loans.cancel(self.to, Way::Sent)),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.hedged_request(MessageKind::TransferLeader, &request, option.hard_ttl()).await
    }
}
