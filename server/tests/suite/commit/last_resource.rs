//! Transactions whose outcome one branch decides: the last resource, or the only branch, which commits in one phase.

use std::time::Duration;

use crate::support::{Cluster, STEADY_LEADER, name};
use verdict_client::{CallError, Outcome, State};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_branch_commits_in_one_phase() {
    let cluster = Cluster::start_single(STEADY_LEADER).await;
    let verdict = cluster.client();
    let before = cluster.last_index().await;
    let mut booking = verdict.transaction();
    let seats = booking.add(name("seats"), "work".into()).unwrap();
    booking.set_last_resource(seats.number);
    let decision = booking.commit().await.unwrap();
    assert_eq!(decision.outcome, Outcome::Committed, "{decision:?}");
    cluster.check_confirmed_once(&[("seats", seats)]);
    assert_eq!(booking.commit().await.unwrap(), decision);
    assert_eq!(verdict.get(booking.xid()).await.unwrap().state, State::Ended, "no branch is left to settle");
    // The branch, its conclusion, and the repeated commit.
    assert!(cluster.last_index().await <= before + 3);

    let mut booking = verdict.transaction();
    let seats = booking.add(name("seats"), "no".into()).unwrap();
    booking.set_last_resource(seats.number);
    let decision = booking.commit().await.unwrap();
    assert_eq!((decision.outcome, decision.reason.unwrap().source_code.as_str()), (Outcome::Aborted, "E42"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_resource_is_called_only_after_all_others_have_voted_yes() {
    let cluster = Cluster::start_single("").await;
    let verdict = cluster.client();
    let prepare_seats = &cluster.control("seats").prepare;
    prepare_seats.close();
    let mut booking = verdict.transaction();
    let seats = booking.add(name("seats"), "work".into()).unwrap();
    let wallet = booking.add(name("wallet"), "work".into()).unwrap();
    booking.set_last_resource(wallet.number);
    let xid = booking.xid();
    let commit = tokio::spawn(async move { booking.commit().await });
    prepare_seats.wait_for_calls(1).await;
    cluster.wait_for_state(xid, State::Voting).await;
    assert!(cluster.effects("wallet").reserved.is_empty(), "called before the other vote");
    prepare_seats.open();
    assert_eq!(commit.await.unwrap().unwrap().outcome, Outcome::Committed);
    assert_eq!(cluster.effects("wallet").confirmed[&wallet], 1);
    cluster.wait_until_confirmed(&[("seats", seats)]).await;

    // If another branch refuses, the last resource is not called.
    let mut booking = verdict.transaction();
    booking.add(name("seats"), "no".into()).unwrap();
    let wallet = booking.add(name("wallet"), "work".into()).unwrap();
    booking.set_last_resource(wallet.number);
    assert_eq!(booking.commit().await.unwrap().outcome, Outcome::Aborted);
    assert!(!cluster.effects("wallet").reserved.contains_key(&wallet));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_last_resource_decides_and_the_next_leader_calls_it_again() {
    let mut cluster = Cluster::start().await;
    let verdict = cluster.client();
    cluster.control("wallet").commit_one_phase.close();
    let mut booking = verdict.with_deadline(Duration::from_secs(30)).transaction();
    booking.set_vote_timeout(Duration::from_secs(3));
    let seats = booking.add(name("seats"), "work".into()).unwrap();
    let wallet = booking.add(name("wallet"), "work".into()).unwrap();
    booking.set_last_resource(wallet.number);
    let xid = booking.xid();
    let commit = tokio::spawn(async move { booking.commit().await });
    cluster.control("wallet").commit_one_phase.wait_for_calls(1).await;

    let rollback = verdict.with_deadline(Duration::from_secs(4)).resume(xid).rollback("it takes too long").await;
    assert!(matches!(rollback, Err(CallError::Unknown { .. })), "a rollback or the deadline decided: {rollback:?}");
    assert_eq!(verdict.get(xid).await.unwrap().state, State::Delegated);

    let leader = cluster.leader().await;
    cluster.kill(leader);
    let next = cluster.leader().await;
    assert_ne!(next, leader);
    assert_eq!(verdict.get(xid).await.unwrap().state, State::Delegated, "as recorded in the log");
    cluster.control("wallet").commit_one_phase.open();
    // After the deadline the leader sends a fence. The participant may have committed before it arrives, or not; in both
    // cases there is one outcome.
    let decision = commit.await.unwrap().unwrap();
    let committed = decision.outcome == Outcome::Committed;
    cluster
        .wait_for("seats are settled", |cluster| {
            let effects = cluster.effects("seats");
            effects.confirmed.contains_key(&seats) == committed && effects.cancelled.contains_key(&seats) != committed
        })
        .await;
    assert_eq!(cluster.effects("wallet").confirmed.get(&wallet), committed.then_some(&1), "{decision:?}");
}
