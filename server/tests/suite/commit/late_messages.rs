//! Messages that arrive late, repeatedly or out of order: faults that other transaction managers have had.

use std::time::Duration;

use crate::support::{Cluster, MAX_WAIT, STEADY_LEADER, commit, name};
use tokio::time::Instant;
use verdict_client::{
    BranchId, Instruction, LogTime, Outcome, ReasonCode, RefusalCode, Settlement, State, TransactionStatus, Vote,
};
use verdict_participant::{Prepare, ResourceManager, Stamp, rules::Record};

/// Sends a prepare to a participant, as if it had been delayed on the network.
async fn late_prepare(cluster: &Cluster, resource: &str, branch: BranchId) -> Vote {
    let status = cluster.client_of(cluster.leader().await).cluster_status().await.unwrap();
    let stamp = Stamp {
        cluster: status.cluster.unwrap(),
        incarnation: status.incarnation,
        term: status.term,
        horizon: LogTime::default(),
    };
    let manager = cluster.participants[resource].open();
    let (resource, payload, vote_timeout) = (name(resource), "work".into(), Duration::from_secs(1));
    let voted =
        manager.prepare(Prepare { stamp, branch, resource, payload, vote_timeout, credential: None, step: None }).await;
    voted.unwrap().vote
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prepare_or_a_commit_that_is_repeated_after_the_end_has_no_effect() {
    let cluster = Cluster::start().await;
    let mut booking = cluster.client().transaction();
    let seats = booking.add(name("seats"), "work".into()).unwrap();
    let decision = booking.commit().await.unwrap();
    cluster.wait_for_state(booking.xid(), State::Ended).await;
    for _ in 0..3 {
        assert_eq!(booking.commit().await.unwrap(), decision);
    }
    assert_eq!(late_prepare(&cluster, "seats", seats).await, Vote::Prepared, "the recorded vote");
    let control = cluster.control("seats");
    assert_eq!((control.prepare.calls(), control.commit.calls()), (1, 1), "the leader called the participant again");
    cluster.check_confirmed_once(&[("seats", seats)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_error_of_a_participant_during_commit_is_no_acknowledgement() {
    let cluster = Cluster::start().await;
    cluster.control("wallet").fail_commits(true);
    let mut booking = cluster.client().transaction();
    let seats = booking.add(name("seats"), "work".into()).unwrap();
    let wallet = booking.add(name("wallet"), "work".into()).unwrap();
    assert_eq!(booking.commit().await.unwrap().outcome, Outcome::Committed);
    cluster.control("wallet").commit.wait_for_calls(4).await;
    let status = cluster.client().get(booking.xid()).await.unwrap();
    assert_eq!(status.state, State::Decided, "{status:?}");
    assert_eq!(status.branches[1].settlement, None);
    assert!(status.branches[1].last_error.contains("failing over"), "{:?}", status.branches[1]);
    assert!(!cluster.effects("wallet").confirmed.contains_key(&wallet));

    cluster.control("wallet").fail_commits(false);
    cluster.wait_for_state(booking.xid(), State::Ended).await;
    cluster.check_confirmed_once(&[("seats", seats), ("wallet", wallet)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prepared_branch_that_its_database_lost_is_reported_as_a_heuristic_hazard() {
    let cluster = Cluster::start().await;
    let verdict = cluster.client();
    cluster.control("wallet").forget_branches();
    let mut booking = verdict.transaction();
    booking.add(name("seats"), "work".into()).unwrap();
    let wallet = booking.add(name("wallet"), "work".into()).unwrap();
    assert_eq!(booking.commit().await.unwrap().outcome, Outcome::Committed);
    let has_hazard = |status: &TransactionStatus| {
        status.branches.get(1).is_some_and(|branch| branch.settlement == Some(Settlement::HeuristicHazard))
    };
    cluster.wait_for_status(booking.xid(), "a hazard", has_hazard).await;
    let other = commit(verdict.transaction(), &["seats"], "work").await;
    cluster.wait_for_state(other.xid, State::Ended).await;
    let status = verdict.get(booking.xid()).await.unwrap();
    assert_eq!(status.state, State::Decided, "it stays until an operator forgets it: {status:?}");
    assert_eq!(cluster.control("wallet").commit.calls(), 1, "a repeated commit cannot help");
    assert!(!cluster.effects("wallet").confirmed.contains_key(&wallet));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_that_arrives_before_the_first_request_leaves_no_branch() {
    let cluster = Cluster::start().await;
    let verdict = cluster.client();
    let mut booking = verdict.transaction();
    let rollback = verdict.resume(booking.xid()).rollback("the customer left").await.unwrap();
    assert_eq!(rollback.outcome, Outcome::Aborted);
    let late = booking.enlist(name("seats"), "work".into()).await;
    assert!(matches!(&late, Err(error) if error.code() == Some(RefusalCode::Closed)), "{late:?}");
    let decision = booking.commit().await.unwrap();
    assert_eq!((decision.outcome, decision.log_index), (Outcome::Aborted, rollback.log_index), "{decision:?}");
    let status = verdict.get(booking.xid()).await.unwrap();
    assert_eq!((status.state, status.branches.len()), (State::Ended, 0), "{status:?}");
    assert_eq!(cluster.control("seats").prepare.calls(), 0);
    assert!(cluster.effects("seats").reserved.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_after_the_votes_returns_committed() {
    let cluster = Cluster::start().await;
    cluster.control("seats").commit.close();
    let mut booking = cluster.client().transaction();
    let seats = booking.add(name("seats"), "work".into()).unwrap();
    let decision = booking.commit().await.unwrap();
    assert_eq!(booking.rollback("too slow").await.unwrap(), decision);
    cluster.control("seats").commit.open();
    cluster.wait_until_confirmed(&[("seats", seats)]).await;
    assert!(cluster.effects("seats").cancelled.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_branch_that_two_leaders_commit_takes_effect_once() {
    let mut cluster = Cluster::start().await;
    cluster.control("wallet").commit.close();
    let mut booking = cluster.client().with_deadline(MAX_WAIT).transaction();
    let wallet = booking.add(name("wallet"), "work".into()).unwrap();
    assert_eq!(booking.commit().await.unwrap().outcome, Outcome::Committed);
    cluster.control("wallet").commit.wait_for_calls(1).await;
    // The paused leader still waits for a reply when the next leader sends the commit as well.
    let leader = cluster.leader().await;
    cluster.pause(leader);
    cluster.wait_until_unanswered(booking.xid()).await;
    cluster.resume(leader);
    cluster.control("wallet").commit.open();
    cluster.wait_for_state(booking.xid(), State::Ended).await;
    cluster.kill(leader);
    cluster.start_node(leader);
    assert_eq!(booking.commit().await.unwrap().outcome, Outcome::Committed);
    cluster.check_confirmed_once(&[("wallet", wallet)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prepare_that_arrives_after_the_rollback_is_refused_and_reserves_nothing() {
    let cluster = Cluster::start().await;
    cluster.control("seats").prepare.close();
    let mut booking = cluster.client().transaction();
    booking.set_vote_timeout(Duration::from_secs(3));
    let seats = booking.add(name("seats"), "work".into()).unwrap();
    let wallet = booking.add(name("wallet"), "work".into()).unwrap();
    let decision = booking.commit().await.unwrap();
    assert_eq!(decision.reason.map(|reason| reason.code), Some(ReasonCode::Deadline));
    cluster.control("seats").prepare.wait_for_calls(1).await;
    let rolled_back = |cluster: &Cluster| cluster.participants["seats"].record(seats) == Some(Record::RolledBack);
    cluster.wait_for("the rollback is recorded", rolled_back).await;
    cluster.wait_for_state(booking.xid(), State::Ended).await;

    // The delayed prepare may arrive before the one that the test sends, or after it.
    cluster.control("seats").prepare.open();
    assert_eq!(late_prepare(&cluster, "seats", seats).await, Vote::Refused);
    let mut next = cluster.client().transaction();
    let after = next.add(name("seats"), "work".into()).unwrap();
    assert_eq!(next.commit().await.unwrap().outcome, Outcome::Committed, "the seats are still locked");
    let effects = cluster.effects("seats");
    assert_eq!((effects.reserved.get(&seats), effects.reserved.get(&after)), (None, Some(&1)));
    assert_eq!(cluster.effects("wallet").cancelled.get(&wallet), Some(&1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_branch_that_enlists_after_the_rollback_is_refused_and_cancelled() {
    let cluster = Cluster::start().await;
    let verdict = cluster.client();
    let mut booking = verdict.begin(Duration::from_secs(60)).await.unwrap();
    booking.enlist(name("seats"), "work".into()).await.unwrap();
    let mut service = verdict.resume(booking.xid());
    assert_eq!(booking.rollback("the customer left").await.unwrap().outcome, Outcome::Aborted);
    let late = service.enlist_as(7, name("wallet"), "work".into()).await;
    assert!(matches!(&late, Err(error) if error.code() == Some(RefusalCode::Closed)), "{late:?}");

    // If it is prepared nevertheless, it learns by its inquiry that the transaction is aborted.
    let wallet = BranchId { xid: booking.xid(), number: 7 };
    assert_eq!(late_prepare(&cluster, "wallet", wallet).await, Vote::Prepared);
    let instruction = verdict.inquire(wallet, Duration::ZERO).await.unwrap();
    assert!(matches!(instruction, Instruction::Rollback(_)), "{instruction:?}");
    cluster.wait_until_cancelled("wallet", wallet).await;
    assert_eq!(cluster.participants["wallet"].record(wallet), Some(Record::RolledBack));
    assert!(cluster.effects("wallet").confirmed.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_after_the_timeout_returns_aborted_and_leaves_no_branch() {
    let cluster = Cluster::start().await;
    let mut booking = cluster.client().begin(Duration::from_millis(700)).await.unwrap();
    let seats = booking.enlist(name("seats"), "work".into()).await.unwrap().branch;
    cluster.wait_for_state(booking.xid(), State::Ended).await;
    assert_eq!(cluster.participants["seats"].record(seats), Some(Record::RolledBack));

    let decision = booking.commit().await.unwrap();
    assert_eq!(decision.outcome, Outcome::Aborted);
    assert_eq!(decision.reason.map(|reason| reason.code), Some(ReasonCode::Timeout));
    assert_eq!(late_prepare(&cluster, "seats", seats).await, Vote::Refused);
    let effects = cluster.effects("seats");
    assert!(effects.reserved.is_empty() && effects.confirmed.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prepare_is_retried_after_an_error_and_not_after_a_refusal() {
    let cluster = Cluster::start_with_config(STEADY_LEADER).await;
    let verdict = cluster.client();
    let control = cluster.control("wallet");
    let mut booking = verdict.transaction();
    booking.add(name("seats"), "work".into()).unwrap();
    booking.add(name("wallet"), "no".into()).unwrap();
    let decision = booking.commit().await.unwrap();
    assert_eq!(decision.reason.map(|reason| reason.code), Some(ReasonCode::Refused));
    cluster.wait_for_state(booking.xid(), State::Ended).await;
    assert_eq!((control.prepare.calls(), control.commit.calls()), (1, 0));

    control.fail_prepares(4);
    let mut booking = verdict.with_deadline(MAX_WAIT).transaction();
    let wallet = booking.add(name("wallet"), "work".into()).unwrap();
    let began = Instant::now();
    assert_eq!(booking.commit().await.unwrap().outcome, Outcome::Committed);
    assert_eq!(control.prepare.calls(), 1 + 5, "one refusal before, then four errors and a vote");
    // At least half of 50 + 100 + 200 + 400 ms.
    assert!(began.elapsed() >= Duration::from_millis(375), "without backoff: {:?}", began.elapsed());
    cluster.wait_until_confirmed(&[("wallet", wallet)]).await;
}
