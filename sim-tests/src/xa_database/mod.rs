//! A simulated XA database. Clients prepare branches in sessions of their own, and an agent of the cluster ends the
//! branches that they leave prepared.
//!
//! ```text
//!   client ── Connection ── prepare, finish ──▶ SimDatabase ◀── list, finish, xa_outcome ── agent ◀── Verdict
//! ```
//!
//! The seed decides which real database it resembles:
//!
//! | | PostgreSQL | MariaDB |
//! |---|---|---|
//! | who can end a branch whose session is connected | any session | only that session, which an agent may close |
//! | how the outcome of an ended branch is found | by its transaction number | by a row that was written with it |
//! | how many branches can be prepared | sometimes only three | any number |
//!
//! Every operation may take long or fail. A request that was sent is executed even if its client dies, so a branch may
//! be prepared long after its client gave up. The database also holds prepared branches of another cluster, some with
//! the ids of ours.

mod connection;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::sleep;
use verdict_participant::{
    NotAnswered, Reservation, Voted,
    memory::MemoryService as _,
    xa::{BranchName, CheckResult, Finished, Identity, PreparedBranch, XaDatabase, XaOutcome},
};
use verdict_protocol::{BranchId, ClusterId, LogTime, Outcome, Reason, Xid};

pub use self::connection::Connection;
use crate::{
    history::{EventKind, History},
    participant::{Participant, Tables},
    plan::{Host, Plan},
    randomness::{pick, stream},
};

/// The real database that it resembles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flavor {
    Postgres,
    MariaDb,
}

/// Another cluster that uses the same databases.
const OTHER_CLUSTER: ClusterId = ClusterId([0xee; 16]);
/// How often a new branch gets a twin: a branch of the other cluster with the same id.
const TWIN_RATE: f64 = 0.05;
/// How often a branch reaches the cluster without evidence, in a database that records commits by name.
const NO_EVIDENCE_RATE: f64 = 0.2;
/// How often a request of the agent fails.
const FAILURE_RATE: f64 = 0.02;
/// How often a request is delayed.
const DELAY_RATE: f64 = 0.03;

/// Clones are the same database.
#[derive(Clone)]
pub struct SimDatabase(Arc<Inner>);

struct Inner {
    host: Host,
    history: History,
    flavor: Flavor,
    /// The maximum number of prepared branches.
    max_prepared: usize,
    max_delay: Duration,
    /// Whether the plan has no faults: then nothing is delayed or fails.
    fault_free: bool,
    /// Set when the faults of the plan are over.
    faults_over: AtomicBool,
    data: Participant,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    random: StdRng,
    up: bool,
    connections: BTreeSet<u64>,
    last_connection: u64,
    last_number: u64,
    prepared: BTreeMap<BranchName, Row>,
    /// The outcomes of ended branches, by transaction number.
    ended: BTreeMap<u64, XaOutcome>,
    /// Rows that were written with committed branches.
    written: BTreeSet<BranchName>,
    /// Branches of the other cluster.
    foreign: BTreeSet<BranchName>,
}

/// A prepared branch.
#[derive(Clone, Debug)]
struct Row {
    connection: u64,
    number: u64,
    payload: Bytes,
}

impl SimDatabase {
    #[must_use]
    pub fn open(plan: &Plan, participant: usize, history: History) -> Self {
        let (host, mut random) = (Host::Participant(participant), stream(plan.seed, &format!("vault {participant}")));
        let flavor = *pick(&mut random, &[Flavor::Postgres, Flavor::MariaDb]);
        let full = flavor == Flavor::Postgres && random.random_bool(0.2);
        let state = State {
            random,
            up: false,
            connections: BTreeSet::new(),
            last_connection: 0,
            last_number: 0,
            prepared: BTreeMap::new(),
            ended: BTreeMap::new(),
            written: BTreeSet::new(),
            foreign: BTreeSet::new(),
        };
        let database = Self(Arc::new(Inner {
            host,
            history: history.clone(),
            flavor,
            max_prepared: if full { 3 } else { usize::MAX },
            max_delay: plan.longest_database_delay(),
            fault_free: plan.is_fault_free(),
            faults_over: AtomicBool::new(false),
            data: Participant::open(host, history),
            state: Mutex::new(state),
        }));
        let xid = Xid::new(LogTime::from_millis(0), 0, 0);
        database.state().add_foreign(BranchId { xid, number: 1 });
        database
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }

