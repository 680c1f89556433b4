//! An abort sends no web step that it can avoid, and a step without an answer is parked in the end.

use std::time::Duration;

use serde_json::json;
use tokio::{net::TcpListener, time::sleep};
use verdict_client::{Outcome, State, Xid};

use crate::{
    sagas::web_steps::{start, wait_for_error, xid},
    support::{Answer, Cluster, STEADY_LEADER, WebService, free_addresses, http, stderr, stdout},
};

/// Longer than the longest pause between attempts.
const QUIET: Duration = Duration::from_millis(2_500);

pub(crate) async fn cancel(cluster: &Cluster, saga: Xid) {
    assert_eq!(cluster.client().resume(saga).rollback("too slow").await.unwrap().outcome, Outcome::Aborted);
}

/// Waits until the calls of a step, such as `run: done`, are these.
pub(crate) async fn wait_for_calls(cluster: &Cluster, saga: Xid, step: u32, expected: &[&str]) {
    let shows_them = |_: &Cluster| {
        let saga = http(&cluster.http[&1], &format!("GET /v1/sagas/{saga}"), &[], "").json();
        let calls = saga["calls"].as_array().into_iter().flatten().filter(|call| call["step"] == step);
        calls.map(|call| format!("{}: {}", call["action"], call["state"]).replace('"', "")).eq(expected.iter().copied())
    };
    cluster.wait_for(&format!("{expected:?}"), shows_them).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_that_was_never_sent_is_not_sent_after_the_abort() {
    let (service, closed) = (WebService::start().await, free_addresses(1).remove(0));
    // It never completes a handshake.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let pay = service.table("pay").replace(&service.address, &closed);
    let ship = service.table("ship").replace(&service.address, &silent.local_addr().unwrap().to_string());
    let cluster = Cluster::start_with_config(&(service.table("rooms") + &pay + &ship.replace("http:", "https:"))).await;
    for (resource, error) in [("pay", "did not answer"), ("ship", "within")] {
        let saga = start(&cluster, &["rooms", resource]);
        wait_for_error(&cluster, saga, error).await;
        cancel(&cluster, saga).await;
        cluster.wait_for_state(saga, State::Ended).await;
        wait_for_calls(&cluster, saga, 2, &["run: never sent"]).await;
    }
    let payments = WebService::start_at(closed).await;
    sleep(QUIET).await;
    assert_eq!((payments.seen().len(), service.count("POST /undo-rooms")), (0, 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_without_an_answer_is_not_repeated_if_it_has_no_undo_or_a_safe_one() {
    let service = WebService::start().await;
    let config = "[web.alarm]\naction = 'none'\nundo = 'URL/alarm'\n[web.mail]\naction = 'URL/mail'\nundo = 'none'\n";
    let config = config.replace("URL", &format!("http://{}", service.address)) + &service.table("stock");
    let cluster = Cluster::start_with_config(&(config + "undo_is_safe = true\n")).await;
    cluster.wait_for_state(start(&cluster, &["alarm"]), State::Ended).await;
    for (resource, calls) in [("mail", &["run: may have happened"][..]), ("stock", &["run: given up", "undo: done"])] {
        service.answer(resource, Answer::Later);
        let saga = start(&cluster, &["alarm", resource]);
        cluster.wait_for("it is sent", |_| service.count(&format!("POST /{resource}")) > 0).await;
        cancel(&cluster, saga).await;
        cluster.wait_for_state(saga, State::Ended).await;
        wait_for_calls(&cluster, saga, 2, calls).await;
        let shown = stdout(&cluster.run(1, &["tx", "show", &saga.to_string()]));
        assert_eq!(shown.contains("may have happened: step 2"), resource == "mail", "{shown}");
    }
    assert!(stdout(&cluster.run(1, &["tx", "history", "-o", "json"])).contains("may have happened: step 2 (mail)"));
    assert_eq!(service.lines(), ["POST /mail", "POST /alarm", "POST /stock", "POST /undo-stock", "POST /alarm"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_majority_sends_nothing() {
    let service = WebService::start().await;
    let mut cluster = Cluster::start_with_config(&service.table("mail")).await;
    service.answer("mail", Answer::With(503, ""));
    wait_for_error(&cluster, start(&cluster, &["mail"]), "503").await;
    let leader = cluster.leader().await;
    (1..=3).filter(|node| *node != leader).for_each(|node| cluster.kill(node));
    sleep(QUIET).await;
    let sent = service.seen().len();
    sleep(QUIET).await;
    assert_eq!(service.seen().len(), sent);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parked_steps_outlast_their_leader_and_are_retried_or_resolved_together() {
    let service = WebService::start().await;
    let pay = service.table("pay") + "attempts = 2\nundo_earlier_when_parked = true\n";
    let ship = service.table("ship") + "references = 'payload'\n";
    let rule = "action_replies = [{ status = [500], header = 'Should-Retry', is = ['false'], means = 'park' }]\n";
    let mut cluster = Cluster::start_with_config(&(service.table("rooms") + &pay + &ship + rule)).await;
    service.answer("pay", Answer::With(404, "no such page"));
    service.answer("ship", Answer::Header(500, "should-retry", "false"));
    let sagas @ [kept, paid, shipped] = ["pay", "pay", "ship"].map(|last| start(&cluster, &["rooms", last]));
    for saga in sagas {
        wait_for_calls(&cluster, saga, 2, &["run: parked"]).await;
    }
    let sent = || ["POST /pay", "POST /ship"].map(|line| service.count(line));
    assert_eq!(sent(), [4, 1]);
    cancel(&cluster, paid).await;
    assert!(cluster.run(1, &["parked", "cancel", "ship"]).status.success());
    for saga in [paid, shipped] {
        wait_for_calls(&cluster, saga, 2, &["run: given up", "undo: parked"]).await;
    }
    wait_for_calls(&cluster, paid, 1, &["run: done", "undo: done"]).await;
    cluster.kill(cluster.leader().await);
    let leader = cluster.leader().await;
    sleep(QUIET).await;
    assert_eq!(sent(), [4, 1]);
    assert!(service.seen().iter().all(|request| request.key() != format!("{shipped}/1/undo")));

    let run = |arguments: &str| stdout(&cluster.run(leader, &arguments.split(' ').collect::<Vec<_>>()));
    let findings = run("doctor");
    assert!(findings.contains("pay: 2 steps are parked") && findings.contains("no such page"), "{findings}");
    assert!(findings.matches(" pay: ").count() == 1 && findings.contains("ship: `$result`"), "{findings}");
    assert!(http(&cluster.http[&leader], "GET /metrics", &[], "").body.contains("verdict_parked_steps 3"));
    assert_eq!(sagas.map(|saga| run("parked list pay").contains(&saga.to_string())), [true, true, false]);
    assert!(!cluster.run(leader, &["parked", "retry", "pai"]).status.success());
    service.answer("pay", Answer::With(200, "{}"));
    assert_eq!(run("parked retry pay").trim(), "retried 2 of 2 parked steps");
    assert_eq!(run("parked resolve ship --ended done --reason checked").trim(), "resolved 1 of 1 parked step");
    for saga in sagas {
        let outcome = cluster.wait_for_state(saga, State::Ended).await.decision.unwrap().outcome;
        assert_eq!(outcome == Outcome::Committed, saga == kept);
    }
    assert_eq!((sent(), service.count("POST /undo-pay")), ([6, 1], 1));
    let refunded = http(&cluster.http[&leader], &format!("GET /v1/sagas/{paid}"), &[], "").ok();
    assert!(refunded["calls"].as_array().unwrap().iter().all(|call| call["state"] == "done"), "{refunded}");
    assert_eq!(run("parked list").trim(), "no step is parked");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_kind_of_request_is_parked_when_its_key_expires_and_then_needs_force() {
    let service = WebService::start().await;
    let config = ["rooms", "pay", "ship"].map(|name| service.table(name) + "key_lifetime = '4s'\n").concat();
    let cluster = Cluster::start_with_config(&(config + &service.table("stock"))).await;
    service.answer("stock", Answer::With(402, ""));
    let answer = |status| ["pay", "undo-ship"].map(|segment| service.answer(segment, Answer::With(status, "")));
    answer(500);
    let mut sagas = vec![start(&cluster, &["rooms", "ship", "stock"])];
    for kind in ["STEP", "PIVOT", "RETRIABLE"] {
        let body = json!({"steps": [{"resource": "pay", "kind": kind}], "wait": "0s"}).to_string();
        sagas.push(xid(&http(&cluster.http[&1], "POST /v1/sagas", &[], &body).ok()));
    }
    for saga in &sagas {
        wait_for_error(&cluster, *saga, "parked: no final answer within the key's lifetime").await;
    }
    let resolved = stdout(&cluster.run(1, &["parked", "resolve", "pay", "--ended", "done", "--reason", "not charged"]));
    assert!(resolved.contains("resolved 0 of 3") && resolved.contains("--sagas committed"), "{resolved}");
    assert!(stderr(&cluster.run(1, &["tx", "cancel", &sagas[2].to_string()])).contains("is the pivot, and parked"));
    answer(200);
    for saga in sagas {
        assert!(stderr(&cluster.run(1, &["tx", "retry", &saga.to_string()])).contains("--force"));
        http(&cluster.http[&2], &format!("POST /v1/transactions/{saga}/retry"), &[], r#"{"force": true}"#).ok();
        // The undo of the room has waited, so its key is new.
        cluster.wait_for_state(saga, State::Ended).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_422_is_no_refusal_while_an_earlier_attempt_may_run() {
    let service = WebService::start().await;
    let rule = "action_replies = [{ status = [422], at = 'code', is = ['invalid'], means = 'refused' }]\n";
    let cluster = Cluster::start_single(&(service.table("pay") + rule)).await;
    service.answer("pay", Answer::With(504, ""));
    let body = json!({"steps": [{"resource": "pay", "longest_pause": "100ms"}], "wait": "0s"}).to_string();
    let saga = xid(&http(&cluster.http[&1], "POST /v1/sagas", &[], &body).ok());
    wait_for_error(&cluster, saga, "504").await;
    service.answer("pay", Answer::With(422, r#"{"code": 704}"#));
    wait_for_error(&cluster, saga, "parked: status 422 may not be a refusal").await;
    service.answer("pay", Answer::With(422, r#"{"code": "invalid"}"#));
    cluster.client().retry(saga).await.unwrap();
    assert_eq!(cluster.wait_for_state(saga, State::Ended).await.decision.unwrap().outcome, Outcome::Aborted);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_that_no_leader_can_have_sent_is_retried_without_force() {
    let closed = free_addresses(1).remove(0);
    let pay = format!("[web.pay]\naction = 'http://{closed}/pay'\nundo = 'none'\nkey_lifetime = '4s'\n");
    let mut cluster = Cluster::start_with_config(&(pay + STEADY_LEADER)).await;
    let inherited = start(&cluster, &["pay"]);
    cluster.kill_nodes();
    cluster.start_nodes();
    cluster.leader().await;
    cluster.wait_for("it listens", |it| std::net::TcpStream::connect(&it.http[&1]).is_ok()).await;
    let unsent = ["STEP", "PIVOT", "RETRIABLE"].map(|kind| {
        let body = json!({"steps": [{"resource": "pay", "kind": kind}], "wait": "0s"}).to_string();
        xid(&http(&cluster.http[&1], "POST /v1/sagas", &[], &body).ok())
    });
    for saga in unsent.into_iter().chain([inherited]) {
        wait_for_error(&cluster, saga, "parked: no final answer within the key's lifetime").await;
    }
    // The next leader learns from the log that they were never sent.
    assert!(cluster.run(1, &["cluster", "transfer-leader"]).status.success());
    let _service = WebService::start_at(closed).await;
    let retried = stdout(&cluster.run(1, &["parked", "retry", "pay"]));
    assert!(retried.contains("3 of 4") && retried.contains("--force"), "{retried}");
    for saga in unsent {
        assert_eq!(cluster.wait_for_state(saga, State::Ended).await.decision.unwrap().outcome, Outcome::Committed);
    }
}
