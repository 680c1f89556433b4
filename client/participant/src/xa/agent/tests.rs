//! Tests the agent with an in-memory database that behaves like real ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use verdict_types::{BranchId, ClusterId, Conclusion, LogTime, Outcome, Settlement, Vote, Xid};

use super::*;
use crate::{
    Stamp,
    xa::{CheckResult, PreparedBranch},
};

const OWN: ClusterId = ClusterId([0xab; 16]);
const OTHER: ClusterId = ClusterId([0xac; 16]);

#[derive(Debug)]
struct Database(Mutex<Tables>);

#[derive(Debug)]
struct Tables {
    prepared: BTreeMap<BranchName, Bytes>,
    /// How transactions ended, by evidence.
    ended: BTreeMap<Bytes, XaOutcome>,
    /// Commits that are also recorded by name.
    committed: BTreeSet<BranchName>,
    timeline: u32,
    /// The session that prepared the branch is connected, and only it can end the branch.
    is_locked_by_session: bool,
    /// So many calls fail first.
    failing: u32,
    finishes: u32,
}

impl Database {
    fn agent() -> (Arc<Self>, Agent<Self>) {
        let tables = Tables {
            prepared: BTreeMap::new(),
            ended: BTreeMap::new(),
            committed: BTreeSet::new(),
            timeline: 1,
            is_locked_by_session: false,
            failing: 0,
            finishes: 0,
        };
        let database = Arc::new(Self(Mutex::new(tables)));
        (Arc::clone(&database), Agent::new(database, Some(OWN)))
    }

    fn tables<T>(&self, change: impl FnOnce(&mut Tables) -> T) -> T {
        change(&mut self.0.lock())
    }

    fn call<T>(&self, call: impl FnOnce(&mut Tables) -> T) -> Result<T, NotAnswered> {
        self.tables(|tables| match tables.failing.checked_sub(1) {
            Some(left) => {
                tables.failing = left;
                Err(NotAnswered::unavailable("the connection broke"))
            }
            None => Ok(call(tables)),
        })
    }

    fn prepare(&self, cluster: ClusterId, number: u32) {
        let name = BranchName { cluster, branch: branch(number) };
        self.tables(|tables| tables.prepared.insert(name, evidence(number)));
    }

    /// Ends the branch without the agent.
    fn end(&self, number: u32, ended: XaOutcome) {
        let name = BranchName { cluster: OWN, branch: branch(number) };
        self.tables(|tables| {
            tables.prepared.remove(&name);
            tables.ended.insert(evidence(number), ended);
        });
    }

    fn has_prepared(&self, cluster: ClusterId, number: u32) -> bool {
        self.tables(|tables| tables.prepared.contains_key(&BranchName { cluster, branch: branch(number) }))
    }
}

#[tonic::async_trait]
impl XaDatabase for Database {
    async fn probe(&self) -> Result<Identity, NotAnswered> {
        self.call(|tables| Identity { system: "7".into(), timeline: tables.timeline.to_string() })
    }

    async fn check(&self) -> Result<Vec<CheckResult>, NotAnswered> {
        self.call(|_| Vec::new())
    }

    async fn list_prepared(&self, cluster: ClusterId, limit: usize) -> Result<Vec<PreparedBranch>, NotAnswered> {
        self.call(|tables| {
            let own = tables.prepared.iter().filter(|(name, _)| name.cluster == cluster);
            let held = |(name, evidence): (&BranchName, &Bytes)| PreparedBranch {
                branch: name.branch,
                evidence: evidence.clone(),
            };
            own.map(held).take(limit).collect()
        })
    }

    async fn is_prepared(&self, name: BranchName) -> Result<bool, NotAnswered> {
        self.call(|tables| tables.prepared.contains_key(&name))
    }

    async fn finish(&self, name: BranchName, outcome: Outcome, _: &[u8]) -> Result<Finished, NotAnswered> {
        self.call(|tables| {
            tables.finishes += 1;
            if tables.is_locked_by_session {
                return Finished::HeldBySession;
            }
            let Some(evidence) = tables.prepared.remove(&name) else { return Finished::NotPrepared };
            let ended = if outcome == Outcome::Committed { XaOutcome::Committed } else { XaOutcome::Aborted };
            tables.ended.insert(evidence, ended);
            Finished::Done
        })
    }

