//! One replicated ledger, with the coordinator that acts on it while this node leads.
//!
//! A commit passes through these files:
//!
//! ```text
//!   request.rs   a call gives its request to the coordinator and waits for the reply
//!   propose.rs   commands of several requests become one entry of the replicated log
//!   apply.rs     each node applies the entry to its ledger
//!   effects.rs   the leader calls participants, proposes what follows, and replies to the call
//! ```
//!
//! Ledger, coordinator and waiting calls share one lock. Each event (a call, an applied entry, a participant's reply, a
//! timer) takes the lock, and the coordinator's effects are started before it is released. Nothing awaits under the
//! lock, so a caller that disconnects leaves no work half done.

pub(crate) mod activity;
mod apply;
mod conversion;
pub(crate) mod digests;
mod effects;
mod event_buffer;
pub(crate) mod followers;
mod gathering;
pub(crate) mod hand_over;
mod hold_pace;
pub(crate) mod holds;
pub(crate) mod init;
pub(crate) mod joining;
pub(crate) mod leadership;
pub(crate) mod log_time;
mod long_results;
pub(crate) mod parking;
pub(crate) mod pause;
pub(crate) mod propose;
mod remarks;
mod request;
pub(crate) mod tables;
mod upgrade;
pub(crate) mod web_requests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicU64},
};

use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};
use verdict_client::Stamp;
use verdict_protocol::{
    BranchId, CACHED_BLOCKS, CallToken, ClusterVersion, Coordinator, Credential, CredentialCache, Ledger, LogClock,
    LogTime, Reply, ResourceName, RestoreStage, Settlement, StepResult, Xid,
};
use verdict_raft_log::{NodeId, SectionFiles};

use self::{digests::Digests, long_results::LongResults, propose::Proposal, remarks::Remarks};
use crate::{cluster::PeerClocks, congestion::Congestion, participants::Dispatcher};

pub(crate) use self::{
    apply::LedgerStateMachine,
    event_buffer::{BufferRead, EntryEvents, EventBuffer},
    request::Busy,
};

const DEFAULT_OPEN_BYTES: usize = 256 << 20;

/// A replicated ledger and its coordinator.
#[derive(Debug)]
pub(crate) struct Group {
    state: Mutex<GroupState>,
    /// Requests that may wait for a reply at a time; see [`Group::request`].
    max_requests: usize,
    pub(crate) dispatcher: Dispatcher,
    pub(crate) digests: Arc<Digests>,
    pub(crate) holds: holds::Holds,
    pub(crate) append_observer: Mutex<Option<Arc<dyn crate::AppendObserver>>>,
    clocks: Arc<PeerClocks>,
    pub(crate) files: SectionFiles,
    failed_reads: AtomicU64,
    /// [`GroupState::is_broken`] or `superseded` is set.
    broken: Notify,
    /// Why this node must not run again.
    pub(crate) superseded: std::sync::OnceLock<String>,
    /// There is something to propose.
    proposals_added: Notify,
    /// [`GroupState::wake_at`] is earlier than before.
    wake_changed: Notify,
    /// There is a new leader or none, or the cluster was initialized.
    pub(crate) leadership_changed: Notify,
    /// The cluster was initialized, or has other settings or another version. It has one waiter, which misses no change.
    pub(crate) settings_changed: Notify,
    /// A commit has ended in a database that was idle.
    pub(crate) database_resumed: Notify,
}

#[derive(Debug)]
struct GroupState {
    ledger: Ledger,
    /// How many blocks of each kind of table stay in memory after their use.
    cached_blocks: usize,
    credentials: CredentialCache,
    /// See [`Group::break_down`].
    is_broken: bool,
    /// The version with which this node has proposed to initialize the cluster.
    initial_version: Option<ClusterVersion>,
    /// The node whose older program this leader has last logged.
    blocks_conversion: Option<NodeId>,
    long_results: LongResults,
    coordinator: Coordinator,
    clock: LogClock,
    /// The start of the monotonic clock that `clock` is given.
    origin: Instant,
    leader: Option<NodeId>,
    /// When the last known leader was lost. None while there is a leader, and before the first one.
    leader_lost_at: Option<Instant>,
    term: u64,
    /// The requests that wait for a reply.
    waiting: BTreeMap<CallToken, oneshot::Sender<Reply>>,
    last_token: u64,
    /// To be proposed.
    proposals: Vec<Proposal>,
    /// Since this node's start. Those that were dropped count as answered.
    proposals_made: u64,
    proposals_answered: u64,
    /// For each transaction with a large request on its way into the log: `proposals_made` after that request.
    large_requests: BTreeMap<Xid, u64>,
    pause: Option<pause::Pause>,
    /// Of the proposals that are not applied yet.
    congestion: Congestion,
    /// To be proposed together with other commands. By branch, so that a repeated acknowledgement takes no more room.
    settlements: BTreeMap<BranchId, (u64, Settlement)>,
    last_settlement: u64,
    remarks: Remarks,
    activity: activity::Activity,
    web_requests: web_requests::WebRequests,
    /// How many bytes of payloads and results open transactions may have before new work is refused.
    max_open_bytes: usize,
    /// Unless it is empty, new work is refused because of these nodes.
    full_disks: BTreeSet<NodeId>,
    /// When the coordinator wants an [`Event::TimerFired`](verdict_protocol::Event::TimerFired).
    wake_at: Option<LogTime>,
}

