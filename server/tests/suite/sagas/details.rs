//! What a saga's steps were given, did and returned, while it is open and after its end.

use serde_json::{Value, json};
use verdict_client::{State, Xid};

use crate::support::{Answer, Cluster, WebService, http, stdout};

fn calls(cluster: &Cluster, node: u64) -> Vec<Value> {
    let saga = http(&cluster.http[&node], "GET /v1/sagas?key=order+7", &[], "").ok();
    saga["calls"].as_array().unwrap().clone()
}

fn summary(calls: &[Value]) -> Vec<String> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    calls.iter().map(|call| format!("{} {}: {}", text(&call["action"]), call["step"], text(&call["state"]))).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_call_has_its_times_attempts_and_values_after_a_restart_and_after_the_end() {
    let service = WebService::start().await;
    let tables = ["rooms", "pay", "mail"].map(|name| service.table(name)).concat();
    let mut cluster = Cluster::start_with_config(&format!("approval = 'signal'\n{tables}")).await;
    service.answer("rooms", Answer::With(503, ""));
    service.answer("pay", Answer::With(422, "no money"));
    let steps = json!([
        {"resource": "rooms", "payload": {"room": 7}}, {"resource": "approval"}, {"resource": "pay"}, {"resource": "mail"}
    ]);
    let body = json!({"steps": steps, "time_limit": "3d", "wait": "0s"}).to_string();
    let started = http(&cluster.http[&1], "POST /v1/sagas", &[("Idempotency-Key", "order 7")], &body).ok();
    let xid = Xid::parse(started["xid"].as_str().unwrap()).unwrap();
    cluster.wait_for("three attempts have failed", |_| service.seen().len() > 3).await;
    let failing = calls(&cluster, 2);
    assert_eq!(summary(&failing)[..2], ["run 1: failing", "run 2: not started"]);
    service.answer("rooms", Answer::With(200, r#"{"id":1}"#));
    cluster.wait_for_status(xid, "the room is booked", |status| status.branches[0].vote.is_some()).await;
    let attempts = service.seen().len();
    cluster.kill_nodes();
    cluster.start_nodes();
    cluster.leader().await;

    let waiting = calls(&cluster, 3);
    assert_eq!(summary(&waiting)[..3], ["run 1: done", "run 2: waiting", "run 3: not started"]);
    let room = &waiting[0];
    assert_eq!((&room["attempts"], &room["started_ms"]), (&json!(attempts), &failing[0]["started_ms"]));
    assert_eq!((&room["input"], &room["result"]), (&json!(r#"{"room":7}"#), &json!(r#"{"id":1}"#)));
    assert!(room["error"].as_str().unwrap().contains("503"), "{room}");

    http(&cluster.http[&1], &format!("POST /v1/sagas/{xid}/signal"), &[], r#"{"approve": true}"#).ok();
    cluster.wait_for_state(xid, State::Ended).await;
    cluster.kill(cluster.leader().await);
    let leader = cluster.leader().await;
    let ended = calls(&cluster, leader);
    assert_eq!(summary(&ended), ["run 1: done", "run 2: done", "run 3: refused", "undo 1: done", "run 4: not started"]);
    assert_eq!(&ended[0], room);
    assert!(ended[2]["error"].as_str().unwrap().contains("no money"), "{}", ended[2]);
    let times: Vec<u64> =
        ended[..4].iter().flat_map(|call| ["started_ms", "ended_ms"].map(|at| call[at].as_u64().unwrap())).collect();
    assert!(times.is_sorted() && times[0] < times[1] && times[2] < times[3], "{times:?}");
    let text = stdout(&cluster.run(leader, &["tx", "find", "order 7"]));
    assert!(text.contains("undo 1 (rooms)") && text.contains("no money"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_that_missed_the_log_before_an_abort_are_shown_too() {
    let cluster = Cluster::start().await;
    let verdict = cluster.client();
    let mut saga = crate::sagas::basics::two_steps(&verdict, "order 7");
    saga.step(crate::sagas::basics::refusing("tickets")).unwrap();
    saga.run_to_end().await.unwrap();
    let ended = calls(&cluster, 1);
    assert_eq!(summary(&ended), ["run 1: done", "run 2: done", "run 3: refused", "undo 2: done", "undo 1: done"]);
    assert_eq!((&ended[0]["result"], &ended[1]["result"]), (&json!("0"), &json!("1")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_that_outlasts_its_leader_keeps_its_start_and_a_cancel_ends_the_wait_for_a_signal() {
    let service = WebService::start().await;
    let mut cluster = Cluster::start_with_config(&format!("approval = 'signal'\n{}", service.table("pay"))).await;
    service.answer("pay", Answer::Later);
    let steps = json!([{"resource": "pay"}, {"resource": "approval"}, {"resource": "seats", "payload_text": "step"}]);
    let body = json!({"steps": steps, "wait": "0s"}).to_string();
    let started = http(&cluster.http[&1], "POST /v1/sagas", &[("Idempotency-Key", "order 7")], &body).ok();
    let xid = Xid::parse(started["xid"].as_str().unwrap()).unwrap();
    cluster.wait_for("it is called", |_| !service.seen().is_empty()).await;
    let first = calls(&cluster, 1)[0]["started_ms"].as_u64().unwrap();
    cluster.kill(cluster.leader().await);
    let leader = cluster.leader().await;
    service.answer("pay", Answer::With(200, "{}"));
    cluster.wait_for_status(xid, "it has paid", |status| status.branches[0].vote.is_some()).await;
    http(&cluster.http[&leader], &format!("POST /v1/sagas/{xid}/cancel"), &[], "").ok();
    cluster.wait_for_state(xid, State::Ended).await;
    let ended = calls(&cluster, leader);
    assert_eq!(
        summary(&ended),
        ["run 1: done", "run 2: given up", "prevent 3: done", "undo 1: done", "run 3: not started"]
    );
    assert!(ended[0]["started_ms"].as_u64().unwrap() <= first && ended[1]["ended_ms"].is_u64(), "{ended:?}");
}
