//! Clients that prepare and settle branches themselves, and the credentials that entitle them to.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use crate::support::{Cluster, Effects, STEADY_LEADER, name};
use verdict_client::{
    BranchId, CallError, Enlisted, Instruction, LocalBranch, LogTime, Outcome, RefusalCode, ResourceName, Settlement,
    State,
};
use verdict_participant::{
    NotAnswered, Prepare, ResourceManager, Settle, Settled, Stamp, Voted, memory::MemoryManager,
};

/// A branch that the client settles itself, at a participant of the cluster.
#[derive(Debug)]
struct OwnBranch {
    manager: MemoryManager<Effects>,
    resource: ResourceName,
    stamp: Stamp,
    payload: &'static str,
    outcomes: Mutex<Vec<Outcome>>,
}

impl OwnBranch {
    async fn open(cluster: &Cluster, resource: &str, payload: &'static str) -> Arc<Self> {
        let manager = cluster.participants[resource].open();
        let status = cluster.client_of(cluster.leader().await).cluster_status().await.unwrap();
        let (cluster, incarnation, term) = (status.cluster.unwrap(), status.incarnation, status.term);
        let stamp = Stamp { cluster, incarnation, term, horizon: LogTime::default() };
        Arc::new(Self { manager, resource: name(resource), stamp, payload, outcomes: Mutex::default() })
    }

    fn outcomes(&self) -> Vec<Outcome> {
        self.outcomes.lock().unwrap().clone()
    }
}

#[tonic::async_trait]
impl LocalBranch for OwnBranch {
    async fn prepare(&self, branch: BranchId) -> Result<Voted, NotAnswered> {
        let (stamp, resource, payload) = (self.stamp, self.resource.clone(), self.payload.into());
        let vote_timeout = Duration::ZERO;
        self.manager
            .prepare(Prepare { stamp, branch, resource, payload, vote_timeout, credential: None, step: None })
            .await
    }