impl Group {
    pub(crate) fn new(dispatcher: Dispatcher, clocks: Arc<PeerClocks>, max_requests: usize) -> Self {
        let state = GroupState {
            ledger: Ledger::new(),
            cached_blocks: CACHED_BLOCKS,
            credentials: CredentialCache::default(),
            is_broken: false,
            initial_version: None,
            blocks_conversion: None,
            long_results: LongResults::default(),
            coordinator: Coordinator::new(),
            clock: LogClock::start(LogTime::default(), 0, &mut []),
            origin: Instant::now(),
            leader: None,
            leader_lost_at: None,
            term: 0,
            waiting: BTreeMap::new(),
            last_token: 0,
            proposals: Vec::new(),
            proposals_made: 0,
            proposals_answered: 0,
            large_requests: BTreeMap::new(),
            pause: None,
            congestion: Congestion::default(),
            settlements: BTreeMap::new(),
            last_settlement: 0,
            remarks: Remarks::default(),
            activity: activity::Activity::default(),
            web_requests: web_requests::WebRequests::default(),
            max_open_bytes: DEFAULT_OPEN_BYTES,
            full_disks: BTreeSet::new(),
            wake_at: None,
        };
        Self {
            state: Mutex::new(state),
            max_requests,
            dispatcher,
            digests: Arc::default(),
            holds: holds::Holds::default(),
            append_observer: Mutex::default(),
            clocks,
            files: SectionFiles::default(),
            failed_reads: AtomicU64::new(0),
            broken: Notify::new(),
            superseded: Default::default(),
            proposals_added: Notify::new(),
            wake_changed: Notify::new(),
            leadership_changed: Notify::new(),
            settings_changed: Notify::new(),
            database_resumed: Notify::new(),
        }
    }

    /// Reads from the ledger and the coordinator under the lock. For keys and outcomes, see [`Group::failed_reads`].
    pub(crate) fn read<T>(&self, read: impl FnOnce(&Ledger, &Coordinator) -> T) -> T {
        let mut state = self.lock();
        let found = read(&state.ledger, &state.coordinator);
        self.check_reads(&mut state).ok();
        found
    }

    /// None before the cluster is initialized.
    pub(crate) fn credential(&self, branch: BranchId) -> Option<Credential> {
        let state = &mut *self.lock();
        state.credentials.get(&state.ledger, branch)
    }

    pub(crate) fn admits(&self, branch: BranchId, credential: &Credential) -> bool {
        let state = &mut *self.lock();
        state.credentials.admits(&state.ledger, branch, credential)
    }

    /// Whether the cluster's first entry was applied: it has its id, its rules and its log time.
    pub(crate) fn is_initialized(&self) -> bool {
        self.lock().ledger.cluster().is_some()
    }

    /// Whether a restore is not closed, so that databases must keep their records of ended branches.
    pub(crate) fn keeps_evidence(&self) -> bool {
        self.lock().ledger.awaits_stage(RestoreStage::Closed)
    }

    pub(crate) fn stop_for_good(&self, why: String) {
        self.superseded.get_or_init(|| why);
        self.broken.notify_one();
    }

    /// The results of a recently decided saga, if they are too long for the ledger to keep.
    pub(crate) fn long_results(&self, xid: Xid) -> Option<Vec<StepResult>> {
        self.lock().long_results.get(xid)
    }

    pub(crate) fn max_open_bytes(&self) -> usize {
        self.lock().max_open_bytes
    }

    pub(crate) fn set_max_open_bytes(&self, limit: usize) {
        self.lock().max_open_bytes = limit;
    }

    pub(crate) fn refuse_for_disks(&self, nodes: BTreeSet<NodeId>) {
        self.lock().full_disks = nodes;
    }

    /// The stamp of a reply to a branch. Its horizon is 0, so the participant forgets nothing because of it.
    pub(crate) fn record_lock_waits(&self, waits: BTreeMap<Xid, String>) {
        self.lock().coordinator.record_lock_waits(waits);
    }

    pub(crate) fn stamp(&self) -> Option<Stamp> {
        self.lock().stamp(None)
    }

    fn lock(&self) -> MutexGuard<'_, GroupState> {
        self.state.lock()
    }
}

impl GroupState {
    fn stamp(&self, resource: Option<&ResourceName>) -> Option<Stamp> {
        let cluster = self.ledger.cluster()?;
        let resource = resource.filter(|resource| !self.activity.unchecked.contains(*resource));
        let horizon = resource.map_or(LogTime::default(), |resource| self.ledger.settled_horizon(resource));
        // Rounded down to a bucket: participants clean up each time it moves.
        let horizon = horizon.minus(horizon.as_millis() % self.ledger.rules().bucket_ms);
        Some(Stamp { cluster, incarnation: self.ledger.incarnation(), term: self.term, horizon })
    }
}
