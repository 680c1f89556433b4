//! Sagas that wait for a signal or a timer, over HTTP, on the command line and in Rust.

use std::{fs, time::Duration};

use serde_json::{Value, json};
use tokio::time::Instant;
use verdict_client::{RefusalCode, SagaOutcome, SagaStep, Signal, State, Xid};

use crate::support::{Answer, Cluster, HttpReply, Shop, WebService, http, stderr, stdout};

const RESOURCES: &str = "approval = 'signal'\npause = 'timer'\n";

fn start(cluster: &Cluster, key: &str, steps: &Value) -> HttpReply {
    let body = json!({"steps": steps, "time_limit": "3d", "wait": "0s"});
    http(&cluster.http[&1], "POST /v1/sagas", &[("Idempotency-Key", key)], &body.to_string())
}

fn xid(saga: &Value) -> Xid {
    Xid::parse(saga["xid"].as_str().unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_approval_and_a_timer_outlast_a_restart_of_all_nodes() {
    let service = WebService::start().await;
    let mut cluster =
        Cluster::start_with_config(&format!("{RESOURCES}{}references = 'payload'\n", service.table("mail"))).await;
    let letter = json!({"resource": "mail", "kind": "RETRIABLE", "payload": {"$result": "2/by"}});
    let seat = json!({"resource": "seats", "payload": "A3"});
    let steps = json!([seat, {"resource": "approval"}, {"resource": "pause", "payload": "3s"}, letter]);
    let saga = xid(&start(&cluster, "order 7", &steps).ok());
    cluster.wait_for_status(saga, "the seat is held", |status| status.branches[0].vote.is_some()).await;
    cluster.kill_nodes();
    cluster.start_nodes();
    cluster.leader().await;

    let found = http(&cluster.http[&2], "GET /v1/sagas?key=order+7", &[], "").ok();
    assert_eq!((xid(&found), &found["state"], &found["steps"][0]["payload"]), (saga, &json!("VOTING"), &json!("A3")));
    let approved_at = Instant::now();
    for by in ["anna", "otto"] {
        let approval = json!({"approve": true, "result": {"by": by}, "reason": null}).to_string();
        http(&cluster.http[&3], &format!("POST /v1/sagas/{saga}/signal"), &[], &approval).ok();
    }
    cluster.kill(cluster.leader().await);
    cluster.wait_for_state(saga, State::Ended).await;
    let letter = service.seen().remove(0);
    assert_eq!(letter.body, r#""anna""#, "the first approval counts");
    // The log counts whole milliseconds.
    assert!(letter.at - approved_at >= Duration::from_millis(2_999), "{:?}", letter.at - approved_at);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejection_a_cancel_or_a_late_signal_aborts_the_saga() {
    let cluster = Cluster::start_with_config(RESOURCES).await;
    let steps = json!([{"resource": "seats", "payload": "A3"}, {"resource": "approval"}]);
    let [rejected, cancelled, approved] = ["a", "b", "c"].map(|key| xid(&start(&cluster, key, &steps).ok()));
    let late = xid(&start(&cluster, "d", &json!([{"resource": "approval", "give_up_after": "300ms"}])).ok());
    let signal = |xid: Xid, flags: &[&str]| cluster.run(1, &[&["tx", "signal", &xid.to_string()], flags].concat());
    assert!(stdout(&cluster.run(2, &["tx", "find", "a"])).contains("input of step 1: \"A3\""));

    assert_eq!(signal(rejected, &["--reject", "--reason", "no visa"]).status.code(), Some(0));
    let reply = http(&cluster.http[&2], &format!("POST /v1/sagas/{cancelled}/cancel"), &[], "").ok();
    assert_eq!(reply["outcome"], "ABORTED");
    assert_eq!(signal(approved, &["--approve"]).status.code(), Some(0));
    for saga in [rejected, cancelled, approved, late] {
        cluster.wait_for_state(saga, State::Ended).await;
    }
    let too_late = [signal(late, &["--approve"]), signal(approved, &["--reject"])];
    assert_eq!(too_late.map(|output| output.status.code()), [Some(1); 2]);
    let find = |key: &str| http(&cluster.http[&3], &format!("GET /v1/sagas?key={key}"), &[], "");
    cluster.wait_for("the history has the rejected saga", |_| find("a").status == 200).await;
    assert_eq!(find("a").ok()["reason"]["text"], "step 2 (approval) was rejected: no visa");
    assert_eq!((&find("c").ok()["outcome"], find("unknown").status), (&json!("COMMITTED"), 404));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_is_silent_about_a_saga_that_waits_and_reports_a_later_one_that_fails() {
    let service = WebService::start().await;
    let cluster = Cluster::start_with_config(&format!("{RESOURCES}{}", service.table("pay"))).await;
    let waiting = xid(&start(&cluster, "old", &json!([{"resource": "pay"}, {"resource": "approval"}])).ok());
    cluster.wait_for_status(waiting, "it has paid", |status| status.branches[0].vote.is_some()).await;
    let doctor = || stdout(&cluster.run(1, &["doctor"]));
    assert!(!doctor().contains("branch"), "{}", doctor());

    service.answer("pay", Answer::With(500, ""));
    start(&cluster, "new", &json!([{"resource": "pay"}])).ok();
    cluster.wait_for("doctor reports the service", |_| doctor().contains("status 500")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_that_cannot_work_is_refused() {
    let cluster = Cluster::start_with_config(RESOURCES).await;
    let pause = |time: &str| json!({"resource": "pause", "payload": time});
    for (steps, hint) in [
        (json!([pause("soon")]), "the payload of a timer"),
        (json!([pause("2d"), pause("1d")]), "raise the saga's time limit"),
        (json!([{"resource": "pause", "payload": "1h", "give_up_after": "1m"}]), "give_up_after"),
        (json!([{"resource": "approval", "kind": "PIVOT"}]), "neither the pivot nor retriable"),
        (json!([{"resource": "approval", "url": "http://127.0.0.1/"}]), "url"),
        (json!([{"resource": "approval", "give_up_after": "4d"}]), "raise the saga's time limit"),
        (json!([{"resource": "seats", "kind": "PIVOT"}, {"resource": "approval"}]), "wait in a second saga"),
        (json!([{"resource": "seats", "kind": "RETRIABLE"}, pause("1s")]), "wait in a second saga"),
        (json!([]), "step"),
    ] {
        let refused = start(&cluster, "key", &steps);
        assert!(refused.status == 400 && refused.body.contains(hint), "{steps}: {refused:?}");
    }
    let saga =
        xid(&start(&cluster, "key", &json!([{"resource": "approval"}, pause("1s"), {"resource": "approval"}])).ok());
    for (body, hint) in [
        (json!({"approve": true}), "name one"),
        (json!({"approve": true, "step": 2}), "no signal with the number 2"),
        (json!({"approve": true, "step": 1, "result": "x".repeat(70_000)}), "result"),
        (json!({"step": 1}), "approve"),
    ] {
        let refused = http(&cluster.http[&1], &format!("POST /v1/sagas/{saga}/signal"), &[], &body.to_string());
        assert!(refused.status == 400 && refused.body.contains(hint), "{body}: {refused:?}");
    }
    assert_eq!(cluster.client().get(saga).await.unwrap().state, State::Voting);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_sees_no_payloads_and_a_tenant_only_its_own_sagas() {
    let shop = Shop::open().await;
    let settings = "[resources]\napproval = 'signal'\n[tenants.north]\nclients = ['anna']\nresources = ['approval']\n\
                    [tenants.south]\nclients = ['otto']\nresources = ['approval']\n";
    fs::write(shop.path("settings.toml"), settings).unwrap();
    let applied = shop.as_admin(&["apply", "--yes", "-f", shop.path("settings.toml").to_str().unwrap()]);
    assert!(applied.status.success(), "{}", stderr(&applied));
    let callers = [("client", "anna"), ("client", "otto"), ("reader", "rita")];
    let [owner, other, reader] = callers.map(|(role, name)| shop.connect(shop.create(role, name)));
    let mut saga = owner.saga("order 7");
    let first = saga.step(SagaStep::new("approval", &"secret")).unwrap();
    saga.step(SagaStep::new("approval", &"secret")).unwrap();
    let started = saga.start().await.unwrap();
    let approve = || Signal::Approve(b"42".into());

    let own = owner.signal(started.xid(), Some(1), approve()).await.unwrap();
    assert_eq!((own.inputs.len(), own.transaction.results.len()), (2, 1));
    let read = reader.saga_status(started.xid()).await.unwrap();
    assert!(read.inputs.is_empty() && read.transaction.results.is_empty(), "{read:?}");
    assert_eq!(other.find_saga("order 7").await.unwrap_err().code(), Some(RefusalCode::UnknownTransaction));
    assert!(other.saga_status(started.xid()).await.is_err());
    let listed = reader.list(verdict_client::ListQuery::default()).await.unwrap().transactions;
    assert_eq!((listed.len(), listed[0].results.len()), (1, 0));
    for stranger in [&other, &reader] {
        assert!(stranger.signal(started.xid(), Some(2), Signal::Reject(String::new())).await.is_err());
    }
    owner.signal(started.xid(), Some(2), approve()).await.unwrap();
    let SagaOutcome::Committed(results) = started.outcome().await.unwrap() else { panic!("aborted") };
    assert_eq!(results.get::<u32>(first).unwrap(), 42);

    started.end().await.unwrap();
    let own = owner.find_saga_details("order 7").await.unwrap().steps.remove(0);
    assert_eq!((&own.input[..], &own.result[..]), (&br#""secret""#[..], &b"42"[..]));
    let read = reader.saga_details(started.xid()).await.unwrap().steps.remove(0);
    assert_eq!((read.input.len(), read.result.len(), read.input_bytes), (0, 0, 8));
    assert!(other.saga_details(started.xid()).await.is_err());
    assert!(other.find_saga_details("order 7").await.is_err());
}