    #[must_use]
    pub fn tables(&self) -> Tables {
        self.0.data.tables()
    }

    /// The number of our prepared branches.
    #[must_use]
    pub fn prepared_branches(&self) -> usize {
        let state = self.state();
        state.prepared.len() - state.foreign.len()
    }

    /// Branches of the other cluster that somebody has ended.
    #[must_use]
    pub fn touched(&self) -> Vec<String> {
        let state = self.state();
        let gone = state.foreign.iter().filter(|name| !state.prepared.contains_key(name));
        gone.map(|name| format!("{name} at {}", self.0.host)).collect()
    }

    /// From now on nothing is delayed or fails.
    pub fn end_faults(&self) {
        self.0.faults_over.store(true, Ordering::Relaxed);
    }

    /// The database server has started.
    pub fn start(&self) {
        self.state().up = true;
    }

    /// The database server dies. All connections are lost, prepared branches remain.
    pub fn crash(&self) {
        let state = &mut *self.state();
        state.up = false;
        state.connections.clear();
    }

    #[must_use]
    pub fn is_up(&self) -> bool {
        self.state().up
    }

    fn is_reliable(&self) -> bool {
        self.0.fault_free || self.0.faults_over.load(Ordering::Relaxed)
    }

    /// Draws how long a message to or from the database takes.
    fn draw_delay(&self) -> Duration {
        let slow = !self.is_reliable();
        let random = &mut self.state().random;
        if slow && random.random_bool(DELAY_RATE) {
            return random.random_range(Duration::from_millis(1)..=self.0.max_delay);
        }
        Duration::from_micros(random.random_range(50..=2_000))
    }

    /// Carries a request of the agent, or its reply.
    async fn travel(&self) -> Result<(), NotAnswered> {
        sleep(self.draw_delay()).await;
        if !self.is_reliable() && self.state().random.random_bool(FAILURE_RATE) {
            return Err(NotAnswered::unavailable("the connection broke"));
        }
        Ok(())
    }

    fn prepare(&self, connection: u64, name: BranchName, payload: &Bytes) -> Result<(Voted, Bytes), NotAnswered> {
        let refused = |text: &str, code: &str| Ok((Voted::refused(Reason::refused(text, code, true)), Bytes::new()));
        if !self.state().connections.contains(&connection) {
            return Err(NotAnswered::unavailable("the connection is closed"));
        }
        if self.prepared_branches() >= self.0.max_prepared {
            return refused("maximum number of prepared transactions reached", "53200");
        }
        match self.0.data.clone().reserve(name.branch, payload) {
            Reservation::Refused(reason) => Ok((Voted::refused(reason), Bytes::new())),
            Reservation::ReadOnly => Ok((Voted::READ_ONLY, Bytes::new())),
            Reservation::Unavailable(why) => Err(NotAnswered::unavailable(why)),
            Reservation::NoRecord => unreachable!("only a journal has it"),
            Reservation::Reserved | Reservation::Done(_) => {
                let state = &mut *self.state();
                state.last_number += 1;
                let row = Row { connection, number: state.last_number, payload: payload.clone() };
                let is_omitted = self.0.flavor == Flavor::MariaDb && state.random.random_bool(NO_EVIDENCE_RATE);
                let evidence = if is_omitted { Bytes::new() } else { self.evidence(&row) };
                state.prepared.insert(name, row);
                if state.random.random_bool(TWIN_RATE) {
                    state.add_foreign(name.branch);
                }
                Ok((Voted::PREPARED, evidence))
            }
        }
    }

    /// The evidence that the client sends with its vote.
    fn evidence(&self, row: &Row) -> Bytes {
        match self.0.flavor {
            Flavor::Postgres => row.number.to_string().into(),
            Flavor::MariaDb => row.connection.to_string().into(),
        }
    }

