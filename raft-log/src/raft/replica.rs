//! The public handle of a replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use openraft_rt::watch::WatchReceiver as _;

use super::entry_codec;
use super::erased::DynMachine;
use super::hello::PeerLogs;
use super::log_storage::LogStorage;
use super::options::{Options, StartOptions};
use super::start;
use super::state_machine::StateMachine;
use super::types::Payload;
use crate::files::{Disk, Spawn};
use crate::runtime::watch::OrderedReceiver;
use crate::{
    ChangeProgress, Identity, MemberChange, MembersError, MessageError, MessageKind, NodeId, PeerLink, Position,
    ProposeError, ReadError, Roster, StartError, Status, TransferError,
};

/// A replica of the log and of the state machine on this node. Clones are handles to the same replica.
#[derive(Clone)]
pub struct Replica {
    inner: Arc<dyn DynReplica>,
}

/// An entry that was applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    pub position: Position,
    /// What [`crate::StateMachine::apply`] returned for it.
    pub response: Bytes,
}

/// Hides the types of openraft, which callers would otherwise compile too.
pub(crate) trait DynReplica: Send + Sync {
    fn propose(&self, term: Option<u64>, entry: Bytes) -> BoxFuture<'_, Result<Applied, ProposeError>>;
    fn read_barrier(&self) -> BoxFuture<'_, Result<Position, ReadError>>;
    fn status(&self) -> Status;
    fn leadership(&self) -> OrderedReceiver<Status>;
    fn status_changed(&self, seen: u64) -> BoxFuture<'_, Status>;
    fn since_quorum_reply(&self) -> Option<Duration>;
    fn disk_wait(&self) -> Duration;
    fn disk_latency(&self) -> Duration;
    fn peer_logs(&self) -> &PeerLogs;
    fn report_disconnect(&self, peer: NodeId);
    fn transfer_leadership(&self, to: Option<NodeId>) -> BoxFuture<'_, Result<(), TransferError>>;
    fn handle_message(
        &self,
        from: NodeId,
        kind: MessageKind,
        body: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, MessageError>>;
    fn change_members(&self, members: BTreeMap<NodeId, String>) -> BoxFuture<'_, Result<(), MembersError>>;
    fn advance_change(&self, change: MemberChange) -> BoxFuture<'_, Result<ChangeProgress, MembersError>>;
    fn roster(&self) -> &Roster;
    fn record_identity(&self, identity: Identity) -> BoxFuture<'_, std::io::Result<()>>;
    fn take_snapshot(&self) -> BoxFuture<'_, ()>;
    fn log(&self) -> &LogStorage;
    fn reached_peers(&self) -> BoxFuture<'_, BTreeSet<NodeId>>;
    fn stop(&self) -> BoxFuture<'_, ()>;
}

impl Replica {
    /// Opens the log on `disk` and joins the cluster, or forms it at the very first start.
    ///
    /// `machine` must be in its initial state. The stored snapshot is restored into it; the entries after the snapshot
    /// are applied once a leader has confirmed that they are committed. `link` must already reach the peers: a node
    /// with a damaged log fetches the missing entries before this function returns. Messages from peers can be handled
    /// only afterwards.
    ///
    /// # Errors
    /// See [`StartError`]. A node that cannot be repaired within [`Options::repair_timeout`] does not start.
    pub async fn start<M: StateMachine>(
        options: Options,
        disk: Arc<dyn Disk>,
        spawn: Spawn,
        machine: M,
        link: Arc<dyn PeerLink>,
    ) -> Result<Self, StartError> {
        Self::start_with(options, StartOptions::default(), disk, spawn, machine, link).await
    }

    /// Like [`Self::start`], with further options.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start_with<M: StateMachine>(
        options: Options,
        start: StartOptions,
        disk: Arc<dyn Disk>,
        spawn: Spawn,
        machine: M,
        link: Arc<dyn PeerLink>,
    ) -> Result<Self, StartError> {
        Self::start_erased(options, start, disk, spawn, Box::new(machine), link).await
    }

