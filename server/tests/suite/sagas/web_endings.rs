//! A saga whose web service is down, turns it away or says no in its own way ends as its user expects.

use std::fs;

use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use verdict_client::{Outcome, Reason, State, Xid};

use crate::{
    sagas::web_aborts::{cancel, wait_for_calls},
    sagas::web_steps::{run, start, wait_for_error, xid},
    support::{Answer, Cluster, STEADY_LEADER, WebService, free_addresses, http, stderr, stdout},
};

/// A new leader would have to assume that the steps were sent.
async fn start_steady(config: String) -> Cluster {
    Cluster::start_with_config(&(config + STEADY_LEADER)).await
}

/// Reserves stock, and then calls `resource`.
fn order(cluster: &Cluster, resource: &str, kind: &str, time_limit: &str) -> Xid {
    let steps = json!([{"resource": "stock"}, {"resource": resource, "kind": kind}]);
    let body = json!({"steps": steps, "time_limit": time_limit, "wait": "0s"}).to_string();
    xid(&http(&cluster.http[&1], "POST /v1/sagas", &[], &body).ok())
}

async fn wait_for_abort(cluster: &Cluster, saga: Xid) -> Reason {
    let decision = cluster.wait_for_state(saga, State::Ended).await.decision.unwrap();
    assert_eq!(decision.outcome, Outcome::Aborted);
    wait_for_calls(cluster, saga, 1, &["run: done", "undo: done"]).await;
    decision.reason.unwrap()
}

