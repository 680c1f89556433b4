//! A replica from its start to its end.
//!
//! ```text
//!   joining   waits for the other nodes (see [`super::join`]); handles `Hello`, `Extent` and `Section` only
//!   running   Raft runs
//!   stopped   it was stopped, or its disk or Raft failed
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use openraft_rt::watch::WatchReceiver;
use tokio::sync::{Mutex, Notify, mpsc};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::hello::PeerLogs;
use super::identity::IdentityFile;
use super::log_storage::LogStorage;
use super::options::Options;
use super::pieces::shelf::Shelf;
use super::replica::{Applied, DynReplica};
use super::running::Running;
use super::snapshot_storage::SnapshotStorage;
use super::status_sender::StatusSender;
use super::types::LogId;
use super::{hello, members, message_handler, upkeep};
use crate::runtime::watch::OrderedReceiver;
use crate::{
    ChangeProgress, Identity, MemberChange, MembersError, MessageError, MessageKind, NodeId, Position, ProposeError,
    ReadError, Role, Roster, Status, TransferError,
};

/// How long a node waits before it logs the reason: a cluster that starts takes less.
const LOG_AFTER: Duration = Duration::from_secs(1);
/// How often the same reason is logged again.
const REPEAT_AFTER: Duration = Duration::from_secs(60);

pub(crate) struct Lifecycle {
    pub(crate) options: Options,
    pub(crate) store: LogStorage,
    pub(crate) snapshots: SnapshotStorage,
    pub(crate) roster: Roster,
    pub(crate) folder: IdentityFile,
    pub(crate) peer_logs: PeerLogs,
    pub(crate) shelf: Shelf,
    pub(crate) status: OrderedReceiver<Status>,
    pub(crate) leadership: OrderedReceiver<Status>,
    /// Set when Raft runs.
    pub(crate) running: Arc<OnceLock<Running>>,
    /// Active while a node with a longer log is reachable.
    pub(crate) vote_guard: VoteGuard,
    /// Peers whose connection has ended, and when.
    pub(crate) disconnects: mpsc::Sender<(NodeId, Instant)>,
    /// Cancels the task that joins the cluster and starts Raft.
    pub(crate) give_up: Arc<Notify>,
    /// The task that joins the cluster and starts Raft. `stop` takes it to wait for its end.
    pub(crate) starting: Mutex<Option<JoinHandle<()>>>,
}

/// Refuses votes to candidates with a log shorter than the longest one known. Holds the end of that log if it is longer
/// than this node's.
#[derive(Debug, Clone, Default)]
pub(crate) struct VoteGuard(Arc<parking_lot::Mutex<Option<LogId>>>);

impl VoteGuard {
    pub(crate) fn set(&self, entry: Option<LogId>) {
        *self.0.lock() = entry;
    }

    /// Refuses a candidate whose log ends before that entry.
    pub(crate) fn check(&self, candidate: Option<LogId>) -> Result<(), MessageError> {
        match *self.0.lock() {
            Some(entry) if candidate < Some(entry) => {
                Err(MessageError::NotNow("another running node has a longer log than the candidate".to_owned()))
            }
            _ => Ok(()),
        }
    }
}

impl Drop for Lifecycle {
    fn drop(&mut self) {
        self.give_up.notify_one();
    }
}

/// Reports why a node has not joined yet: in its status at once, in its log after a while.
pub(crate) struct JoinReporter {
    node: NodeId,
    status: StatusSender,
    since: Instant,
    logged: Option<(Instant, String)>,
}

impl JoinReporter {
    pub(crate) fn new(node: NodeId, status: StatusSender) -> Self {
        Self { node, status, since: Instant::now(), logged: None }
    }

    pub(crate) fn report(&mut self, why: String) {
        let is_due = match &self.logged {
            None => self.since.elapsed() >= LOG_AFTER,
            Some((at, last)) => at.elapsed() >= if *last == why { REPEAT_AFTER } else { LOG_AFTER },
        };
        if is_due {
            tracing::warn!(node = %self.node, "waiting: {why}");
            self.logged = Some((Instant::now(), why.clone()));
        }
        let waiting = Some(why);
        self.status.send_if_modified(|known| known.update(Status { waiting, ..known.clone() }));
    }

    pub(crate) fn finish(self) {
        if self.logged.is_some() {
            tracing::info!(node = %self.node, "joined the cluster");
        }
    }
}

impl Lifecycle {
    /// The reason why this replica has stopped.
    pub(super) fn stopped(&self) -> Option<String> {
        self.status.borrow_watched().stopped.clone()
    }
}

