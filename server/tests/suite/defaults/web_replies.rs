//! What a web step sends, and which replies count as its success.

use serde_json::json;
use verdict_client::State;

use crate::{
    sagas::web_steps::{run, start, wait_for_error},
    support::{Answer, Cluster, WebService, http},
};

const LOGIN: &str = "\u{feff}\n<!DOCTYPE html><title>Sign in</title>";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_customers_note_reads_no_earlier_result() {
    let service = WebService::start().await;
    let cluster = Cluster::start_single(&(service.table("pay") + &service.table("mail"))).await;
    service.answer("pay", Answer::With(200, r#"{"card": "tok_4242"}"#));
    let steps = |note| json!([{"resource": "pay"}, {"resource": "mail", "payload": {"items": [{"note": note}]}}]);

    let body = json!({"steps": steps(json!({"$result": "1"}))}).to_string();
    let refused = http(&cluster.http[&1], "POST /v1/sagas", &[], &body);
    assert!(refused.status == 400 && refused.body.contains("references"), "{refused:?}");
    assert!(service.seen().is_empty());

    assert_eq!(run(&cluster, &steps(json!(r#"what is {"$result": "1"}?"#)))["outcome"], "COMMITTED");
    assert!(service.seen().iter().all(|request| !request.body.contains("tok_4242")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_web_page_is_no_success_unless_a_rule_says_so() {
    let service = WebService::start().await;
    let legacy = service.table("legacy") + "action_replies = [{ status = [200], means = 'done' }]\n";
    let tables = [service.table("pay"), service.table("flask"), service.table("mail"), legacy];
    let cluster = Cluster::start_single(&tables.concat()).await;
    service.answer("legacy", Answer::Html(LOGIN));
    service.answer("flask", Answer::Html("ok"));
    service.answer("mail", Answer::With(202, ""));
    let steps = json!([{"resource": "legacy"}, {"resource": "flask"}, {"resource": "mail"}]);
    assert_eq!(run(&cluster, &steps)["outcome"], "COMMITTED");

    service.answer("pay", Answer::Html(LOGIN));
    service.answer("undo-pay", Answer::Html(LOGIN));
    service.answer("mail", Answer::With(400, ""));
    let saga = start(&cluster, &["pay", "mail"]);
    wait_for_error(&cluster, saga, "to action_replies").await;
    service.answer("pay", Answer::With(200, "{}"));
    wait_for_error(&cluster, saga, "to undo_replies").await;
    service.answer("undo-pay", Answer::With(200, "{}"));
    cluster.wait_for_state(saga, State::Ended).await;
}