    async fn xa_outcome(&self, name: BranchName, evidence: &[u8]) -> Result<XaOutcome, NotAnswered> {
        self.call(|tables| match tables.ended.get(evidence) {
            Some(ended) => *ended,
            None if tables.committed.contains(&name) => XaOutcome::Committed,
            None => XaOutcome::Unknown,
        })
    }
}

fn branch(number: u32) -> BranchId {
    BranchId { xid: Xid::new(LogTime::from_millis(1_700_000_000_000), 7, 9), number }
}

fn evidence(number: u32) -> Bytes {
    format!("transaction {number}").into()
}

fn stamp() -> Stamp {
    Stamp { cluster: OWN, incarnation: 1, term: 1, horizon: LogTime::from_millis(5) }
}

fn settle(number: u32, payload: impl Into<Bytes>) -> Settle {
    let resource = "accounts".try_into().expect("a name");
    Settle { stamp: stamp(), branch: branch(number), resource, payload: payload.into() }
}

/// `None` if the coordinator has to retry.
async fn commit(agent: &Agent<Database>, number: u32, payload: impl Into<Bytes>) -> Option<Settlement> {
    agent.commit(settle(number, payload)).await.ok().map(|settled| settled.settlement)
}

async fn rollback(agent: &Agent<Database>, number: u32, payload: impl Into<Bytes>) -> Option<Settlement> {
    agent.rollback(settle(number, payload)).await.ok().map(|settled| settled.settlement)
}

#[tokio::test]
async fn late_and_repeated_outcomes_get_the_same_answer() {
    let (database, agent) = Database::agent();
    database.prepare(OWN, 1);
    database.prepare(OWN, 2);
    for _ in 0..2 {
        assert_eq!(commit(&agent, 1, evidence(1)).await, Some(Settlement::Done));
        assert_eq!(rollback(&agent, 2, evidence(2)).await, Some(Settlement::Done));
    }
    assert_eq!(rollback(&agent, 1, evidence(1)).await, Some(Settlement::HeuristicCommit));
    assert_eq!(commit(&agent, 2, evidence(2)).await, Some(Settlement::HeuristicRollback));
}

#[tokio::test]
async fn an_unknown_branch_is_done_on_rollback_and_never_on_commit() {
    let (_, agent) = Database::agent();
    assert_eq!(rollback(&agent, 1, "").await, Some(Settlement::Done));
    assert_eq!(commit(&agent, 1, "").await, Some(Settlement::HeuristicHazard));
    assert_eq!(commit(&agent, 1, "malformed evidence").await, Some(Settlement::HeuristicHazard));
}

#[tokio::test]
async fn a_branch_that_was_ended_by_hand_is_settled_by_its_evidence() {
    let (database, agent) = Database::agent();
    (1..=4).for_each(|number| database.prepare(OWN, number));
    assert_eq!(agent.recover(9).await.expect("a list").len(), 4);
    database.end(1, XaOutcome::Committed);
    database.end(2, XaOutcome::Aborted);
    database.end(3, XaOutcome::Open);
    database.end(4, XaOutcome::Committed);
    assert_eq!(commit(&agent, 1, "").await, Some(Settlement::Done));
    assert_eq!(commit(&agent, 2, "nonsense").await, Some(Settlement::HeuristicRollback));
    assert_eq!(commit(&agent, 3, "").await, None, "retried");
    assert_eq!(rollback(&agent, 3, "").await, None, "it may still be prepared");
    // No longer in the list: only the payload is evidence.
    assert_eq!(agent.recover(9).await.expect("a list"), []);
    assert_eq!(commit(&agent, 4, "").await, Some(Settlement::HeuristicHazard));
    assert_eq!(commit(&agent, 4, evidence(4)).await, Some(Settlement::Done));
}

/// Its session committed it, and the client died before it could report that to the next leader.
#[tokio::test]
async fn a_commit_that_is_recorded_by_name_needs_no_evidence() {
    let (database, agent) = Database::agent();
    database.tables(|tables| tables.committed.insert(BranchName { cluster: OWN, branch: branch(1) }));
    assert_eq!(commit(&agent, 1, "").await, Some(Settlement::Done));
    assert_eq!(commit(&agent, 2, "").await, Some(Settlement::HeuristicHazard));
}