    /// An `async fn` is compiled in the crate that awaits it. The box keeps the replica's code in this one.
    #[inline(never)]
    fn start_erased(
        options: Options,
        start: StartOptions,
        disk: Arc<dyn Disk>,
        spawn: Spawn,
        machine: Box<dyn DynMachine>,
        link: Arc<dyn PeerLink>,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move { Ok(Self { inner: start::start(options, start, disk, spawn, machine, link).await? }) })
    }

    /// Appends an entry and waits until this node's state machine has applied it. Many proposals may be in flight at a
    /// time; their order is not defined. There is no time limit: without a majority this waits. Dropping the future
    /// does not withdraw the entry.
    ///
    /// # Errors
    /// Only [`ProposeError::NotLeader`] and [`ProposeError::TooLarge`] mean that the entry has no effect.
    pub async fn propose(&self, entry: Bytes) -> Result<Applied, ProposeError> {
        self.propose_in(None, entry).await
    }

    /// As [`Self::propose`]. With a `term`, a leader that was elected again since then refuses the entry too.
    #[doc(hidden)]
    pub async fn propose_in(&self, term: Option<u64>, entry: Bytes) -> Result<Applied, ProposeError> {
        self.inner.propose(term, entry).await
    }

    /// Returns once this node's state machine has applied every entry that any node acknowledged before the call. A
    /// follower asks the leader.
    ///
    /// # Errors
    /// [`ReadError::NotLeader`] if no leader could confirm its leadership.
    pub async fn read_barrier(&self) -> Result<Position, ReadError> {
        self.inner.read_barrier().await
    }

    pub fn status(&self) -> Status {
        self.inner.status()
    }

    /// Waits until the status differs from `seen`, and returns it. The status of a stopped replica no longer changes.
    pub async fn status_changed(&self, seen: &Status) -> Status {
        self.inner.status_changed(seen.version).await
    }

    /// As [`Self::status_changed`], but it ignores the progress of the log and the members.
    #[doc(hidden)]
    pub async fn leadership_changed(&self, seen: &Status) -> Status {
        match self.inner.leadership().wait_until(|now| !now.has_leadership_of(seen)).await {
            Ok(_) => self.status(),
            Err(_) => std::future::pending().await,
        }
    }

    /// How long ago the replicas of a majority last replied to this one as their leader. None if it does not lead, or has
    /// just begun to.
    #[must_use]
    pub fn since_quorum_reply(&self) -> Option<Duration> {
        self.inner.since_quorum_reply()
    }

    /// How long the running operation of the disk has taken so far. A running replica starts one at least every second.
    #[must_use]
    pub fn disk_wait(&self) -> Duration {
        self.inner.disk_wait()
    }

    /// As [`Self::disk_wait`], or the time of a longer operation that has just ended.
    #[doc(hidden)]
    #[must_use]
    pub fn disk_latency(&self) -> Duration {
        self.inner.disk_latency()
    }

    /// Reports whether the peers' disks are so slow that the cluster gains nothing without this replica. It then goes on
    /// sending heartbeats while it waits for its own. A report counts for three seconds.
    #[doc(hidden)]
    pub fn report_slow_peers(&self, are_slow: bool) {
        self.inner.peer_logs().record_slow(are_slow);
    }

    #[doc(hidden)]
    #[must_use]
    pub fn has_slow_peers(&self) -> bool {
        self.inner.peer_logs().are_slow()
    }

    /// Reports that the connection over which a peer sends its heartbeats has ended. If that is the leader and it stays
    /// silent, the election begins after [`Options::election_max`] alone.
    pub fn report_disconnect(&self, peer: NodeId) {
        self.inner.report_disconnect(peer);
    }

    /// Transfers the leadership to `to`, or to the follower with the longest log, and waits until another node leads,
    /// at most four times [`Options::election_max`].
    ///
    /// # Errors
    /// See [`TransferError`]. After `TimedOut` this node may still be the leader.
    pub async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<(), TransferError> {
        self.inner.transfer_leadership(to).await
    }

    /// Handles a message that a peer sent with [`crate::PeerLink::call`], and returns the reply.
    ///
    /// Messages may arrive late, twice, out of order, or from a former leader: Raft's terms make this safe.
    pub async fn handle_message(&self, from: NodeId, kind: MessageKind, body: Bytes) -> Result<Bytes, MessageError> {
        self.inner.handle_message(from, kind, body).await
    }

    /// Makes these nodes the members of the cluster. A new node must be running, started with
    /// [`Options::join_existing`]. A removed node stops, and its number cannot be used again.
    ///
    /// # Errors
    /// See [`MembersError`]. It is safe to call this again with the same members: it continues where it stopped.
    pub async fn change_members(&self, members: BTreeMap<NodeId, String>) -> Result<(), MembersError> {
        self.inner.change_members(members).await
    }

    /// Takes the next step of a change. Call it on the leader, whichever node that is, until the change is done.
    ///
    /// # Errors
    /// See [`MembersError`]. A leader that is to be removed first transfers the leadership.
    pub async fn advance_change(&self, change: MemberChange) -> Result<ChangeProgress, MembersError> {
        self.inner.advance_change(change).await
    }

    pub fn roster(&self) -> &Roster {
        self.inner.roster()
    }

    /// Records in the data folder which cluster it belongs to, unless that is recorded already.
    ///
    /// # Errors
    /// If the disk fails.
    pub async fn record_identity(&self, identity: Identity) -> std::io::Result<()> {
        self.inner.record_identity(identity).await
    }

    /// Takes a snapshot in the background now, regardless of [`Options::snapshot_every`].
    pub async fn take_snapshot(&self) {
        self.inner.take_snapshot().await;
    }

    /// Stops the replica once everything queued is on disk. Other handles return `Stopped` afterwards.
    pub async fn stop(self) {
        self.inner.stop().await;
    }
}

/// Reads as many of these committed entries as fit into a message. Raft's own have no body. Empty if the first is purged.
///
/// # Errors
/// If the disk fails.
pub async fn read_entries(replica: &Replica, first: u64, last: u64) -> std::io::Result<Vec<(u64, Option<Bytes>)>> {
    let records = replica.inner.log().read_encoded(first).await?;
    let wanted = (first..=last).zip(records).take_while(|(index, record)| record.index == *index);
    let entries = wanted.map(|(index, record)| match entry_codec::decode(index, &record.body)?.payload {
        Payload::Normal(body) => Ok((index, Some(body.0))),
        Payload::Blank | Payload::Membership(_) => Ok((index, None)),
    });
    entries.collect()
}

impl std::fmt::Debug for Replica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replica").finish_non_exhaustive()
    }
}

/// How long ago the peer last replied to an append of the replica.
#[must_use]
pub fn since_reply(replica: &Replica, peer: NodeId) -> Option<Duration> {
    replica.inner.peer_logs().last_reply(peer).map(|at| at.elapsed())
}

/// How long ago the peer last sent the replica an append or a heartbeat.
#[must_use]
pub fn since_append(replica: &Replica, peer: NodeId) -> Option<Duration> {
    replica.inner.peer_logs().last_append(peer).map(|at| at.elapsed())
}

/// Asks all peers, and returns those that reply in time for an election. Empty until the replica has joined.
pub async fn reached_peers(replica: &Replica) -> BTreeSet<NodeId> {
    replica.inner.reached_peers().await
}