fn reconfigure(cluster: &Cluster, change: impl Fn(String) -> String) {
    for node in 1..=3 {
        fs::write(cluster.config(node), change(fs::read_to_string(cluster.config(node)).unwrap())).unwrap();
        kill_process(cluster.pid(node), Signal::HUP).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pivot_that_was_never_reached_obeys_the_time_limit_and_a_cancel() {
    let (service, closed) = (WebService::start().await, free_addresses(1).remove(0));
    // It never completes a handshake.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let hangs = service.table("hangs").replace(&service.address, &silent.local_addr().unwrap().to_string());
    let down =
        (service.table("down") + &service.table("parks") + "key_lifetime = '1s'\n").replace(&service.address, &closed);
    let cluster = start_steady(service.table("stock") + &hangs.replace("http:", "https:") + &down).await;
    let cases = [("down", "did not answer"), ("hangs", "within"), ("parks", "parked")];
    let orders = cases.map(|(resource, _)| ["6s", "1h"].map(|limit| order(&cluster, resource, "PIVOT", limit)));
    for ((resource, error), [limited, cancelled]) in cases.into_iter().zip(orders) {
        wait_for_error(&cluster, cancelled, error).await;
        cancel(&cluster, cancelled).await;
        for (saga, text) in [(cancelled, "too slow".to_owned()), (limited, format!("step 2 ({resource}), the pivot"))] {
            let reason = wait_for_abort(&cluster, saga).await;
            assert!(reason.text.starts_with(&text), "{reason:?}");
            wait_for_calls(&cluster, saga, 2, &["run: never sent"]).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_that_was_only_turned_away_is_neither_charged_nor_refunded() {
    let service = WebService::start().await;
    let tables = ["stock", "pay", "late"].map(|name| service.table(name) + "not_processed = [401, 429]\n");
    let cluster = start_steady(tables.concat()).await;
    service.answer("pay", Answer::With(401, "the token has expired"));
    for saga in ["STEP", "PIVOT"].map(|kind| order(&cluster, "pay", kind, "4s")) {
        let reason = wait_for_abort(&cluster, saga).await;
        assert!(reason.text.contains("status 401"), "{reason:?}");
        wait_for_calls(&cluster, saga, 2, &["run: never sent"]).await;
    }

    // A proxy may answer so after the charge.
    service.answer("late", Answer::With(503, ""));
    let charged = order(&cluster, "late", "STEP", "1h");
    wait_for_error(&cluster, charged, "status 503").await;
    service.answer("late", Answer::With(401, ""));
    wait_for_error(&cluster, charged, "status 401").await;
    cancel(&cluster, charged).await;
    wait_for_error(&cluster, charged, "the undo needs the action's answer: ").await;
    cluster.wait_for("the advice", |it| stdout(&it.run(1, &["doctor"])).contains("`not_processed`")).await;
    service.answer("late", Answer::With(200, "{}"));
    wait_for_abort(&cluster, charged).await;
    assert_eq!(["POST /undo-pay", "POST /undo-late"].map(|line| service.count(line) > 0), [false, true]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_aborts_its_saga_after_its_attempts_unless_it_is_a_pivot_that_may_have_run() {
    let (service, closed) = (WebService::start().await, free_addresses(1).remove(0));
    let table = |name| service.table(name) + "not_processed = [429]\nabort_after_attempts = 3\n";
    let down = table("down").replace(&service.address, &closed);
    let cluster = start_steady(["stock", "busy", "broken"].map(table).concat() + &down).await;
    service.answer("busy", Answer::With(429, ""));
    service.answer("broken", Answer::With(500, ""));
    let deciding = order(&cluster, "broken", "PIVOT", "1h");
    for (resource, kind) in [("down", "STEP"), ("down", "PIVOT"), ("busy", "STEP"), ("busy", "PIVOT")] {
        let reason = wait_for_abort(&cluster, order(&cluster, resource, kind, "1h")).await;
        assert!(reason.text.starts_with(&format!("gave up step 2 ({resource}) after attempt 3: ")), "{reason:?}");
    }
    assert!(
        cluster.client().list_resources().await.unwrap().iter().any(|it| it.resource.as_str() == "down" && !it.reached)
    );
    assert_eq!(service.count("POST /busy"), 6);
    cluster.wait_for("the pivot is repeated", |_| service.count("POST /broken") > 3).await;
    service.answer("broken", Answer::With(200, "{}"));
    assert_eq!(cluster.wait_for_state(deciding, State::Ended).await.decision.unwrap().outcome, Outcome::Committed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_advises_to_list_a_lasting_4xx_and_the_refusal_then_names_its_step() {
    let service = WebService::start().await;
    let cluster = Cluster::start_with_config(&(service.table("pay") + &service.table("stock"))).await;
    service.answer("stock", Answer::With(409, "sold out"));
    let saga = start(&cluster, &["pay", "stock"]);
    wait_for_error(&cluster, saga, "status 409, which is not listed under `refuse`: sold out").await;
    let prints = |arguments: &[&str], text| {
        stdout(&cluster.run(1, arguments)).split_whitespace().collect::<Vec<_>>().join(" ").contains(text)
    };
    cluster.wait_for("the advice", |_| prints(&["doctor"], "list it under `refuse` in [web.stock]")).await;
    reconfigure(&cluster, |config| config.replace("[web.stock]\n", "[web.stock]\nrefuse = [409]\n"));
    assert_eq!(wait_for_abort(&cluster, saga).await.text, "step 2 (stock) refused: sold out");
    let details = cluster.client().saga_details(saga).await.unwrap();
    assert_eq!(details.steps[1].refusal.as_ref().unwrap().text, "sold out");

    let refused = run(&cluster, &json!([{"resource": "seats", "payload_text": "no"}]));
    assert_eq!(refused["reason"]["text"], "refused by the test", "a participant's text reaches its client as it is");
    for text in ["\"step 2 (stock) refused: sold out\"", "\"step 1 (seats) refused: refused by the test\""] {
        cluster.wait_for(text, |_| prints(&["tx", "history", "-o", "json"], text)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn equal_json_is_a_repeat_and_other_json_is_pointed_to_the_first_saga() {
    let service = WebService::start().await;
    let cluster = Cluster::start_single(&service.table("pay")).await;
    let post = |payload: &str| {
        let body = format!(r#"{{"steps": [{{"resource": "pay", "payload": {payload}}}], "wait": "20s"}}"#);
        http(&cluster.http[&1], "POST /v1/sagas", &[("Idempotency-Key", "order 1")], &body)
    };
    let written = r#"{"currency": "eur", "cents": 1}"#;
    let first = xid(&post(written).ok());
    assert_eq!(xid(&post(r#"{"cents":1,"currency":"\u0065ur"}"#).ok()), first);
    let other = post(r#"{"cents": 2, "currency": "eur"}"#).body;
    assert!(other.contains(&first.to_string()) && other.contains("has committed"), "{other}");
    assert!(service.seen().iter().all(|it| it.body == written && it.key() == format!("{first}/1")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_manual_chains_two_sagas() {
    let section = include_str!("../../../../docs/web-sagas.md").split_once("## Chain two sagas").unwrap().1;
    let block = |language: &str| section.split("```").find_map(|block| block.strip_prefix(language)).unwrap();
    let service = WebService::start().await;
    service.answer("shipping", Answer::With(200, r#"{"id": "P7"}"#));
    let cluster =
        Cluster::start_with_config(&["payments", "shipping", "mail"].map(|it| service.table(it)).concat()).await;
    reconfigure(&cluster, |config| config + &block("toml").replace("127.0.0.1:7480", &cluster.http[&2]));
    for (name, kind) in [("delivery", "web"), ("approval", "signal")] {
        let added = cluster.run(1, &["resource", "add", name, kind]);
        assert!(added.status.success(), "{}", stderr(&added));
    }
    let first = xid(&run(&cluster, &serde_json::from_str::<Value>(block("json")).unwrap()["steps"]));
    cluster.wait_for_state(first, State::Ended).await;
    wait_for_calls(&cluster, first, 3, &["run: done"]).await;
    let sent = cluster.client().saga_details(first).await.unwrap().steps.remove(2).input;
    assert_eq!(serde_json::from_slice::<Value>(&sent).unwrap(), json!({"order": 4711, "parcel": "P7"}));

    let second = xid(&http(&cluster.http[&1], "GET /v1/sagas?key=delivery-4711", &[], "").ok());
    assert_eq!(service.count("POST /mail"), 0);
    http(&cluster.http[&1], &format!("POST /v1/sagas/{second}/signal"), &[], r#"{"approve": true}"#).ok();
    cluster.wait_for_state(second, State::Ended).await;
    assert_eq!(service.seen().last().unwrap().body, r#"{"parcel":"P7"}"#);
}
