//! The leader's task that ends deadlocks across databases, transactions that stay open, and the sessions of aborted ones.
//!
//! ```text
//!   read all databases ──▶ a cycle whose waits the last round had too? ──▶ log the abort of its youngest transaction
//!                     ├──▶ a transaction without a timeout of its own that stays open? ──▶ log its abort
//!                     └──▶ a session of an ABORTED transaction? ──▶ cancel its statement; if it stays, disconnect it
//! ```
//!
//! Databases are read at different moments, so one round can show a cycle that has never existed. The abort comes before
//! the cancel, because MariaDB undoes only the statement, and the application might commit the rest. A new leader finds
//! all that it needs in the databases and in the ledger.

mod graph;
mod results;
mod untimed;
mod watched;

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use verdict_participant::xa::sessions::{NamedTimeout, Reading};
use verdict_protocol::{ClusterId, Ledger, Outcome, Reason, Request, ResourceName, State, Xid, work_timeout_reason};

pub(crate) use self::{graph::waits, results::LockWaits};
use self::{
    graph::{Deadlock, Edge, Party},
    untimed::Untimed,
    watched::Watched,
};
use super::{Agents, SweepResults};
use crate::group::Group;

const SOURCE_CODE: &str = "DEADLOCK";
const PAUSE: Duration = Duration::from_millis(250);
/// The least time between the reading that shows a cycle and the one that confirms it. It must stay above 20 ms,
/// `YOUNGEST_VICTIM_NANOS` in the Java SDK: that SDK does not ask whether a younger transaction has lost a deadlock.
const QUICK_PAUSE: Duration = Duration::from_millis(25);
const IDLE_PAUSE: Duration = Duration::from_secs(1);
const HOT_FOR: Duration = Duration::from_secs(2);

struct Search {
    group: Arc<Group>,
    results: Arc<SweepResults>,
    databases: Vec<Watched>,
    read_all_at: Instant,
    /// Of the last round.
    edges: BTreeSet<Edge>,
    /// The transactions that lose if this round shows the same waits.
    suspects: BTreeSet<Xid>,
    untimed: Untimed,
}

/// The named transactions of one round, by what the ledger knows of them.
#[derive(Default)]
struct Named {
    undecided: BTreeSet<Xid>,
    /// Aborted, or past the timeout in their name.
    ended: BTreeSet<Xid>,
    /// Neither the ledger nor a name has a timeout for them.
    untimed: BTreeSet<Xid>,
    /// Aborted in an earlier round.
    victims: BTreeSet<Xid>,
}

/// What one round has read.
struct Round {
    named: Named,
    edges: BTreeSet<Edge>,
    /// The edges that the last round had too, without those of a reading that may be stale.
    lasting: BTreeSet<Edge>,
    reading_time: Duration,
}

/// Never returns.
pub(super) async fn run(agents: Agents, group: Arc<Group>, results: Arc<SweepResults>) {
    let databases = agents.0.into_values().map(Watched::new).collect();
    let mut search = Search {
        group,
        results,
        databases,
        read_all_at: Instant::now(),
        edges: BTreeSet::new(),
        suspects: BTreeSet::new(),
        untimed: Untimed::default(),
    };
    loop {
        let cluster = search.group.read(|ledger, coordinator| ledger.cluster().filter(|_| coordinator.leads()));
        let pause = if let Some(cluster) = cluster {
            search.round(cluster).await
        } else {
            search.results.locks.readings.lock().clear();
            search.untimed = Untimed::default();
            PAUSE
        };
        search.results.locks.end_round();
        sleep(pause).await;
    }
}

impl Search {
    /// Returns the pause until the next one.
    async fn round(&mut self, cluster: ClusterId) -> Duration {
        let Some(mut round) = self.read(cluster).await else { return PAUSE };
        self.report_waits(&round.edges);
        self.confirm(&mut round).await;
        self.abort_overdue(&mut round.named).await;
        self.end(cluster, &round.named).await;
        self.settle_late_blockers().await;
        self.schedule(round)
    }

    /// Reads the waits in the databases, and their transactions in the ledger. `None` if the ledger cannot be read.
    async fn read(&mut self, cluster: ClusterId) -> Option<Round> {
        let began = Instant::now();
        self.results.locks.judge(self.suspects.iter().copied());
        self.read_all(cluster).await;
        let reading_time = began.elapsed();
        let named = self.look_up().await?;

        let mut edges = BTreeSet::new();
        let mut lasting = BTreeSet::new();
        for Watched { database, reading, .. } in &self.databases {
            let found = graph::edges(&database.name, &reading.sessions);
            if !reading.may_be_stale {
                lasting.extend(found.intersection(&self.edges).cloned());
            }
            edges.extend(found);
        }
        Some(Round { named, edges, lasting, reading_time })
    }

