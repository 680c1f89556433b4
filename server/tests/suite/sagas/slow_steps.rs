//! A step or an undo may take longer than any attempt, over streams, gRPC and HTTP.

use std::{
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    time::Duration,
};

use axum::{Router, routing::post};
use tokio::time::sleep;
use verdict_client::{SagaOutcome, SagaStep, State};

use crate::support::{Cluster, stdout};

/// Several attempts, or minutes.
fn slow() -> Duration {
    Duration::from_secs(if std::env::var_os("VERDICT_TEST_FULL").is_some() { 130 } else { 5 })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn slow_steps_and_their_slow_undos_finish_full_tier() {
    static BEGUN: AtomicUsize = AtomicUsize::new(0);
    static FINISHED: AtomicUsize = AtomicUsize::new(0);
    // An ordinary web service: it joins nothing, and stops a request whose caller has left.
    let reply = |json: &'static str| {
        post(move || async move {
            BEGUN.fetch_add(1, SeqCst);
            sleep(slow()).await;
            FINISHED.fetch_add(1, SeqCst);
            json
        })
    };
    let routes = Router::new()
        .route("/prepare", reply("\u{feff}{\"vote\": \"PREPARED\", \"result\": null}"))
        .route("/rollback", reply(r#"{"settlement": "DONE"}"#));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http+json://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, routes).into_future());

    let cluster = Cluster::start_by_stream(&["seats"], &[]).await;
    let added = cluster.run(1, &["resource", "add", "web", &url]);
    assert!(added.status.success(), "{added:?}");
    let controls = ["seats", "wallet"].map(|resource| cluster.control(resource));
    controls.iter().flat_map(|control| [&control.prepare, &control.rollback]).for_each(|gate| gate.close());
    let mut saga = cluster.client().saga("").time_limit(Duration::from_secs(900));
    for resource in ["seats", "wallet", "web"] {
        saga.step(SagaStep::raw(resource, "step".into()).after([])).unwrap();
    }
    saga.step(SagaStep::raw("tickets", "no".into()).after([1, 2, 3])).unwrap();
    saga.submit().await.unwrap();
    for gates in [controls.map(|control| &control.prepare), controls.map(|control| &control.rollback)] {
        for gate in gates {
            gate.wait_for_calls(1).await;
        }
        sleep(slow()).await;
        assert_eq!(gates.map(|gate| gate.calls()), [1, 1], "a repeat joins the running call");
        let shown = |arguments: &[&str]| stdout(&cluster.run(1, arguments));
        let is_running =
            |_: &Cluster| shown(&["tx", "show", &saga.xid().to_string()]).contains("wallet: still running");
        cluster.wait_for("it is shown as running", is_running).await;
        assert!(!shown(&["doctor"]).contains("wallet"));
        gates.iter().for_each(|gate| gate.open());
    }
    let status = cluster.wait_for_state(saga.xid(), State::Ended).await;
    assert!(format!("{status:?}").contains("refused by the test"), "{status:?}");
    assert!(FINISHED.load(SeqCst) >= 2 && BEGUN.load(SeqCst) <= 14, "{FINISHED:?} of {BEGUN:?} requests");
    assert!(!cluster.logs().contains("lost participant w"), "{}", cluster.logs());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_pivot_and_a_slow_retriable_step_finish() {
    let cluster = Cluster::start_by_stream(&["seats"], &[]).await;
    let gates = ["seats", "wallet"].map(|resource| &cluster.control(resource).commit_one_phase);
    gates.iter().for_each(|gate| gate.close());
    // Each kind is slow over a stream in one saga, and over gRPC in another.
    let mut sagas = Vec::new();
    for [pivot, retriable] in [["seats", "tickets"], ["wallet", "tickets"], ["tickets", "seats"], ["tickets", "wallet"]]
    {
        let mut saga = cluster.client().saga("").time_limit(Duration::from_secs(900));
        saga.step(SagaStep::raw("tickets", "step".into())).unwrap();
        saga.pivot(SagaStep::raw(pivot, "step".into())).unwrap();
        saga.retriable(SagaStep::raw(retriable, "step".into())).unwrap();
        saga.submit().await.unwrap();
        sagas.push(saga);
    }
    for gate in gates {
        gate.wait_for_calls(2).await;
    }
    sleep(slow()).await;
    assert_eq!(gates.map(|gate| gate.calls()), [2, 2], "a repeat joins the running call");
    gates.iter().for_each(|gate| gate.open());
    for saga in sagas {
        cluster.wait_for_state(saga.xid(), State::Ended).await;
        assert!(matches!(saga.run_to_end().await.unwrap(), SagaOutcome::Committed(_)));
    }
}
