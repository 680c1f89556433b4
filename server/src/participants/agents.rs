//! Databases as participants: an agent for each configured database, and the search for branches left prepared there.
//!
//! ```text
//!   coordinator ── outcomes ─▶ Agent ─▶ database ◀── list prepared branches ── sweep task, one for each database
//!                                ▲                                               │ prepared for too long?
//!                                └──────────── settle ◀── ledger's outcome ◀─────┘
//! ```
//!
//! Only the leader sweeps. Each database has a task and connections of its own, so one that is down does not delay the
//! others. When it is back, the sweep finds all branches that missed their outcome. A transaction that is unknown is
//! presumed aborted by the same rules as for any branch that asks.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::{Instant, sleep};
use tracing::{debug, error, warn};
use verdict_client::{Instruction, with_causes};
use verdict_participant::{
    Inquirer, InquiryError, InquiryOptions, ResourceManager, Settle, Settled, Sweep, settle,
    xa::{Agent, CheckResult, Severity, XaDatabase},
};
use verdict_protocol::{
    self as protocol, BranchId, Outcome, ResourceName, Settlement, Xid,
    internal::{Event, Reply, Request, ResourceKind},
};
use verdict_raft_log::Replica;

use crate::{
    environment::{Databases, Participants},
    group::Group,
    millis,
    options::{DatabaseOptions, Options, ParticipantAddress},
    tasks::Tasks,
};

/// Branches that one sweep of a database handles. The oldest come first, the others when these are settled.
pub(super) const MAX_BRANCHES: usize = 10_000;
/// Branches of one database that are looked up and settled at a time.
const MAX_CONCURRENT: usize = 16;
/// When a branch without an outcome is looked up again.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// How often a node that does not lead checks a database's identity, so that it knows it when it becomes leader.
const PROBE_EVERY: Duration = Duration::from_secs(10);
/// Prepared branches of one database that operators see.
const MAX_LISTED: usize = 100;

/// The agents of one node.
#[derive(Clone, Debug)]
pub(crate) struct Agents(BTreeMap<ResourceName, (Arc<Agent<dyn XaDatabase>>, DatabaseOptions)>);

impl Agents {
    /// Creates an agent for each resource that is a database.
    ///
    /// # Errors
    /// A sentence that names a resource without its database.
    pub(crate) fn new(options: &Options, mut databases: Databases) -> Result<Self, String> {
        let mut agents = BTreeMap::new();
        for (name, address) in &options.resources {
            let ParticipantAddress::Database(options) = address else { continue };
            let database = databases.remove(name).ok_or_else(|| format!("{name}: there is no such database"))?;
            let agent = Agent::new(database, None);
            let agent = match &options.identity {
                Some(identity) => agent.with_expected_identity(identity),
                None => agent,
            };
            agents.insert(name.clone(), (Arc::new(agent), options.clone()));
        }
        Ok(Self(agents))
    }

    pub(crate) fn get(&self, name: &ResourceName) -> Option<&Agent<dyn XaDatabase>> {
        self.0.get(name).map(|(agent, _)| &**agent)
    }

    pub(crate) fn participants(&self) -> Participants {
        let manager = |agent: &Arc<Agent<dyn XaDatabase>>| Arc::clone(agent) as Arc<dyn ResourceManager>;
        self.0.iter().map(|(name, (agent, _))| (name.clone(), manager(agent))).collect()
    }

    /// Starts the sweeps, and returns where they record their results.
    pub(crate) fn start_sweeps(
        self,
        group: &Arc<Group>,
        replica: &Replica,
        random: &mut StdRng,
        tasks: &Tasks,
    ) -> Arc<SweepResults> {
        let results = Arc::new(SweepResults(Mutex::new(self.0.keys().map(|name| (name.clone(), None)).collect())));
        for (name, (agent, options)) in self.0 {
            let random = Mutex::new(StdRng::from_rng(random));
            let inquirer = LocalInquirer {
                resource: name.clone(),
                group: Arc::clone(group),
                replica: replica.clone(),
                random,
                forgets: false,
            };
            let parts = (name, agent, options, Arc::new(inquirer), Arc::clone(&results));
            tasks.keep_running("the agent of a database", parts, |(name, agent, options, inquirer, results)| {
                run_sweeps(name, agent, options, inquirer, results)
            });
        }
        results
    }
}