    /// Aborts each suspect whose cycle has lasted. It counts as ended once its abort is recorded.
    async fn confirm(&mut self, round: &mut Round) {
        let Round { named, lasting, .. } = round;
        let may_lose = &named.undecided & &self.suspects;
        let confirmed = self.find(lasting, &named.ended, &may_lose);
        let aborts: Vec<_> = confirmed.iter().map(|deadlock| self.abort(deadlock)).collect();
        let are_aborted = join_all(aborts).await;
        for (deadlock, _) in confirmed.iter().zip(are_aborted).filter(|(_, is_aborted)| *is_aborted) {
            named.ended.insert(deadlock.victim);
            for watched in &mut self.databases {
                if deadlock.cycle.iter().any(|edge| edge.resource == watched.database.name) {
                    watched.hot_until = Instant::now() + HOT_FOR;
                }
            }
        }
    }

    /// Gives `timeouts.transaction` to the transactions that began without a call. The cluster sees only their sessions.
    async fn abort_overdue(&mut self, named: &mut Named) {
        let limit = Duration::from_millis(self.group.read(|ledger, _| ledger.settings().timeouts.transaction_ms));
        let overdue = self.untimed.find_overdue(&named.untimed, limit, Instant::now());
        self.results.locks.judge(overdue.iter().copied());
        let group = &self.group;
        let aborts = overdue.iter().map(|&xid| {
            let reason = group.read(|_, coordinator| work_timeout_reason(coordinator.lock_wait(xid)));
            group.request(Request::Rollback { xid, reason })
        });
        join_all(aborts.collect::<Vec<_>>()).await;
        group.read(|ledger, _| named.ended.extend(overdue.into_iter().filter(|xid| is_aborted(ledger, *xid))));
    }

    /// Cancels or disconnects the sessions of the ended transactions.
    async fn end(&mut self, cluster: ClusterId, named: &Named) {
        let locks = &self.results.locks;
        locks.judge(named.ended.iter().copied());
        let ends: Vec<_> = self.databases.iter_mut().map(|it| it.end_sessions(cluster, named, locks)).collect();
        join_all(ends).await;
    }

    async fn settle_late_blockers(&self) {
        let settles: Vec<_> =
            self.databases.iter().map(|it| it.database.settle_late_blockers(&self.group, &it.reading)).collect();
        join_all(settles).await;
    }

    /// Keeps the edges and the suspects for the next round, and returns the pause until then.
    fn schedule(&mut self, round: Round) -> Duration {
        let Round { named, edges, reading_time, .. } = round;
        let suspects: BTreeSet<_> =
            self.find(&edges, &named.ended, &named.undecided).iter().map(|it| it.victim).collect();
        let has_new_suspect = !suspects.is_subset(&self.suspects);
        let is_urgent = has_new_suspect || self.databases.iter().any(Watched::is_hot);
        self.edges = edges;
        self.suspects = suspects;
        // Long queues for one row make a reading costly.
        let pause = if is_urgent { reading_time.max(QUICK_PAUSE) } else { (reading_time * 4).clamp(PAUSE, IDLE_PAUSE) };
        self.databases.iter().map(|it| it.reading.pause).fold(pause, Duration::max)
    }

    /// All at the same moment, because several databases may share the views of one server.
    async fn read_all(&mut self, cluster: ClusterId) {
        let round = self.group.now().as_millis();
        let includes_idle = Instant::now() >= self.read_all_at;
        if includes_idle {
            self.read_all_at = Instant::now() + IDLE_PAUSE;
        }
        let mut reads = Vec::new();
        let working = self.results.working();
        let locks = &self.results.locks;
        for watched in &mut self.databases {
            if working.contains(&watched.database.name) {
                reads.push(watched.read(cluster, round, includes_idle, locks));
            } else {
                watched.reading = Reading::default();
                locks.readings.lock().remove(&watched.database.name);
            }
        }
        join_all(reads).await;
    }

