//! Idempotency keys and client sessions, also over the death of the leader.

use std::time::Duration;

use crate::support::{Cluster, commit, name};
use verdict_client::{
    BeginOnce, CallError, Outcome, ReasonCode, RefusalCode, State, Transaction, TransactionStatus, Verdict,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Begins under a key that is free.
async fn begin(verdict: &Verdict, key: &str) -> Transaction {
    match verdict.begin_once(key, TIMEOUT).await.unwrap() {
        BeginOnce::Started(transaction) => transaction,
        BeginOnce::Existing(status) => panic!("{key} is in use by {status:?}"),
    }
}

/// Begins under a key that is in use.
async fn existing(verdict: &Verdict, key: &str) -> TransactionStatus {
    match verdict.begin_once(key, TIMEOUT).await.unwrap() {
        BeginOnce::Existing(status) => status,
        BeginOnce::Started(transaction) => panic!("{key} was free for {}", transaction.xid()),
    }
}

fn check_fenced<T: std::fmt::Debug>(reply: Result<T, CallError>) {
    let error = reply.unwrap_err();
    assert_eq!(error.code(), Some(RefusalCode::Fenced), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idempotency_key_belongs_to_one_transaction_until_that_is_aborted_also_after_a_failover() {
    let mut cluster = Cluster::start().await;
    let verdict = cluster.client();
    let first = begin(&verdict, "order 7").await;
    let leader = cluster.leader().await;
    cluster.kill(leader);
    let status = existing(&verdict, "order 7").await;
    assert_eq!((status.xid, status.state), (first.xid(), State::Active));
    _ = first.rollback("the customer waits no longer").await.unwrap();

    let second = commit(begin(&verdict, "order 7").await, &["seats"], "work").await;
    assert_eq!(second.outcome, Outcome::Committed);
    cluster.start_node(leader);
    for node in cluster.nodes.keys() {
        let status = existing(&cluster.client_of(*node).with_deadline(Duration::from_secs(20)), "order 7").await;
        assert_eq!((status.xid, status.decision.unwrap().outcome), (second.xid, Outcome::Committed), "node {node}");
    }
    begin(&verdict, "order 8").await;
    let too_long = verdict.begin_once("k".repeat(129), TIMEOUT).await.unwrap_err();
    assert_eq!(too_long.code(), Some(RefusalCode::Invalid), "{too_long}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_instance_of_a_session_fences_the_old_one() {
    let cluster = Cluster::start_single("").await;
    let verdict = cluster.client();
    let old = verdict.open_session("till 3").await.unwrap();
    let open = old.begin(TIMEOUT).await.unwrap();
    let mut late = old.transaction();
    late.add(name("seats"), "work".into()).unwrap();
    let new = cluster.client().open_session("till 3").await.unwrap();
    assert_eq!((old.reference().epoch, new.reference().epoch), (1, 2));

    let status = verdict.get(open.xid()).await.unwrap();
    assert_eq!(status.decision.unwrap().reason.unwrap().code, ReasonCode::Fenced, "its open transaction is aborted");
    check_fenced(old.begin(TIMEOUT).await);
    check_fenced(late.commit().await);
    assert_eq!(verdict.get(late.xid()).await.unwrap().decision.unwrap().outcome, Outcome::Aborted);
    assert!(cluster.effects("seats").confirmed.is_empty());
    assert_eq!(commit(new.transaction(), &["seats"], "work").await.outcome, Outcome::Committed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_opens_only_after_the_transactions_of_its_predecessor_are_decided_also_after_a_failover() {
    let mut cluster = Cluster::start().await;
    cluster.control("seats").prepare.close();
    let old = cluster.client().with_deadline(Duration::from_secs(30)).open_session("till 3").await.unwrap();
    let mut booking = old.transaction();
    booking.set_vote_timeout(Duration::from_secs(20));
    booking.add(name("seats"), "work".into()).unwrap();
    let xid = booking.xid();
    let commit = tokio::spawn(async move { booking.commit().await });
    cluster.control("seats").prepare.wait_for_calls(1).await;
    cluster.wait_for_state(xid, State::Voting).await;

    let verdict = cluster.client();
    let short = verdict.with_deadline(Duration::from_secs(1)).open_session("till 3").await;
    let Err(error @ CallError::Unknown { .. }) = short else { panic!("opened during the vote: {short:?}") };
    let text = error.to_string();
    assert!(text.contains(&xid.to_string()) && text.contains("branch 1 (seats"), "{text}");
    let patient = verdict.with_deadline(Duration::from_secs(30));
    let opening = tokio::spawn(async move { patient.open_session("till 3").await });
    let leader = cluster.leader().await;
    cluster.kill(leader);
    cluster.control("seats").prepare.open();
    assert_eq!(commit.await.unwrap().unwrap().outcome, Outcome::Committed);
    let new = opening.await.unwrap().unwrap();
    assert_eq!(new.reference().epoch, 3, "the call that timed out had epoch 2");
    assert!(verdict.get(xid).await.unwrap().decision.is_some());
}
