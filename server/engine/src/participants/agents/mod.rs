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

mod address;
mod checks;
mod deadlocks;
mod durability;
mod failovers;
mod identity;
mod results;
mod stand_in;
mod sweeps;

use std::{collections::BTreeMap, sync::Arc};

use futures_util::{StreamExt as _, future::join_all, stream};
use parking_lot::Mutex;
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::{sync::Semaphore, time::timeout};
use verdict_participant::{
    ResourceManager,
    xa::{Agent, XaDatabase},
};
use verdict_protocol::{ResourceKind, ResourceName};
use verdict_raft_log::Replica;

pub(super) use self::sweeps::new_sweep;
pub(crate) use self::{
    checks::{Checked, FOREIGN_BRANCHES},
    deadlocks::waits,
    failovers::{is_unrecorded, must_wait, recall},
    results::{SweepResult, SweepResults},
};
use super::{dispatcher::PROBE_TIMEOUT, inquirer::LocalInquirer};
use crate::{
    environment::{Databases, History, Participants},
    group::Group,
    options::{DatabaseOptions, Options, ParticipantAddress},
    panics::catch_in_driver,
    tasks::Tasks,
};

/// Branches that one sweep of a database handles. The oldest come first, the others when these are settled.
pub(crate) const MAX_BRANCHES: usize = 10_000;
/// Databases that a node probes or checks at a time. Many may share one server, and its connections.
const PROBED_AT_ONCE: usize = 8;

/// The agents of one node.
#[derive(Clone, Debug)]
pub(crate) struct Agents(BTreeMap<ResourceName, Arc<Database>>);

/// A database in this node's configuration.
#[derive(Debug)]
struct Database {
    name: ResourceName,
    agent: Arc<Agent<dyn XaDatabase>>,
    options: DatabaseOptions,
    checks: checks::Checks,
    durability: durability::Durability,
    lateness: Mutex<stand_in::Lateness>,
    sights: failovers::Sights,
    logins: address::Logins,
}

impl Database {
    /// Whether the cluster has it as a resource, or this node does not know the settings yet.
    fn is_in_use(&self, group: &Group) -> bool {
        group.read(|ledger, _| {
            ledger.cluster().is_none()
                || ResourceKind::of(&self.name, ledger.settings()).is_some_and(ResourceKind::is_database)
        })
    }

    /// Only the leader stays connected.
    fn disconnect_unless_leading(&self, group: &Group) {
        if !group.leads() {
            self.agent.database().close_idle_connections(0);
        }
    }

    async fn is_reached(&self, group: &Group) -> bool {
        let probed = timeout(PROBE_TIMEOUT, catch_in_driver(self.agent.database().probe())).await;
        self.disconnect_unless_leading(group);
        matches!(probed, Ok(Ok(_)))
    }
}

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
            let agent = Arc::new(agent);
            let options = options.clone();
            let (checks, durability, lateness, sights, logins) = Default::default();
            let database =
                Database { name: name.clone(), agent, options, checks, durability, lateness, sights, logins };
            agents.insert(name.clone(), Arc::new(database));
        }
        Ok(Self(agents))
    }

    pub(crate) fn get(&self, name: &ResourceName) -> Option<&Agent<dyn XaDatabase>> {
        self.0.get(name).map(|database| &*database.agent)
    }

    pub(crate) fn participants(&self) -> Participants {
        let manager = |database: &Database| Arc::clone(&database.agent) as Arc<dyn ResourceManager>;
        self.0.iter().map(|(name, database)| (name.clone(), manager(database))).collect()
    }

    /// Calls the databases that are meant, and returns those that reply.
    pub(crate) async fn reached(&self, group: &Group, is_meant: impl Fn(&ResourceName) -> bool) -> Vec<ResourceName> {
        let meant = self.0.values().filter(|database| is_meant(&database.name) && database.is_in_use(group));
        let probes: Vec<_> =
            meant.map(|it| async move { it.is_reached(group).await.then(|| it.name.clone()) }).collect();
        // The leader has its connections already.
        let at_once = if group.leads() { usize::MAX } else { PROBED_AT_ONCE };
        let replies: Vec<_> = stream::iter(probes).buffer_unordered(at_once).collect().await;
        replies.into_iter().flatten().collect()
    }

    /// Asks for a check of each database, and returns the latest results.
    pub(crate) async fn check_all(&self, group: &Group) -> Vec<(ResourceName, Checked)> {
        let used = self.0.values().filter(|database| database.is_in_use(group));
        let checks: Vec<_> = used.map(|it| async move { (it.name.clone(), it.checks.latest().await) }).collect();
        join_all(checks).await
    }

    /// Starts the sweeps, and returns where they record their results.
    pub(crate) fn start_sweeps(
        self,
        group: &Arc<Group>,
        replica: &Replica,
        history: Option<&Arc<dyn History>>,
        random: &mut StdRng,
        tasks: &Tasks,
    ) -> Arc<SweepResults> {
        let results = Arc::new(SweepResults::default());
        let turns = Arc::new(Semaphore::new(PROBED_AT_ONCE));
        let login_turns = Arc::new(Semaphore::new(PROBED_AT_ONCE));
        if self.0.values().any(|database| database.agent.database().sessions().is_some()) {
            let parts = (self.clone(), Arc::clone(group), Arc::clone(&results));
            tasks.keep_running("the search for deadlocks", parts, |(agents, group, results)| {
                deadlocks::run(agents, group, results)
            });
        }
        for (name, database) in self.0 {
            results.remove(&name);
            let random = StdRng::from_rng(random);
            let driver = Arc::clone(database.agent.database());
            let mut inquirer = LocalInquirer::new(name, (group, replica), random, Some(driver));
            inquirer.history = history.cloned();
            let inquirer = Arc::new(inquirer);
            if database.agent.database().failovers().is_some() {
                let parts = (Arc::clone(&database), Arc::clone(&inquirer));
                tasks.keep_running("following the servers of a database", parts, |(database, inquirer)| {
                    failovers::run(database, inquirer)
                });
            }
            if database.agent.database().address().is_some() {
                let parts = (Arc::clone(&database), Arc::clone(group), Arc::clone(&login_turns));
                tasks.keep_running("following the address of a database", parts, |(database, group, turns)| {
                    address::run(database, group, turns)
                });
            }
            let parts = (Arc::clone(&database), Arc::clone(&inquirer), Arc::clone(&results));
            tasks.keep_running("the agent of a database", parts, |(database, inquirer, results)| {
                sweeps::run(database, inquirer, results)
            });
            let parts = (Arc::clone(&database), Arc::clone(group));
            tasks.keep_running("reading the durability of a database", parts, |(database, group)| {
                durability::run(database, group)
            });
            let parts = (database, inquirer, Arc::clone(&turns));
            tasks.keep_running("checking a database", parts, |(database, inquirer, turns)| {
                checks::run(database, inquirer, turns)
            });
        }
        results
    }
}