/// For each agent: the latest result of its sweep, while this node leads.
#[derive(Debug, Default)]
pub(crate) struct SweepResults(Mutex<BTreeMap<ResourceName, Option<SweepResult>>>);

/// What the last sweep of a database found.
#[derive(Clone, Debug)]
pub(crate) struct SweepResult {
    /// Why the database could not be read.
    pub(crate) error: Option<String>,
    /// Its identity, if that is not the trusted one. Unknown transactions are then not presumed aborted there.
    pub(crate) unconfirmed: Option<String>,
    /// The number of prepared branches.
    pub(crate) count: usize,
    /// The oldest prepared branches, each with the time when it was first seen.
    pub(crate) prepared: Vec<(BranchId, Instant)>,
}

impl SweepResults {
    pub(crate) fn get(&self, resource: &ResourceName) -> Option<SweepResult> {
        self.0.lock().get(resource).cloned().flatten()
    }

    pub(crate) fn has_agent(&self, resource: &ResourceName) -> bool {
        self.0.lock().contains_key(resource)
    }

    pub(super) fn record(&self, resource: &ResourceName, sweep: &Sweep, unconfirmed: Option<String>) {
        let (error, held) = (sweep.error().map(str::to_owned), sweep.held());
        let result = SweepResult { error, unconfirmed, count: held.len(), prepared: held.take(MAX_LISTED).collect() };
        self.0.lock().insert(resource.clone(), Some(result));
    }

    pub(super) fn remove(&self, resource: &ResourceName) {
        self.0.lock().insert(resource.clone(), None);
    }
}

pub(super) fn new_sweep(name: ResourceName, manager: Arc<dyn ResourceManager>, options: &DatabaseOptions) -> Sweep {
    let inquiry = InquiryOptions {
        inquire_after: options.settle_after,
        sweep_every: options.sweep_every,
        max_concurrent: MAX_CONCURRENT,
        ..InquiryOptions::default()
    };
    Sweep::new(name, manager, inquiry, MAX_BRANCHES)
}

/// Sweeps one database while this node leads. Never returns.
async fn run_sweeps(
    name: ResourceName,
    agent: Arc<Agent<dyn XaDatabase>>,
    options: DatabaseOptions,
    inquirer: Arc<LocalInquirer>,
    results: Arc<SweepResults>,
) {
    let group = Arc::clone(&inquirer.group);
    let mut sweep = new_sweep(name.clone(), Arc::clone(&agent) as _, &options);
    let (mut probe_at, mut is_checked) = (Instant::now(), false);
    loop {
        if !is_checked && Instant::now() >= probe_at {
            match agent.database().check().await {
                Ok(findings) => {
                    log_findings(&name, findings);
                    is_checked = true;
                }
                Err(_) => probe_at = Instant::now() + PROBE_EVERY,
            }
        }
        let identity =
            group.read(|ledger, _| ResourceKind::of(&name, ledger.settings())?.confirmed_identity().map(str::to_owned));
        agent.set_confirmed_identity(identity);
        if let Some(cluster) = group.read(|ledger, coordinator| ledger.cluster().filter(|_| coordinator.leads())) {
            if let Err(error) = agent.bind_to_cluster(cluster) {
                error!(resource = %name, %error, "the database's agent belongs to another cluster");
            }
            agent.database().keep_evidence(group.keeps_evidence());
            let failed_before = sweep.error().is_some();
            sweep.once(&*inquirer).await;
            results.record(&name, &sweep, agent.unconfirmed_identity().map(|found| found.to_string()));
            if failed_before && sweep.error().is_none() {
                group.handle(Event::ParticipantConnected { resource: name.clone() });
            }
        } else {
            results.remove(&name);
            if Instant::now() >= probe_at {
                if let Err(error) = agent.probe().await {
                    debug!(resource = %name, error = with_causes(&error), "could not read the database's identity");
                }
                probe_at = Instant::now() + PROBE_EVERY;
            }
        }
        sleep(inquirer.jitter(options.sweep_every)).await;
    }
}