    /// Ends a prepared branch. `own` is the connection of the client that requests it, or `None` for the agent.
    fn end(&self, name: BranchName, outcome: Outcome, own: Option<u64>, evidence: &[u8]) -> Finished {
        let row = {
            let state = &mut *self.state();
            let Some(row) = state.prepared.get(&name) else { return Finished::NotPrepared };
            let holder = row.connection;
            let is_locked =
                self.0.flavor == Flavor::MariaDb && state.connections.contains(&holder) && own != Some(holder);
            if is_locked {
                self.0.history.record(self.0.host, EventKind::SessionConnected { branch: name.branch });
                if number(evidence) == Some(holder) {
                    state.connections.remove(&holder);
                }
                return Finished::HeldBySession;
            }
            let row = state.prepared.remove(&name).expect("it was found");
            let xa_outcome = if outcome == Outcome::Committed { XaOutcome::Committed } else { XaOutcome::Aborted };
            state.ended.insert(row.number, xa_outcome);
            if outcome == Outcome::Committed {
                state.written.insert(name);
            }
            row
        };
        match outcome {
            Outcome::Committed => self.0.data.clone().confirm(name.branch, &row.payload),
            Outcome::Aborted => self.0.data.clone().cancel(name.branch, &row.payload),
        }
        Finished::Done
    }
}

impl State {
    fn add_foreign(&mut self, branch: BranchId) {
        let name = BranchName { cluster: OTHER_CLUSTER, branch };
        self.last_number += 1;
        self.prepared.insert(name, Row { connection: 0, number: self.last_number, payload: Bytes::new() });
        self.foreign.insert(name);
    }
}

fn number(evidence: &[u8]) -> Option<u64> {
    std::str::from_utf8(evidence).ok()?.parse().ok()
}

#[tonic::async_trait]
impl XaDatabase for SimDatabase {
    async fn probe(&self) -> Result<Identity, NotAnswered> {
        self.travel().await?;
        Ok(Identity { system: self.0.host.to_string(), timeline: "1".to_owned() })
    }

    async fn check(&self) -> Result<Vec<CheckResult>, NotAnswered> {
        Ok(Vec::new())
    }

    async fn list_prepared(&self, cluster: ClusterId, limit: usize) -> Result<Vec<PreparedBranch>, NotAnswered> {
        self.travel().await?;
        let state = self.state();
        let ours = state.prepared.iter().filter(|(name, _)| name.cluster == cluster).take(limit);
        let evidence = |row| match self.0.flavor {
            Flavor::Postgres => self.evidence(row),
            // The real list does not contain the sessions. It shows that the branches have rows, which are found by name.
            Flavor::MariaDb => Bytes::from_static(b"listed"),
        };
        Ok(ours.map(|(name, row)| PreparedBranch { branch: name.branch, evidence: evidence(row) }).collect())
    }

    async fn is_prepared(&self, name: BranchName) -> Result<bool, NotAnswered> {
        self.travel().await?;
        Ok(self.state().prepared.contains_key(&name))
    }

    async fn finish(&self, name: BranchName, outcome: Outcome, evidence: &[u8]) -> Result<Finished, NotAnswered> {
        self.travel().await?;
        let finished = self.end(name, outcome, None, evidence);
        // The reply may get lost after the branch has ended.
        self.travel().await?;
        Ok(finished)
    }

    async fn xa_outcome(&self, name: BranchName, evidence: &[u8]) -> Result<XaOutcome, NotAnswered> {
        self.travel().await?;
        let state = self.state();
        let is_prepared = state.prepared.contains_key(&name);
        Ok(match self.0.flavor {
            _ if is_prepared => XaOutcome::Open,
            Flavor::Postgres => {
                let ended = number(evidence).and_then(|number| state.ended.get(&number));
                ended.copied().unwrap_or(XaOutcome::Unknown)
            }
            Flavor::MariaDb if state.written.contains(&name) => XaOutcome::Committed,
            Flavor::MariaDb => XaOutcome::Aborted,
        })
    }
}

impl fmt::Debug for SimDatabase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SimDatabase").field(&self.0.host).field(&self.0.flavor).finish()
    }
}
