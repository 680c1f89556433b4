//! The state of a run that outlives its processes. The workload and the machines both build on it.

mod clock;
mod direct_access;
mod members;
mod participant_server;
mod registry;
mod timeline;
mod watch_log;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};

use madsim::runtime::NodeHandle;
use parking_lot::Mutex;
use rand::{Rng as _, rngs::StdRng};
use tokio::sync::{Notify, RwLock};
use verdict_client::Verdict;
use verdict_participant::{Stamp, memory::Memory, rules::Record};
use verdict_protocol::CoordinatorStats;
use verdict_raft_log::{
    Status,
    files::{Pace, testing::SimDisk},
};

use self::clock::SkewedClock;
pub(crate) use self::participant_server::SimParticipant;
pub use self::{
    clock::BEGINNING_MS,
    members::Members,
    registry::TransactionRegistry,
    timeline::{Span, Subject, Timeline},
    watch_log::{WatchLog, WatchSegment},
};
use crate::{
    addresses::{NODE_PORT, address_of},
    flaws::Flaw,
    history::History,
    logs::LogObserver,
    network::SimNetwork,
    participant::Participant,
    plan::{Absence, Host, Plan},
    randomness::stream,
    web,
    xa_database::SimDatabase,
};

/// What the machines share.
#[derive(Debug)]
pub struct Shared {
    pub plan: Plan,
    pub history: History,
    pub network: Arc<SimNetwork>,
    pub disks: BTreeMap<u64, SimDisk>,
    /// How long each node's syncs take.
    pub paces: BTreeMap<u64, Pace>,
    pub log_observer: LogObserver,
    pub timeline: Timeline,
    pub memories: Vec<Memory<Participant>>,
    /// XA databases, by participant.
    pub databases: BTreeMap<usize, SimDatabase>,
    pub registry: TransactionRegistry,
    pub watch_log: WatchLog,
    /// The last status of each running node.
    pub(crate) statuses: Mutex<BTreeMap<u64, Status>>,
    /// The last coordinator statistics of each node.
    pub(crate) coordinator_stats: Mutex<BTreeMap<u64, CoordinatorStats>>,
    pub(crate) random: Mutex<StdRng>,
    /// The running participant servers, for clients that use them directly.
    pub(crate) servers: Mutex<BTreeMap<usize, SimParticipant>>,
    /// The last stamp that any participant received.
    pub(crate) last_stamp: Arc<Mutex<Option<Stamp>>>,
    /// How far the clock that may be far off has jumped, in milliseconds.
    pub clock_jump_ms: Arc<AtomicI64>,
    /// How far all clocks have jumped together, in milliseconds.
    pub common_jump_ms: Arc<AtomicI64>,
    /// Processes that the fault injector shall kill at once.
    kill_requests: Mutex<Vec<Host>>,
    pub kill_requested: Notify,
    /// Set when the faults of the plan are over.
    pub faults_over: AtomicBool,
    /// The next node that receives a vote dies.
    pub kill_at_next_vote: AtomicBool,
    /// The node whose disk has lost data, until it has been repaired.
    pub damaged_node: Mutex<Option<u64>>,
    /// The hosts that stay away.
    pub(crate) absences: Mutex<BTreeMap<Host, Absence>>,
    /// Every fault holds a read lock while it strikes. One that must strike alone holds the write lock.
    pub fault_lock: RwLock<()>,
    pub(crate) members: Mutex<Members>,
    /// Whether the settings have the tenants and their tokens.
    pub(crate) has_tenants: AtomicBool,
    pub(crate) web: web::Services,
    /// The latest backup.
    pub(crate) backup: Mutex<Option<Vec<u8>>>,
    /// Once the cluster is lost: the disk of the node that replaces it.
    pub(crate) restored: OnceLock<SimDisk>,
}

impl Shared {
    /// `carrier` is the machine that delivers messages whose senders may have died.
    pub(crate) fn new(plan: Plan, history: History, carrier: NodeHandle) -> Self {
        let web = web::Services::for_main_run(plan.seed, carrier.clone());
        let network =
            Arc::new(SimNetwork::new(plan.message_faults, stream(plan.seed, "sky"), history.clone(), carrier));
        let memory = |number| Memory::new(Participant::open(Host::Participant(number), history.clone()));
        let memories = (0..plan.participants).map(memory).collect();
        let database = |number| (number, SimDatabase::open(&plan, number, history.clone()));
        let databases = (plan.participants..plan.participants + plan.databases).map(database).collect();
        Self {
            history,
            network,
            disks: plan.all_nodes().map(|node| (node, SimDisk::new())).collect(),
            paces: plan.all_nodes().map(|node| (node, Pace::default())).collect(),
            kill_requests: Mutex::default(),
            kill_requested: Notify::new(),
            faults_over: AtomicBool::new(false),
            kill_at_next_vote: AtomicBool::new(false),
            log_observer: LogObserver::default(),
            timeline: Timeline::default(),
            memories,
            databases,
            // The last client runs the web sagas.
            registry: TransactionRegistry::new(plan.clients + 1, plan.transactions),
            watch_log: WatchLog::default(),
            statuses: Mutex::default(),
            coordinator_stats: Mutex::default(),
            random: Mutex::new(stream(plan.seed, "shared")),
            servers: Mutex::default(),
            last_stamp: Arc::default(),
            clock_jump_ms: Arc::default(),
            common_jump_ms: Arc::default(),
            damaged_node: Mutex::default(),
            absences: Mutex::default(),
            fault_lock: RwLock::default(),
            members: Mutex::new(Members { founders: plan.nodes, leaving: None, replaced_at: None }),
            has_tenants: AtomicBool::new(false),
            web,
            backup: Mutex::default(),
            restored: OnceLock::new(),
            plan,
        }
    }