/// Logs which settings of a database are wrong.
fn log_findings(name: &ResourceName, findings: Vec<CheckResult>) {
    for CheckResult { setting, value, severity, advice } in findings {
        match severity {
            Severity::Fine => {}
            Severity::Warning => {
                warn!(resource = %name, setting, value, advice, "a database setting should be changed")
            }
            Severity::Error => {
                error!(resource = %name, setting, value, advice, "a database setting makes two-phase commit unsafe");
            }
        }
    }
}

/// Answers the sweep's questions from this node's own ledger instead of with a call to the cluster.
pub(super) struct LocalInquirer {
    pub(super) resource: ResourceName,
    pub(super) group: Arc<Group>,
    pub(super) replica: Replica,
    pub(super) random: Mutex<StdRng>,
    /// Whether the resource has no record of ended branches, so that a second outcome would find nothing.
    pub(super) forgets: bool,
}

#[tonic::async_trait]
impl Inquirer for LocalInquirer {
    async fn inquire(&self, branch: BranchId, held: Duration) -> Result<Instruction, InquiryError> {
        let unreachable = |text: &str| InquiryError::Unreachable(text.to_owned());
        let is_awaited = |ledger: &protocol::Ledger, _: &_| {
            let open = ledger.transaction(branch.xid).filter(|_| ledger.outcome(branch.xid).is_some());
            open.and_then(|open| open.branches.get(&branch.number)).is_some_and(protocol::Branch::awaits_settling)
        };
        // The coordinator sends this outcome, and needs the first answer.
        if self.forgets && self.group.read(is_awaited) {
            return Ok(Instruction::Wait { retry_after: RETRY_AFTER });
        }
        // A node that is no longer leader must not answer "wait".
        if self.group.read(|ledger, _| ledger.instruction(branch)) == protocol::Instruction::Wait {
            self.replica.read_barrier().await.map_err(|error| InquiryError::Unreachable(error.to_string()))?;
        }
        let order = match self.group.request(Request::Inquire { branch, held_ms: millis(held) }).await.ok() {
            Some(Reply::Instruction { order, .. }) => order,
            Some(Reply::Refused(refusal)) => return Err(InquiryError::Refused(refusal.to_string())),
            Some(_) => return Err(unreachable("the leadership was lost")),
            None => return Err(unreachable("this node has too many calls")),
        };
        let stamp = self.group.stamp().ok_or_else(|| unreachable("the cluster is not initialized"))?;
        Ok(match order {
            protocol::Instruction::Wait => Instruction::Wait { retry_after: RETRY_AFTER },
            protocol::Instruction::Commit(_) => Instruction::Commit(stamp),
            protocol::Instruction::Rollback(_) | protocol::Instruction::RollbackUnlisted => {
                Instruction::Rollback(stamp)
            }
        })
    }

    async fn is_decided(&self, xid: Xid) -> Result<bool, InquiryError> {
        Ok(self.group.read(|ledger, _| ledger.outcome(xid).is_some()))
    }

    fn is_left_over(&self, branch: BranchId) -> bool {
        self.group.read(|ledger, _| ledger.is_left_over(branch))
    }

    async fn settle(
        &self,
        manager: &Arc<dyn ResourceManager>,
        request: Settle,
        outcome: Outcome,
    ) -> Result<Settled, String> {
        let BranchId { xid, number } = request.branch;
        let settled = settle(&**manager, request, outcome).await.map_err(|error| with_causes(&error))?;
        let lacks_evidence = |ledger: &protocol::Ledger, _: &_| {
            let branch = ledger.transaction(xid).and_then(|open| open.branches.get(&number));
            branch.is_some_and(|branch| {
                branch.resource == self.resource && branch.awaits_settling() && branch.payload.is_empty()
            })
        };
        // The coordinator would ask again when the branch is gone, and could not prove how it has ended.
        if outcome == Outcome::Committed && settled.settlement == Settlement::Done && self.group.read(lacks_evidence) {
            drop(self.group.request(Request::ReportSettled { xid, branches: vec![(number, Settlement::Done)] }).await);
        }
        Ok(settled)
    }

    /// Returns between half of the pause and all of it.
    fn jitter(&self, pause: Duration) -> Duration {
        pause.mul_f64(self.random.lock().random_range(0.5..=1.0))
    }
}
