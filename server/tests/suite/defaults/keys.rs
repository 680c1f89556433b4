//! An idempotency key stands for one piece of work, and is blocked only while somebody works under it.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;
use verdict_client::{BeginOnce, Outcome, ReasonCode, State, Transaction, Verdict};

use crate::{
    sagas::web_steps::xid,
    support::{Answer, Cluster, HttpReply, WebService, http, name},
};

fn post(cluster: &Cluster, path: &str, key: &str, body: &str) -> HttpReply {
    http(&cluster.http[&1], &format!("POST /v1/{path}"), &[("Idempotency-Key", key)], body)
}

fn assert_mismatch(reply: &HttpReply) {
    assert!(reply.status == 409 && reply.json()["code"] == "MISMATCH" && reply.body.contains("new key"), "{reply:?}");
}

async fn begin(verdict: &Verdict, key: &str) -> Option<Transaction> {
    match verdict.begin_once(key, Duration::ZERO).await.unwrap() {
        BeginOnce::Started(transaction) => Some(transaction),
        BeginOnce::Existing(_) => None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_with_other_branches_is_a_mismatch_and_an_equal_request_a_repeat() {
    let mut cluster = Cluster::start().await;
    let booking = |commit: bool, payload: &str| {
        json!({"commit": commit, "branches": [{"resource": "seats", "payload": payload}]}).to_string()
    };
    let (seat_7, seat_99) = (r#"{"bus": 1, "seat": 7}"#, r#"{"bus": 1, "seat": 99}"#);
    let first = post(&cluster, "transactions", "order", &booking(true, seat_7)).ok();
    assert_eq!(first["outcome"], "COMMITTED");
    let open = post(&cluster, "transactions", "cart", &booking(false, seat_7)).ok();
    cluster.kill_nodes();
    cluster.start_nodes();
    cluster.leader().await;

    for key in ["order", "cart"] {
        assert_mismatch(&post(&cluster, "transactions", key, &booking(true, seat_99)));
        assert_mismatch(&post(&cluster, "sagas", key, r#"{"steps": [{"resource": "seats", "payload": "A3"}]}"#));
    }
    assert_eq!(
        post(&cluster, "transactions", "order", &booking(true, r#"{"seat":7,"bus":1}"#)).ok()["xid"],
        first["xid"]
    );

    // Branches that were added later do not make the first request another one.
    let more = r#"{"branches": [{"number": 2, "resource": "wallet", "payload": "alice"}]}"#;
    let commit = format!("POST /v1/transactions/{}/commit", xid(&open));
    assert_eq!(http(&cluster.http[&1], &commit, &[], more).ok()["outcome"], "COMMITTED");
    assert_eq!(post(&cluster, "transactions", "cart", &booking(false, seat_7)).ok()["xid"], open["xid"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeat_of_an_aborted_saga_runs_anew_only_if_nothing_is_left_of_it() {
    let service = WebService::start().await;
    let without_undo = |name: &str, method: &str| {
        format!("[web.{name}]\naction = '{method} http://{}/{name}'\nundo = 'none'\n", service.address)
    };
    let tables =
        [without_undo("sms", "POST"), without_undo("price", "GET"), service.table("rooms"), service.table("pay")];
    let cluster = Cluster::start_single(&tables.concat()).await;
    service.answer("pay", Answer::With(402, "declined"));
    let run = async |first: &str| -> Value {
        let body = json!({"steps": [{"resource": first}, {"resource": "pay"}], "wait": "20s"}).to_string();
        let saga = post(&cluster, "sagas", first, &body).ok();
        assert_eq!(saga["outcome"], "ABORTED");
        cluster.wait_for_state(xid(&saga), State::Ended).await;
        saga["xid"].clone()
    };
    assert_eq!(run("sms").await, run("sms").await);
    assert_eq!(service.count("POST /sms"), 1);
    assert_mismatch(&post(&cluster, "sagas", "sms", r#"{"steps": [{"resource": "sms"}]}"#));
    for first in ["rooms", "price"] {
        assert_ne!(run(first).await, run(first).await, "{first}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_is_taken_from_a_request_that_has_gone_and_not_from_one_that_works() {
    let mut cluster = Cluster::start().await;
    let verdict = cluster.client();
    let mut working = begin(&verdict, "working").await.unwrap();
    let without_holds = begin(&verdict.without_holds(), "without holds").await.unwrap();
    drop(begin(&verdict, "dropped").await.unwrap());
    let BeginOnce::Existing(dropped) = verdict.begin_once("dropped", Duration::ZERO).await.unwrap() else {
        panic!("the application may only be slow");
    };
    let outlived = begin(&verdict, "outlived").await.unwrap();

    sleep(Duration::from_secs(3)).await;
    assert!(begin(&verdict, "dropped").await.is_some());
    let reason = verdict.get(dropped.xid).await.unwrap().decision.unwrap().reason.unwrap();
    assert!(reason.code == ReasonCode::Presumed && reason.retryable, "{reason:?}");

    // The next leader has never heard a hold for it.
    drop(outlived);
    cluster.kill(cluster.leader().await);
    cluster.wait_until("the key is free", async || begin(&verdict, "outlived").await.is_some()).await;
    for key in ["working", "without holds"] {
        assert!(begin(&verdict, key).await.is_none(), "{key}");
    }
    working.add(name("seats"), "A3".into()).unwrap();
    for transaction in [working, without_holds] {
        assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Committed);
    }
}