#[tokio::test]
async fn a_branch_that_its_session_holds_is_unavailable_until_the_session_ends() {
    let (database, agent) = Database::agent();
    database.prepare(OWN, 1);
    database.tables(|tables| tables.is_locked_by_session = true);
    assert_eq!(commit(&agent, 1, evidence(1)).await, None);
    assert_eq!(rollback(&agent, 1, evidence(1)).await, None);
    database.tables(|tables| tables.is_locked_by_session = false);
    assert_eq!(commit(&agent, 1, evidence(1)).await, Some(Settlement::Done));
}

#[tokio::test]
async fn a_failed_scan_loses_nothing_and_shows_no_foreign_branches() {
    let (database, agent) = Database::agent();
    database.prepare(OWN, 1);
    database.prepare(OTHER, 2);
    assert_eq!(agent.recover(9).await.expect("a list"), [branch(1)]);
    for failing in 1..=2 {
        database.tables(|tables| tables.failing = failing);
        while agent.recover(9).await.is_err() {}
    }
    database.end(1, XaOutcome::Committed);
    assert_eq!(commit(&agent, 1, "").await, Some(Settlement::Done), "the previous list is still there");
    let others = Settle { stamp: Stamp { cluster: OTHER, ..stamp() }, ..settle(2, "") };
    assert!(matches!(agent.rollback(others).await, Err(NotAnswered::WrongCluster { .. })));
    assert!(database.has_prepared(OTHER, 2));
}

#[tokio::test]
async fn the_agent_votes_prepared_only_for_prepared_branches_and_never_commits_in_one_phase() {
    let (database, agent) = Database::agent();
    let request = |number| Prepare {
        stamp: stamp(),
        branch: branch(number),
        resource: "accounts".try_into().expect("a name"),
        payload: Bytes::new(),
        vote_timeout: std::time::Duration::ZERO,
        credential: None,
        step: None,
    };
    database.prepare(OWN, 1);
    assert_eq!(agent.prepare(request(1)).await.expect("a vote"), Voted::PREPARED);
    assert_eq!(agent.prepare(request(2)).await.expect("a vote").vote, Vote::Refused);
    for fence in [false, true] {
        let Settle { stamp, branch, resource, payload } = settle(1, "");
        let decided = agent.commit_one_phase(OnePhase { stamp, branch, resource, payload, fence, step: None }).await;
        assert!(matches!(decided, Ok(Conclusion::Fenced(Some(_)))));
    }
    assert!(!database.has_prepared(OWN, 1));
}

#[tokio::test]
async fn on_another_timeline_nothing_is_presumed_and_only_commits_are_proven() {
    let (database, agent) = Database::agent();
    database.prepare(OWN, 1);
    database.prepare(OWN, 2);
    agent.recover(9).await.expect("a list");
    assert!(agent.allows_presumed_abort());
    database.tables(|tables| tables.timeline = 2);
    agent.recover(9).await.expect("a list");
    assert!(!agent.allows_presumed_abort());
    // A recorded outcome still ends a branch, and evidence still proves a commit.
    assert_eq!(commit(&agent, 1, "").await, Some(Settlement::Done));
    assert_eq!(commit(&agent, 1, evidence(1)).await, Some(Settlement::Done));
    database.end(2, XaOutcome::Aborted);
    assert_eq!(commit(&agent, 2, evidence(2)).await, Some(Settlement::HeuristicHazard), "it may have been lost");
    database.tables(|tables| tables.timeline = 1);
    agent.recover(9).await.expect("a list");
    assert!(agent.allows_presumed_abort());

    let agent = Agent::new(Arc::clone(&database), Some(OWN)).with_expected_identity("7/2");
    agent.recover(9).await.expect("a list");
    assert!(!agent.allows_presumed_abort());
    database.tables(|tables| tables.timeline = 2);
    agent.recover(9).await.expect("a list");
    assert!(agent.allows_presumed_abort());
}

#[tokio::test]
async fn an_agent_without_a_cluster_lists_nothing() {
    let (database, _) = Database::agent();
    let agent = Agent::new(database, None);
    assert!(agent.recover(9).await.is_err());
    agent.bind_to_cluster(OWN).expect("the first");
    agent.bind_to_cluster(OWN).expect("the same");
    assert!(matches!(agent.bind_to_cluster(OTHER), Err(NotAnswered::WrongCluster { .. })));
    assert_eq!(agent.recover(9).await.expect("a list"), []);
}