    /// The present members.
    pub(crate) fn nodes(&self) -> Vec<u64> {
        self.members.lock().present()
    }

    pub(crate) fn is_absent(&self, host: Host) -> bool {
        self.absences.lock().contains_key(&host)
    }

    /// A node that has lost data or is being added needs the others, so neither happens during an outage.
    pub(crate) fn has_outage(&self) -> bool {
        !self.absences.lock().is_empty()
    }

    /// Draws a seed for something that starts now.
    pub fn draw(&self) -> u64 {
        self.random.lock().next_u64()
    }

    pub(crate) fn clock(&self, host: Host) -> Arc<SkewedClock> {
        let jump_ms =
            if host == Host::Node(self.plan.skewed_node) { Arc::clone(&self.clock_jump_ms) } else { Arc::default() };
        let step_ms = if self.reuses_xids(host) { 60_000 } else { 1 };
        Arc::new(SkewedClock {
            skew: self.plan.skews.get(&host).copied().unwrap_or_default(),
            jump_ms,
            common_jump_ms: Arc::clone(&self.common_jump_ms),
            step_ms,
        })
    }

    /// Whether a seeded bug makes the process draw the same ids after each restart.
    fn reuses_xids(&self, host: Host) -> bool {
        self.plan.flaw == Some(Flaw::XidReused) && matches!(host, Host::Client(_))
    }

    /// A client of the cluster that runs on `host`.
    #[must_use]
    pub fn verdict(&self, host: Host) -> Verdict {
        self.verdict_at(host, 1..=self.plan.nodes)
    }

    /// A client with a token.
    #[must_use]
    pub fn verdict_with(&self, host: Host, token: String) -> Verdict {
        let options = verdict_client::Options { token: Some(token), ..self.client_options(host, 1..=self.plan.nodes) };
        Verdict::new(options).expect("the addresses are right")
    }

    fn verdict_at(&self, host: Host, nodes: RangeInclusive<u64>) -> Verdict {
        Verdict::new(self.client_options(host, nodes)).expect("the addresses are right")
    }

    fn client_options(&self, host: Host, nodes: RangeInclusive<u64>) -> verdict_client::Options {
        let nodes = nodes.map(|node| format!("{}:{}", address_of(Host::Node(node)), NODE_PORT));
        let mut options = verdict_client::Options::new(nodes);
        options.clock = self.clock(host);
        let drawn = self.draw();
        options.seed = Some(if self.reuses_xids(host) { 1 } else { drawn });
        options.deadline = Duration::from_secs(4);
        options
    }

    #[must_use]
    pub fn coordinator_stats(&self) -> BTreeMap<u64, CoordinatorStats> {
        let (mut stats, members) = (self.coordinator_stats.lock().clone(), self.nodes());
        stats.retain(|node, _| members.contains(node));
        stats
    }

    /// The last status of each running node.
    #[must_use]
    pub fn statuses(&self) -> BTreeMap<u64, Status> {
        let (mut statuses, members) = (self.statuses.lock().clone(), self.nodes());
        statuses.retain(|node, _| members.contains(node));
        statuses
    }

    /// The node that reports itself as the leader, in the highest term.
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        let statuses = self.statuses.lock();
        statuses
            .iter()
            .filter(|(_, status)| status.leads())
            .max_by_key(|(_, status)| status.term)
            .map(|(node, _)| *node)
    }

    /// Makes the fault injector kill a process at once, unless the faults are over.
    pub(crate) fn request_kill(&self, host: Host) {
        if !self.faults_over.load(Ordering::Relaxed) {
            self.kill_requests.lock().push(host);
            self.kill_requested.notify_one();
        }
    }

    /// Whether the node that receives a vote now shall die. Resets the request.
    pub(crate) fn take_kill_at_vote(&self) -> bool {
        self.kill_at_next_vote.swap(false, Ordering::Relaxed) && !self.faults_over.load(Ordering::Relaxed)
    }

    pub(crate) fn take_kill_requests(&self) -> Vec<Host> {
        std::mem::take(&mut *self.kill_requests.lock())
    }

    /// The number of prepared branches at all participants.
    #[must_use]
    pub fn branches_in_doubt(&self) -> usize {
        self.branches_in_doubt_at(|_| true)
    }

    pub(crate) fn branches_in_doubt_at(&self, counts: impl Fn(Host) -> bool) -> usize {
        let counts = |participant: usize| counts(Host::Participant(participant));
        let databases = self.databases.iter().filter(|(participant, _)| counts(**participant));
        let in_databases: usize = databases.map(|(_, database)| database.prepared_branches()).sum();
        let branches: BTreeSet<_> = self.registry.all_branches();
        let held = |(participant, branch)| {
            let memory: Option<&Memory<Participant>> = self.memories.get(participant);
            counts(participant) && memory.is_some_and(|memory| memory.record(branch) == Some(Record::Prepared))
        };
        branches.into_iter().filter(|at| held(*at)).count() + in_databases
    }
}
