//! `kill -9` of the leader at each step of a commit. Each time the transaction commits, once at each participant.

use std::time::Duration;

use crate::support::{Cluster, PendingCommit, RESOURCES};
use verdict_client::State;

struct Test {
    cluster: Cluster,
    leader: u64,
}

impl Test {
    async fn start() -> Self {
        let cluster = Cluster::start().await;
        let leader = cluster.leader().await;
        Self { cluster, leader }
    }

    fn hold_prepares(&self) {
        RESOURCES.iter().for_each(|resource| self.cluster.control(resource).prepare.close());
    }

    fn hold_commits(&self) {
        RESOURCES.iter().for_each(|resource| self.cluster.control(resource).commit.close());
    }

    fn commit(&self) -> PendingCommit {
        PendingCommit::start(&self.cluster.client(), &RESOURCES)
    }

    async fn kill_leader_and_check(mut self, commit: PendingCommit) {
        self.cluster.kill(self.leader);
        self.check(commit).await;
    }

    /// After the leader's death, the transaction commits and each node has the same decision.
    async fn check(mut self, commit: PendingCommit) {
        for resource in RESOURCES {
            self.cluster.control(resource).prepare.open();
            self.cluster.control(resource).commit.open();
        }
        let (xid, branches) = (commit.xid, commit.branches.clone());
        let decision = commit.commits_once(&self.cluster).await;
        self.cluster.start_node(self.leader);
        for node in self.cluster.nodes.keys() {
            let verdict = self.cluster.client_of(*node).with_deadline(Duration::from_secs(20));
            assert_eq!(verdict.get(xid).await.unwrap().decision.unwrap().log_index, decision.log_index, "node {node}");
        }
        self.cluster.check_confirmed_once(&branches);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_commits_if_the_leader_dies_before_its_branches_are_logged() {
    let mut test = Test::start().await;
    test.hold_prepares();
    // Without a majority the leader cannot log the branches. It sends the prepares at the same time.
    let followers = test.cluster.all_but(test.leader);
    for node in &followers {
        test.cluster.kill(*node);
    }
    let commit = test.commit();
    test.cluster.control("tickets").prepare.wait_for_calls(1).await;
    test.cluster.kill(test.leader);
    for node in followers {
        test.cluster.start_node(node);
    }
    test.check(commit).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_commits_if_the_leader_dies_before_the_first_vote() {
    let test = Test::start().await;
    test.hold_prepares();
    let commit = test.commit();
    test.cluster.wait_for_state(commit.xid, State::Voting).await;
    test.kill_leader_and_check(commit).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_commits_if_the_leader_dies_between_the_votes() {
    let test = Test::start().await;
    test.cluster.control("tickets").prepare.close();
    let commit = test.commit();
    for resource in ["seats", "wallet"] {
        test.cluster.wait_for("reserved", |cluster| !cluster.effects(resource).reserved.is_empty()).await;
    }
    test.cluster.wait_for_state(commit.xid, State::Voting).await;
    test.kill_leader_and_check(commit).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_commits_if_the_leader_dies_after_the_decision_and_before_the_reply() {
    let mut test = Test::start().await;
    test.hold_prepares();
    test.hold_commits();
    // The client reaches the leader through one follower, which is paused before the votes arrive.
    let follower = test.cluster.all_but(test.leader)[0];
    let commit = PendingCommit::start(&test.cluster.client_of(follower), &RESOURCES);
    test.cluster.wait_for_state(commit.xid, State::Voting).await;
    test.cluster.pause(follower);
    RESOURCES.iter().for_each(|resource| test.cluster.control(resource).prepare.open());
    test.cluster.control("seats").commit.wait_for_calls(1).await;
    assert!(!commit.reply.is_finished());
    test.cluster.kill(test.leader);
    test.cluster.resume(follower);
    test.check(commit).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_commits_if_the_leader_dies_after_the_reply_and_before_it_settles_a_branch() {
    let test = Test::start().await;
    test.hold_commits();
    let commit = test.commit();
    test.cluster.wait_for("the client has the reply", |_| commit.reply.is_finished()).await;
    assert!(RESOURCES.iter().all(|resource| test.cluster.effects(resource).confirmed.is_empty()));
    test.kill_leader_and_check(commit).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_commits_if_the_leader_dies_with_some_branches_settled() {
    let test = Test::start().await;
    test.cluster.control("wallet").commit.close();
    test.cluster.control("tickets").commit.close();
    let commit = test.commit();
    test.cluster.wait_for("seats are confirmed", |cluster| !cluster.effects("seats").confirmed.is_empty()).await;
    test.kill_leader_and_check(commit).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_transactions_that_were_voting_commit_after_the_leader_died() {
    const IN_FLIGHT: usize = 30;
    let mut test = Test::start().await;
    test.cluster.control("tickets").prepare.close();
    let verdict = test.cluster.client();
    let start = |_| PendingCommit::start_with_vote_timeout(&verdict, &RESOURCES, Duration::from_secs(60));
    let commits: Vec<PendingCommit> = (0..IN_FLIGHT).map(start).collect();
    for commit in &commits {
        test.cluster.wait_for_state(commit.xid, State::Voting).await;
    }
    test.cluster.kill(test.leader);
    test.cluster.control("tickets").prepare.open();
    for commit in commits {
        _ = commit.commits_once(&test.cluster).await;
    }
    assert!(RESOURCES.iter().all(|resource| test.cluster.effects(resource).cancelled.is_empty()));
}
