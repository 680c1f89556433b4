//! Participants that open a stream to the leader, over changes of the leader and of their own processes.

use std::time::{Duration, Instant};

use crate::support::{Cluster, PendingCommit, RESOURCES, name};
use verdict_client::{Outcome, State, TransactionStatus};
use verdict_participant::StreamStatus;

fn start_commit(cluster: &Cluster, resources: &[&'static str]) -> PendingCommit {
    PendingCommit::start(&cluster.client(), resources)
}

async fn commit_once(cluster: &Cluster) {
    _ = start_commit(cluster, &RESOURCES).commits_once(cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn participants_vote_and_settle_through_streams() {
    let cluster = Cluster::start_attached().await;
    commit_once(&cluster).await;

    let verdict = cluster.client();
    let mut booking = verdict.transaction();
    let seats = booking.add(name("seats"), "work".into()).unwrap();
    booking.add(name("wallet"), "no".into()).unwrap();
    booking.add(name("tickets"), "read".into()).unwrap();
    let decision = booking.commit().await.unwrap();
    assert_eq!(decision.outcome, Outcome::Aborted);
    assert_eq!(decision.reason.unwrap().text, "refused by the test");
    cluster.wait_until_cancelled("seats", seats).await;

    let mut booking = verdict.transaction();
    let seats = booking.add(name("seats"), "work".into()).unwrap();
    let wallet = booking.add(name("wallet"), "work".into()).unwrap();
    booking.set_last_resource(wallet.number);
    assert_eq!(booking.commit().await.unwrap().outcome, Outcome::Committed);
    cluster.wait_until_confirmed(&[("seats", seats)]).await;
    assert_eq!(cluster.effects("wallet").confirmed[&wallet], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_transaction_may_have_participants_with_streams_and_with_endpoints() {
    let cluster = Cluster::start_by_stream(&["wallet"], &[]).await;
    commit_once(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_leader_asks_for_a_missing_vote_through_a_new_stream() {
    let mut cluster = Cluster::start_attached().await;
    let leader = cluster.leader().await;
    cluster.control("tickets").prepare.close();
    let pending = start_commit(&cluster, &RESOURCES);
    for resource in ["seats", "wallet"] {
        cluster.wait_for("reserved", |cluster| !cluster.effects(resource).reserved.is_empty()).await;
    }
    cluster.control("tickets").prepare.wait_for_calls(1).await;
    cluster.wait_for_state(pending.xid, State::Voting).await;
    cluster.kill(leader);
    // The participant has not yet replied to the first leader.
    cluster.wait_until_unanswered(pending.xid).await;
    assert_eq!(cluster.control("tickets").prepare.calls(), 1, "the request of the next leader joins it");
    cluster.control("tickets").prepare.open();
    _ = pending.commits_once(&cluster).await;
    cluster.wait_until_attached(cluster.leader().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_leader_sends_the_outcome_again_through_new_streams() {
    let mut cluster = Cluster::start_attached().await;
    let leader = cluster.leader().await;
    RESOURCES.iter().for_each(|resource| cluster.control(resource).commit.close());
    let pending = start_commit(&cluster, &RESOURCES);
    for resource in RESOURCES {
        cluster.control(resource).commit.wait_for_calls(1).await;
    }
    cluster.kill(leader);
    cluster.wait_until_unanswered(pending.xid).await;
    for resource in RESOURCES {
        cluster.control(resource).commit.open();
    }
    _ = pending.commits_once(&cluster).await;
}

/// Retries while no other node has replied to the leader recently.
async fn transfer_leader(cluster: &Cluster) -> u64 {
    let by = Instant::now() + Duration::from_secs(20);
    loop {
        match cluster.client().transfer_leader(None).await {
            Ok(leader) => return leader,
            Err(error) => assert!(Instant::now() < by && error.to_string().contains("replied recently"), "{error}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn participants_follow_when_the_leadership_is_transferred_or_the_leader_is_stopped() {
    let mut cluster = Cluster::start_attached().await;
    for _ in 0..2 {
        let before = cluster.leader().await;
        let leader = transfer_leader(&cluster).await;
        assert_ne!(leader, before);
        cluster.wait_until_attached(leader).await;
        commit_once(&cluster).await;
    }
    let leader = cluster.leader().await;
    assert!(cluster.stop(leader).await.success());
    commit_once(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_lost_its_majority_ends_its_streams() {
    let mut cluster = Cluster::start_attached().await;
    let followers = cluster.all_but(cluster.leader().await);
    followers.iter().for_each(|node| cluster.kill(*node));
    let detached = |cluster: &Cluster| {
        cluster.attached.values().all(|one| matches!(one.stream_status(), Some(StreamStatus::Detached { .. })))
    };
    cluster.wait_for("all participants are detached", detached).await;
    for node in followers {
        cluster.start_node(node);
    }
    commit_once(&cluster).await;
}

/// Whether a branch waits because no process of its participant has a stream.
fn waits_for_stream(status: &TransactionStatus, resource: &str) -> bool {
    let error = format!("no participant is attached for {resource}");
    status.branches.iter().any(|branch| branch.resource == name(resource) && branch.last_error.contains(&error))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_waits_for_a_participant_that_opens_its_stream_later() {
    let cluster = Cluster::start_by_stream(&["seats", "tickets"], &["wallet"]).await;
    let pending = start_commit(&cluster, &RESOURCES);
    cluster.wait_for_status(pending.xid, "no stream", |status| waits_for_stream(status, "wallet")).await;
    let (wallet, _) = cluster.start_replica("wallet");
    _ = pending.commits_once(&cluster).await;
    wallet.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_processes_of_a_participant_share_the_calls_and_one_takes_over_when_the_other_dies() {
    let mut cluster = Cluster::start_by_stream(&["seats"], &["wallet", "tickets"]).await;
    let (replica, replica_control) = cluster.start_replica("seats");
    let attached = Some(StreamStatus::Attached { node: cluster.leader().await });
    let both = |cluster: &Cluster| {
        cluster.attached["seats"].stream_status() == attached && replica.stream_status() == attached
    };
    cluster.wait_for("both are attached", both).await;

    // Both get calls although neither replies.
    cluster.control("seats").prepare.close();
    replica_control.prepare.close();
    let pending: Vec<PendingCommit> = (0..40).map(|_| start_commit(&cluster, &["seats"])).collect();
    cluster.control("seats").prepare.wait_for_calls(5).await;
    replica_control.prepare.wait_for_calls(5).await;

    replica_control.prepare.open();
    drop(cluster.attached.remove("seats"));
    for commit in pending {
        _ = commit.commits_once(&cluster).await;
    }
    cluster.control("seats").prepare.open();
    replica.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_participant_that_stops_sends_its_last_vote_and_gets_no_further_calls() {
    let mut cluster = Cluster::start_by_stream(&["seats"], &["wallet", "tickets"]).await;
    cluster.control("seats").prepare.close();
    let last = start_commit(&cluster, &["seats"]);
    cluster.control("seats").prepare.wait_for_calls(1).await;
    let stopping = tokio::spawn(cluster.attached.remove("seats").unwrap().stop());
    let next = start_commit(&cluster, &["seats"]);
    cluster.wait_for_status(next.xid, "no stream", |status| waits_for_stream(status, "seats")).await;
    assert!(!stopping.is_finished(), "stopped before its last vote");
    cluster.control("seats").prepare.open();
    stopping.await.unwrap();
    let branches = last.branches.clone();
    assert_eq!(last.outcome().await, Outcome::Committed);
    assert_eq!(cluster.effects("seats").confirmed.len(), 0, "no process was left for the outcome");

    let (replica, _) = cluster.start_replica("seats");
    _ = next.commits_once(&cluster).await;
    cluster.wait_until_confirmed(&branches).await;
    replica.stop().await;
}
