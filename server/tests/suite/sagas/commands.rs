//! Sagas on the command line: keys in the place of xids, the words of lists, and cancels at the pivot.

use std::process::Output;

use serde_json::{Value, json};
use verdict_client::{SagaStep, State, Xid};

use crate::{
    sagas::web_steps::{wait_for_error, xid},
    support::{Answer, Cluster, STEADY_LEADER, WebService, free_addresses, http, name, stderr, stdout},
};

const APPROVAL: &str = "approval = 'signal'\n";

fn start(cluster: &Cluster, key: &str, steps: &Value) -> Xid {
    let body = json!({"steps": steps, "time_limit": "3d", "wait": "0s"}).to_string();
    xid(&http(&cluster.http[&1], "POST /v1/sagas", &[("Idempotency-Key", key)], &body).ok())
}

fn run(cluster: &Cluster, line: &str) -> Output {
    cluster.run(1, &line.split(' ').chain(["--timeout", "20s"]).collect::<Vec<_>>())
}

fn succeed(cluster: &Cluster, line: &str) -> String {
    let output = run(cluster, line);
    assert!(output.status.success(), "{line}: {}{}", stdout(&output), stderr(&output));
    stdout(&output)
}

async fn wait_for_line(cluster: &Cluster, command: &str, words: &[&str]) {
    let has_words = |line: &str| words.iter().all(|word| line.contains(word));
    cluster.wait_for(&format!("{command}: {words:?}"), |it| stdout(&run(it, command)).lines().any(has_words)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_of_any_form_names_its_saga() {
    let cluster = Cluster::start_single(APPROVAL).await;
    let steps = json!([{"resource": "approval"}]);
    let [new, old] = [cluster.client().new_xid(), cluster.expired_xid()].map(|xid| xid.to_string());
    for key in ["order-400", "8782c370-8c33-410a-917f-b9b27ba6d85c", &new, &old] {
        let saga = start(&cluster, key, &steps).to_string();
        wait_for_line(&cluster, "tx list --sagas", &[&saga, key, "waiting for approval", "step 1 (approval)"]).await;
        for command in ["show", "retry", "cancel"] {
            assert!(succeed(&cluster, &format!("tx {command} {key}")).contains(&saga));
        }
        wait_for_line(&cluster, "tx history", &[&saga, key, "ABORTED"]).await;
        wait_for_line(&cluster, &format!("tx show {key}"), &[&saga]).await;
    }

    let again = start(&cluster, "order-400", &steps).to_string();
    let namesake = start(&cluster, &again, &steps).to_string();
    assert!(!succeed(&cluster, &format!("tx show {again}")).contains(&namesake), "a known xid comes first");
    assert!(succeed(&cluster, "tx list -o json").contains(r#""key": "order-400""#));
    assert!(!succeed(&cluster, "tx list --after order-400").contains("order-400"));
    succeed(&cluster, "tx resolve order-400 --outcome aborted --reason test --dry-run");
    for command in ["tx show", "tx cancel", "tx forget --reason test", "tx thaw", "restore finish --aborted"] {
        let output = run(&cluster, &format!("{command} order-40"));
        assert!(output.status.code() == Some(2) && stderr(&output).contains("neither"), "{}", stderr(&output));
    }
    for invalid in [String::new(), "k".repeat(5_000)] {
        assert_eq!(run(&cluster, &format!("tx show {invalid}")).status.code(), Some(2));
    }
    assert!(succeed(&cluster, "tx signal order-400 --approve").contains(&again));
    assert!(succeed(&cluster, "tx watch order-400 -o json").contains("COMMITTED"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_finds_a_saga_that_is_being_undone_or_belongs_to_one_tenant() {
    let service = WebService::start().await;
    let cluster = Cluster::start_single(&format!("{APPROVAL}{}", service.table("rooms"))).await;
    service.answer("undo-rooms", Answer::With(503, ""));
    let saga = start(&cluster, "trip", &json!([{"resource": "rooms"}, {"resource": "approval"}])).to_string();
    wait_for_line(&cluster, "tx list", &["waiting for approval"]).await;
    succeed(&cluster, "tx cancel trip");
    wait_for_line(&cluster, "tx list", &["trip", "ABORTED, undoing, failing", "503"]).await;
    assert!(succeed(&cluster, "tx retry trip").contains(&saga));

    let [bank, shop] = cluster.create_tenants(["bank", "shop"]);
    let submit = async |token: &str| {
        let mut saga = cluster.client_with(token).saga("order");
        saga.step(SagaStep::raw(name("approval"), Default::default())).unwrap();
        saga.submit().await.unwrap().xid.to_string()
    };
    let of_bank = submit(&bank).await;
    assert!(succeed(&cluster, "tx show order").contains(&of_bank));
    let of_shop = submit(&shop).await;
    let error = stderr(&run(&cluster, "tx cancel order"));
    assert!(error.contains(&format!("{of_bank} (tenant bank)")) && error.contains(&of_shop), "{error}");
    for command in ["show order", "list --sagas"] {
        assert!(succeed(&cluster, &format!("tx {command} --token={shop}")).contains(&of_shop));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancel_reports_that_the_pivot_is_deciding() {
    let service = WebService::start().await;
    let cluster = Cluster::start_single(&service.table("pay")).await;
    service.answer("pay", Answer::Later);
    let saga = start(&cluster, "order", &json!([{"resource": "pay", "kind": "PIVOT"}]));
    cluster.wait_for("it is sent", |_| service.count("POST /pay") > 0).await;
    let is_explained = |cluster: &Cluster| {
        let output = cluster.run(1, &["tx", "cancel", "order", "--timeout", "1s"]);
        assert_eq!(output.status.code(), Some(3), "{}", stderr(&output));
        stderr(&output).starts_with("verdict: the pivot is deciding")
    };
    cluster.wait_for("the cancel names the pivot", is_explained).await;
    service.answer("pay", Answer::With(200, "{}"));
    cluster.wait_for_state(saga, State::Ended).await;
    assert!(stdout(&run(&cluster, "tx cancel order")).contains("COMMITTED"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parked_cancel_aborts_a_saga_whose_pivot_was_never_sent() {
    let pay =
        format!("[web.pay]\naction = 'http://{}/pay'\nundo = 'none'\nkey_lifetime = '4s'\n", free_addresses(1)[0]);
    let cluster = Cluster::start_single(&(pay + STEADY_LEADER)).await;
    let saga = start(&cluster, "order", &json!([{"resource": "pay", "kind": "PIVOT"}]));
    wait_for_error(&cluster, saga, "parked").await;
    wait_for_line(&cluster, "tx list", &["order", "needs an operator"]).await;
    assert!(succeed(&cluster, "parked cancel pay").contains("1 of 1"));
    cluster.wait_for_state(saga, State::Ended).await;
}
