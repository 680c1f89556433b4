//! Commit and abort over three nodes.

use std::time::Duration;

use crate::support::{Cluster, PendingCommit, RESOURCES, name};
use verdict_client::{CallError, Outcome, ReasonCode, State};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_through_any_node_takes_effect_once_at_each_participant() {
    let cluster = Cluster::start().await;
    for node in cluster.nodes.keys() {
        let verdict = cluster.client_of(*node);
        _ = PendingCommit::start(&verdict, &RESOURCES).commits_once(&cluster).await;
        let leader = cluster.leader().await;
        assert_eq!(verdict.cluster_status().await.unwrap().leader, Some(leader), "according to node {node}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_outcome_follows_from_the_votes() {
    let cluster = Cluster::start().await;
    let verdict = cluster.client();

    // One refusal aborts the transaction, and is the reason.
    let mut booking = verdict.transaction();
    let seats = booking.add(name("seats"), "work".into()).unwrap();
    booking.add(name("wallet"), "no".into()).unwrap();
    let decision = booking.commit().await.unwrap();
    assert_eq!(decision.outcome, Outcome::Aborted);
    let reason = decision.reason.unwrap();
    assert_eq!((reason.code, reason.text.as_str()), (ReasonCode::Refused, "refused by the test"));
    cluster
        .wait_for("nothing is reserved", |cluster| {
            let effects = cluster.effects("seats");
            effects.reserved.get(&seats) == effects.cancelled.get(&seats)
        })
        .await;
    assert!(cluster.effects("seats").confirmed.is_empty());

    // A branch that voted READ_ONLY gets no outcome. Branches may be enlisted, or listed by the commit.
    let mut booking = verdict.begin(Duration::from_secs(30)).await.unwrap();
    booking.enlist(name("seats"), "read".into()).await.unwrap();
    let tickets = booking.add(name("tickets"), "work".into()).unwrap();
    assert_eq!(verdict.get(booking.xid()).await.unwrap().state, State::Active);
    assert_eq!(booking.commit().await.unwrap().outcome, Outcome::Committed);
    cluster.wait_until_confirmed(&[("tickets", tickets)]).await;
    assert!(cluster.effects("seats").confirmed.is_empty());

    // After a rollback, a commit returns ABORTED.
    let mut booking = verdict.begin(Duration::from_secs(30)).await.unwrap();
    booking.enlist(name("wallet"), "work".into()).await.unwrap();
    assert_eq!(booking.rollback("changed my mind").await.unwrap().outcome, Outcome::Aborted);
    let decision = booking.commit().await.unwrap();
    assert_eq!(decision.outcome, Outcome::Aborted);
    assert_eq!(decision.reason.unwrap().text, "changed my mind");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_aborts_at_its_deadline_and_a_late_participant_keeps_no_reservation() {
    let cluster = Cluster::start_single("").await;
    let verdict = cluster.client();
    cluster.control("wallet").prepare.close();
    let mut booking = verdict.transaction();
    booking.set_vote_timeout(Duration::from_secs(3));
    let seats = booking.add(name("seats"), "work".into()).unwrap();
    let wallet = booking.add(name("wallet"), "work".into()).unwrap();
    let decision = booking.commit().await.unwrap();
    assert_eq!(decision.outcome, Outcome::Aborted);
    let reason = decision.reason.unwrap();
    assert_eq!(reason.code, ReasonCode::Deadline);
    assert!(reason.text.contains("wallet"), "{}", reason.text);
    cluster.wait_until_cancelled("seats", seats).await;
    // The rollback arrives before the late prepare, which is refused, or after it.
    cluster.control("wallet").prepare.open();
    cluster
        .wait_for("the wallet has no reservation", |cluster| {
            let effects = cluster.effects("wallet");
            effects.reserved.get(&wallet) == effects.cancelled.get(&wallet)
        })
        .await;
    assert!(cluster.effects("wallet").confirmed.is_empty());

    // A transaction that its client abandons is aborted when its timeout expires.
    let mut abandoned = verdict.begin(Duration::from_secs(3)).await.unwrap();
    abandoned.enlist(name("seats"), "work".into()).await.unwrap();
    let status = cluster.wait_for_status(abandoned.xid(), "decided", |status| status.decision.is_some()).await;
    assert_eq!(status.decision.unwrap().reason.unwrap().code, ReasonCode::Timeout);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_without_a_majority_has_an_unknown_outcome_until_the_majority_is_back() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let followers = cluster.all_but(leader);
    for node in &followers {
        cluster.kill(*node);
    }
    let verdict = cluster.client().with_deadline(Duration::from_secs(6));
    let mut booking = verdict.transaction();
    booking.set_vote_timeout(Duration::from_secs(2));
    let seats = booking.add(name("seats"), "work".into()).unwrap();
    let unknown = booking.commit().await.unwrap_err();
    assert!(matches!(unknown, CallError::Unknown { .. }), "{unknown}");
    for node in followers {
        cluster.start_node(node);
    }
    cluster.leader().await;
    let decision = booking.commit().await.unwrap();
    match decision.outcome {
        Outcome::Committed => cluster.wait_until_confirmed(&[("seats", seats)]).await,
        // The first call was logged before the majority was back, and its deadline had passed by then.
        Outcome::Aborted => {
            assert_eq!(decision.reason.unwrap().code, ReasonCode::Deadline);
            cluster.wait_until_cancelled("seats", seats).await;
        }
    }
}