    async fn settle(&self, branch: BranchId, outcome: Outcome) -> Result<Settled, NotAnswered> {
        self.outcomes.lock().unwrap().push(outcome);
        let (stamp, resource, payload) = (self.stamp, self.resource.clone(), self.payload.into());
        let request = Settle { stamp, branch, resource, payload };
        match outcome {
            Outcome::Committed => self.manager.commit(request).await,
            Outcome::Aborted => self.manager.rollback(request).await,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_that_includes_the_votes_takes_one_append_and_the_client_settles_the_branches() {
    let cluster = Cluster::start_with_config(&format!("{STEADY_LEADER}[timeouts]\nsettle_grace = '1m'\n")).await;
    let verdict = cluster.client();
    let before = cluster.last_index().await;
    let seats = OwnBranch::open(&cluster, "seats", "work").await;
    let wallet = OwnBranch::open(&cluster, "wallet", "work").await;
    let mut booking = verdict.transaction();
    let first = booking.add(name("seats"), "work".into()).unwrap();
    let second = booking.add(name("wallet"), "work".into()).unwrap();
    booking.drive_locally(first.number, Arc::clone(&seats) as _).unwrap();
    booking.drive_locally(second.number, Arc::clone(&wallet) as _).unwrap();
    let decision = booking.commit().await.unwrap();
    assert_eq!(decision.outcome, Outcome::Committed);
    assert_eq!(decision.log_index, before + 1, "one append");
    assert_eq!(cluster.effects("seats").confirmed[&first], 1, "settled when commit returns");
    assert_eq!(cluster.effects("wallet").confirmed[&second], 1);
    // Only the client's report can end it: the wait is shorter than `settle_grace`.
    cluster.wait_for_state(booking.xid(), State::Ended).await;
    assert_eq!([seats.outcomes(), wallet.outcomes()], [[Outcome::Committed], [Outcome::Committed]]);

    // One branch refuses, so the client rolls back the other.
    let seats = OwnBranch::open(&cluster, "seats", "work").await;
    let wallet = OwnBranch::open(&cluster, "wallet", "no").await;
    let mut booking = verdict.transaction();
    let first = booking.enlist(name("seats"), "work".into()).await.unwrap().branch;
    let second = booking.add(name("wallet"), "no".into()).unwrap();
    booking.drive_locally(first.number, seats as _).unwrap();
    booking.drive_locally(second.number, wallet as _).unwrap();
    let decision = booking.commit().await.unwrap();
    assert_eq!((decision.outcome, decision.reason.unwrap().source_code.as_str()), (Outcome::Aborted, "E42"));
    assert_eq!(cluster.effects("seats").cancelled[&first], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_settles_the_branches_of_a_client_that_died_after_the_decision() {
    let mut cluster = Cluster::start().await;
    let seats = OwnBranch::open(&cluster, "seats", "work").await;
    let mut booking = cluster.client().transaction();
    let branch = booking.add(name("seats"), "work".into()).unwrap();
    let voted = seats.prepare(branch).await.unwrap();
    booking.set_vote(branch.number, voted).unwrap();
    assert_eq!(booking.commit().await.unwrap().outcome, Outcome::Committed);
    // The client does not settle the branch, and the leader dies as well.
    let leader = cluster.leader().await;
    cluster.kill(leader);
    cluster.wait_until_confirmed(&[("seats", branch)]).await;
    cluster.leader().await;
    cluster.wait_for_state(booking.xid(), State::Ended).await;
    assert_eq!(cluster.effects("seats").confirmed[&branch], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_accepts_votes_and_reports_only_with_the_credential_of_the_branch() {
    let cluster = Cluster::start().await;
    let verdict = cluster.client();
    let mut booking = verdict.transaction();
    let seats = booking.enlist(name("seats"), "work".into()).await.unwrap();
    let wallet = booking.enlist(name("wallet"), "work".into()).await.unwrap();
    let is_forbidden = |error: CallError| assert_eq!(error.code(), Some(RefusalCode::Forbidden), "{error}");
    for node in cluster.nodes.keys() {
        let verdict = cluster.client_of(*node);
        let forged = Enlisted { branch: wallet.branch, ..seats };
        is_forbidden(verdict.vote(forged, Voted::PREPARED).await.unwrap_err());
        let done = vec![(seats, Settlement::Done), (forged, Settlement::Done)];
        is_forbidden(verdict.report_settled(booking.xid(), done).await.unwrap_err());
        let undecided = verdict.report_settled(booking.xid(), vec![(seats, Settlement::Done)]).await.unwrap_err();
        assert_eq!(undecided.code(), Some(RefusalCode::Undecided));
    }
    // Another client knows the xid, and has enlisted nothing.
    let mut intruder = verdict.resume(booking.xid());
    for (number, resource) in [(1, "seats"), (2, "wallet")] {
        let (payload, vote) = ("work".into(), Some(Voted::PREPARED));
        intruder.add_branch(verdict_client::Branch { number, resource: name(resource), payload, vote }).unwrap();
    }
    is_forbidden(intruder.commit().await.unwrap_err());
    assert_eq!(verdict.get(booking.xid()).await.unwrap().state, State::Active);

    // With their credentials, votes are accepted by any node: before the commit and after it.
    let mut clients = cluster.nodes.keys().map(|node| cluster.client_of(*node)).cycle();
    for (enlisted, resource) in [(seats, "seats"), (wallet, "wallet")] {
        let voted = OwnBranch::open(&cluster, resource, "work").await.prepare(enlisted.branch).await.unwrap();
        let instruction = clients.next().unwrap().vote(enlisted, voted).await.unwrap();
        assert!(matches!(instruction, Instruction::Wait { .. }), "there was no commit yet: {instruction:?}");
    }
    assert_eq!(booking.commit().await.unwrap().outcome, Outcome::Committed);
    let instruction = clients.next().unwrap().vote(seats, Voted::PREPARED).await.unwrap();
    assert!(matches!(instruction, Instruction::Commit(_)), "{instruction:?}");
    cluster.wait_until_confirmed(&[("seats", seats.branch)]).await;
}