    /// Also drops a name from a database that the transaction's tenant may not use.
    async fn look_up(&mut self) -> Option<Named> {
        let xids: BTreeSet<_> =
            self.databases.iter().flat_map(|it| &it.reading.sessions).filter_map(|it| it.xid).collect();
        let blocks =
            self.group.prefetch(|prefetch, ledger| xids.iter().for_each(|xid| prefetch.add(ledger, Some(*xid), None)));
        let _blocks = blocks.await.ok()?;
        let mut named = Named::default();
        let mut timed = BTreeSet::new();
        self.group.read(|ledger, _| {
            for Watched { database, reading, .. } in &mut self.databases {
                for session in &mut reading.sessions {
                    let may_use = |tenant| ledger.settings().may_use(Some(tenant), &database.name);
                    session.xid = session.xid.filter(|xid| ledger.tenant(*xid).is_none_or(may_use));
                    let Some(xid) = session.xid else { continue };
                    let status = ledger.status(xid);
                    let state = status.state;
                    named.victims.extend(status.reason.filter(|it| it.source_code == SOURCE_CODE).map(|_| xid));
                    let awaits_commit = matches!(state, State::Unknown | State::Active);
                    // A prepared branch without a session ends by holds and the grace period.
                    if session.timeout != NamedTimeout::Missing {
                        timed.insert(xid);
                    } else if state == State::Unknown && session.id != 0 {
                        named.untimed.insert(xid);
                    }
                    if is_aborted(ledger, xid) || session.timeout == NamedTimeout::Passed && awaits_commit {
                        named.ended.insert(xid);
                    } else if awaits_commit || state == State::Voting {
                        named.undecided.insert(xid);
                    }
                }
            }
        });
        named.untimed = &named.untimed - &timed;
        Some(named)
    }

    /// Merges only the waits in databases that one tenant may use.
    fn find<'a>(
        &self,
        edges: &'a BTreeSet<Edge>,
        ended: &BTreeSet<Xid>,
        may_lose: &BTreeSet<Xid>,
    ) -> Vec<Deadlock<'a>> {
        let resources: BTreeSet<_> = edges.iter().map(|edge| &edge.resource).collect();
        let groups: BTreeSet<BTreeSet<&ResourceName>> = self.group.read(|ledger, _| {
            let usable =
                |tenant| resources.iter().copied().filter(|it| ledger.settings().may_use(tenant, it)).collect();
            ledger.settings().tenants.keys().map(Some).chain([None]).map(usable).collect()
        });
        let mut ended = ended.clone();
        let mut deadlocks = Vec::new();
        for group in groups {
            let merged = edges.iter().filter(|edge| group.contains(&edge.resource));
            deadlocks.extend(graph::find(merged, &ended, |xid| may_lose.contains(&xid)));
            ended.extend(deadlocks.iter().map(|it| it.victim));
        }
        deadlocks
    }

    fn has_tenants(&self) -> bool {
        self.group.read(|ledger, _| !ledger.settings().tenants.is_empty())
    }

    /// Tells the coordinator what each transaction waits for, so that the reason of a timeout can name it.
    fn report_waits(&self, edges: &BTreeSet<Edge>) {
        let has_tenants = !edges.is_empty() && self.has_tenants();
        let describe = |edge: &Edge| {
            let Party::Named(xid) = edge.waiter else { return None };
            let holder = if has_tenants { "a lock".to_owned() } else { edge.holder.describe() };
            Some((xid, format!("it waited in {} for {holder}", edge.resource)))
        };
        self.group.record_lock_waits(edges.iter().filter_map(describe).collect());
    }

    /// Returns whether the abort is recorded. It is not if this node has been deposed.
    async fn abort(&self, deadlock: &Deadlock<'_>) -> bool {
        let xid = deadlock.victim;
        let text = deadlock.describe();
        let recorded = if self.has_tenants() { deadlock.describe_without_names() } else { text.clone() };
        let reason = Reason::refused(recorded, SOURCE_CODE, deadlock.is_retryable());
        drop(self.group.request(Request::Rollback { xid, reason }).await);
        let is_recorded = self.group.read(|ledger, _| is_aborted(ledger, xid));
        if is_recorded {
            self.results.locks.victims.fetch_add(1, Relaxed);
            tracing::info!(%xid, reason = text, "aborted a transaction to end a deadlock");
        }
        is_recorded
    }
}

fn is_aborted(ledger: &Ledger, xid: Xid) -> bool {
    ledger.outcome(xid).is_some_and(|recorded| recorded.value() == Outcome::Aborted)
}