impl DynReplica for Lifecycle {
    fn propose(&self, term: Option<u64>, entry: Bytes) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        Box::pin(async move {
            match (self.running.get(), self.stopped()) {
                (Some(running), _) => running.propose(term, entry).await,
                (None, Some(reason)) => Err(ProposeError::Stopped { reason }),
                (None, None) => Err(ProposeError::NotLeader { leader: None }),
            }
        })
    }

    fn read_barrier(&self) -> BoxFuture<'_, Result<Position, ReadError>> {
        Box::pin(async {
            match (self.running.get(), self.stopped()) {
                (Some(running), _) => running.read_barrier().await,
                (None, Some(reason)) => Err(ReadError::Stopped { reason }),
                (None, None) => Err(ReadError::NotLeader { leader: None }),
            }
        })
    }

    fn status(&self) -> Status {
        self.status.borrow_watched().clone()
    }

    fn report_disconnect(&self, peer: NodeId) {
        self.disconnects.try_send((peer, Instant::now())).ok();
    }

    fn disk_wait(&self) -> Duration {
        self.store.writer.disk_wait().max(self.folder.saving.elapsed())
    }

    fn disk_latency(&self) -> Duration {
        self.store.writer.disk_latency().max(self.folder.saving.latency())
    }

    fn peer_logs(&self) -> &PeerLogs {
        &self.peer_logs
    }

    fn since_quorum_reply(&self) -> Option<Duration> {
        let metrics = self.running.get()?.raft.metrics();
        let last = metrics.borrow_watched().last_quorum_acked;
        last.map(|at| openraft::Instant::elapsed(&*at))
    }

    fn status_changed(&self, seen: u64) -> BoxFuture<'_, Status> {
        let mut status = self.status.clone();
        Box::pin(async move {
            match status.wait_until(|now| now.version != seen).await {
                Ok(now) => now,
                // The replica has stopped and the caller has seen that: nothing will change.
                Err(_) => std::future::pending().await,
            }
        })
    }

    fn leadership(&self) -> OrderedReceiver<Status> {
        self.leadership.clone()
    }

    fn transfer_leadership(&self, to: Option<NodeId>) -> BoxFuture<'_, Result<(), TransferError>> {
        Box::pin(async move {
            match (self.running.get(), self.stopped()) {
                (Some(running), _) => running.transfer_leadership(to).await,
                (None, Some(reason)) => Err(TransferError::Stopped { reason }),
                (None, None) => Err(TransferError::NotLeader { leader: None }),
            }
        })
    }

    fn reached_peers(&self) -> BoxFuture<'_, BTreeSet<NodeId>> {
        Box::pin(async move {
            let Some(running) = self.running.get() else { return BTreeSet::new() };
            let replies = hello::ask_peers(&self.options, &self.roster, self.store.last(), &*running.link).await;
            replies.into_iter().filter(|(_, reply)| reply.is_ok()).map(|(peer, _)| peer).collect()
        })
    }

    fn handle_message(
        &self,
        from: NodeId,
        kind: MessageKind,
        body: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, MessageError>> {
        message_handler::handle(self, from, kind, body)
    }

    fn change_members(&self, members: BTreeMap<NodeId, String>) -> BoxFuture<'_, Result<(), MembersError>> {
        Box::pin(async move {
            match (self.running.get(), self.stopped()) {
                (Some(running), _) => members::change(running, members).await,
                (None, Some(reason)) => Err(MembersError::Stopped { reason }),
                (None, None) => Err(MembersError::NotLeader { leader: None }),
            }
        })
    }

    fn advance_change(&self, change: MemberChange) -> BoxFuture<'_, Result<ChangeProgress, MembersError>> {
        Box::pin(async move {
            match (self.running.get(), self.stopped()) {
                (Some(running), _) => members::advance(running, &change, true).await,
                (None, Some(reason)) => Err(MembersError::Stopped { reason }),
                (None, None) => Err(MembersError::NotLeader { leader: None }),
            }
        })
    }

    fn roster(&self) -> &Roster {
        &self.roster
    }

    fn record_identity(&self, identity: Identity) -> BoxFuture<'_, std::io::Result<()>> {
        Box::pin(self.folder.adopt(Some(identity), &self.roster))
    }

    fn log(&self) -> &LogStorage {
        &self.store
    }

    fn take_snapshot(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Some(running) = self.running.get() {
                // Fails only if the replica has stopped; its status shows why.
                running.raft.trigger().snapshot().await.ok();
            }
        })
    }

    fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.give_up.notify_one();
            if let Some(starting) = self.starting.lock().await.take() {
                // This fails only when the runtime shuts down, and the process with it.
                starting.await.ok();
            }
            if let Some(running) = self.running.get() {
                running.raft.shutdown().await.ok();
                if let Err(error) = upkeep::record_applied(running).await {
                    tracing::warn!(%error, "could not record the last applied entry");
                }
            }
            self.folder.close().await;
            self.store.close().await;
            self.snapshots.close().await;
        })
    }
}

/// The status before Raft runs.
pub(crate) fn first_status(options: &Options, store: &LogStorage) -> Status {
    Status {
        version: 1,
        node: options.node,
        role: Role::Learner,
        leader: None,
        term: store.vote().map_or(0, |vote| vote.leader_id.term),
        last_index: store.last().map(|last| last.index),
        applied: None,
        snapshot: None,
        purged: store.purged().as_ref().map(super::types::position),
        members: Vec::new(),
        waiting: Some("asking the other nodes what they know about this one".to_owned()),
        stopped: None,
        applied_own_entry: false,
    }
}
