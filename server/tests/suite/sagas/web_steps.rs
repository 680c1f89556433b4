//! Steps of sagas at HTTP services that know nothing of Verdict.

use std::{collections::BTreeSet, fs, sync::Arc, time::Duration};

use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{
        ServerConfig,
        crypto::ring,
        pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    },
};
use verdict_client::{Outcome, State, Xid};
use verdict_testkit::database_server::new_certificates;

use crate::support::{Answer, Cluster, WebService, free_addresses, http, name, stderr};

/// Returns the reply when the saga has an outcome.
pub(crate) fn run(cluster: &Cluster, steps: &Value) -> Value {
    http(&cluster.http[&1], "POST /v1/sagas", &[], &json!({"steps": steps, "wait": "20s"}).to_string()).ok()
}

pub(crate) fn start(cluster: &Cluster, resources: &[&str]) -> Xid {
    let steps: Vec<_> = resources.iter().map(|resource| json!({"resource": resource, "payload": {}})).collect();
    let body = json!({"steps": steps, "wait": "0s"}).to_string();
    xid(&http(&cluster.http[&1], "POST /v1/sagas", &[], &body).ok())
}

pub(crate) fn xid(saga: &Value) -> Xid {
    Xid::parse(saga["xid"].as_str().unwrap()).unwrap()
}

pub(crate) async fn wait_for_error(cluster: &Cluster, xid: Xid, text: &str) {
    cluster
        .wait_for_status(xid, text, |status| status.branches.iter().any(|step| step.last_error.contains(text)))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn payloads_and_results_pass_unchanged_and_a_refusal_undoes_the_steps_before_it() {
    let service = WebService::start().await;
    let rooms = format!(
        "[web.rooms]\naction = 'PUT http://{0}/rooms'\nundo = 'DELETE http://{0}/free/{{id}}'\n",
        service.address
    );
    let (pay, mail) = (service.table("pay"), service.table("mail"));
    let searches = "references = 'payload'\n";
    let cluster = Cluster::start_with_config(&format!(
        "{rooms}undone = [404]\n{pay}undo_body = 'result'\n{searches}{mail}{searches}"
    ))
    .await;
    service.answer("rooms", Answer::With(201, r#"{"id": "a/b", "price": 12345678901234567890.10}"#));
    service.answer("pay", Answer::With(200, r#"{"charge": 7}"#));
    let body = r#"{"steps": [
        {"resource": "rooms", "payload": {"z": 1.50, "a": null}, "kind": null},
        {"resource": "pay", "payload": {"amount": {"$result": "1/price"}}},
        {"resource": "mail", "payload_text": "a=b"}], "time_limit": null, "wait": "20s"}"#;
    let post = |node, key| http(&cluster.http[&node], "POST /v1/sagas", &[("Idempotency-Key", key)], body);

    let reply = post(1, "first");
    let first = xid(&reply.ok());
    assert!(reply.json()["outcome"] == "COMMITTED" && reply.body.contains("12345678901234567890.10"), "{reply:?}");
    assert_eq!(xid(&post(2, "first").ok()), first);
    let seen: BTreeSet<_> = service.seen().iter().map(|it| (it.key().to_owned(), it.body.clone())).collect();
    let bodies = [r#"{"z": 1.50, "a": null}"#, r#"{"amount":12345678901234567890.10}"#, "a=b"];
    assert_eq!(seen, (1..).zip(bodies).map(|(step, body)| (format!("{first}/{step}"), body.to_owned())).collect());

    service.answer("mail", Answer::With(422, "no such address"));
    service.answer("free", Answer::With(404, ""));
    let refused = post(3, "second").ok();
    let reason = &refused["reason"];
    assert_eq!(
        (&reason["text"], &reason["source_code"]),
        (&json!("step 3 (mail) refused: no such address"), &json!("422")),
        "{refused}"
    );
    cluster.wait_for_state(xid(&refused), State::Ended).await;
    assert_eq!(service.lines()[3..], ["PUT /rooms", "POST /pay", "POST /mail", "POST /undo-pay", "DELETE /free/a%2Fb"]);
    let refund = service.seen().into_iter().find(|request| request.line == "POST /undo-pay").unwrap();
    assert_eq!((refund.key(), refund.body.as_str()), (&*format!("{}/2/undo", xid(&refused)), r#"{"charge": 7}"#));

    let before = service.seen().len();
    let dangling = run(
        &cluster,
        &json!([{"resource": "seats", "payload": "A3"}, {"resource": "pay", "payload": {"$result": "1/id"}}]),
    );
    assert_eq!((&dangling["reason"]["source_code"], service.seen().len()), (&json!("INVALID_REFERENCE"), before));
    for step in [
        json!({"resource": "mail", "payload": {"$result": "1.id"}}),
        json!({"resource": "mail", "payload": {"$result": "1/id"}, "after": []}),
        json!({"resource": "mail", "payload": {"$result": "7/id"}, "kind": "RETRIABLE"}),
    ] {
        let body = json!({"steps": [{"resource": "pay"}, step]}).to_string();
        let refused = http(&cluster.http[&1], "POST /v1/sagas", &[], &body);
        assert!(refused.status == 400 && refused.body.contains("step 2 (mail)"), "{body}: {refused:?}");
    }
    let mut transaction = cluster.client().transaction();
    transaction.add(name("pay"), "{}".into()).unwrap();
    assert!(transaction.commit().await.is_err_and(|error| error.to_string().contains("saga")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_undoes_a_step_only_after_its_answer_and_never_sends_the_next() {
    let service = WebService::start().await;
    let mut cluster = Cluster::start_with_config(&["rooms", "pay", "mail"].map(|it| service.table(it)).concat()).await;
    service.answer("pay", Answer::Later);
    let saga = start(&cluster, &["rooms", "pay", "mail"]);
    let payments = || service.seen().iter().filter(|request| request.line == "POST /pay").count();
    cluster.wait_for("the payment is sent", |_| payments() > 0).await;
    assert_eq!(cluster.client().resume(saga).rollback("too slow").await.unwrap().outcome, Outcome::Aborted);

    cluster.kill(cluster.leader().await);
    let before = payments();
    cluster.wait_for("the new leader repeats the payment", |_| payments() > before).await;
    assert_eq!(service.lines(), ["POST /rooms", "POST /pay"]);
    service.answer("pay", Answer::With(200, "{}"));
    cluster.wait_for_state(saga, State::Ended).await;
    let mut lines = service.lines();
    // A copy of the payment may arrive at any time.
    lines.retain(|line| line != "POST /pay");
    assert_eq!(lines, ["POST /rooms", "POST /undo-pay", "POST /undo-rooms"]);
    assert!(service.seen().iter().all(|it| it.line != "POST /pay" || it.key() == format!("{saga}/2")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pivot_that_was_sent_decides_in_spite_of_a_cancel() {
    let service = WebService::start().await;
    let cluster = Cluster::start_with_config(&service.table("ticket")).await;
    service.answer("ticket", Answer::Later);
    let body = json!({"steps": [{"resource": "ticket", "kind": "PIVOT"}], "wait": "0s"}).to_string();
    let saga = xid(&http(&cluster.http[&1], "POST /v1/sagas", &[], &body).ok());
    cluster.wait_for("the pivot is sent", |_| !service.seen().is_empty()).await;
    let cancelled = http(&cluster.http[&2], &format!("POST /v1/sagas/{saga}/cancel"), &[], "");
    assert!(cancelled.status == 503 && cancelled.body.contains("pivot"), "{cancelled:?}");
    service.answer("ticket", Answer::With(200, "{}"));
    assert_eq!(cluster.wait_for_state(saga, State::Ended).await.decision.unwrap().outcome, Outcome::Committed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_statuses_are_repeated_after_the_pause_that_the_service_asks_for() {
    let (service, folder) = (WebService::start().await, tempfile::tempdir().unwrap());
    let secret = folder.path().join("token");
    fs::write(&secret, "Bearer first\n").unwrap();
    let config = format!("{}header_files = {{ Authorization = {secret:?} }}\n", service.table("pay"));
    let cluster = Cluster::start_with_config(&config).await;
    service.answer("pay", Answer::With(401, "the token\nhas expired"));
    let saga = start(&cluster, &["pay"]);
    wait_for_error(&cluster, saga, "status 401: the token has expired").await;
    assert_eq!(service.seen()[0].headers["authorization"], "Bearer first");
    fs::write(&secret, "Bearer second\n").unwrap();
    cluster
        .wait_for("the new secret", |_| service.seen().last().unwrap().headers["authorization"] == "Bearer second")
        .await;

    service.answer("pay", Answer::RetryAfter(503, "3"));
    wait_for_error(&cluster, saga, "Retry-After").await;
    service.answer("pay", Answer::With(200, "{}"));
    assert_eq!(cluster.wait_for_state(saga, State::Ended).await.decision.unwrap().outcome, Outcome::Committed);
    let seen = service.seen();
    assert!(seen.windows(2).any(|pair| pair[1].at - pair[0].at >= Duration::from_secs(3)), "{seen:?}");
    assert!((1..=3).all(|node| !cluster.log(node).contains("Bearer")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_is_added_without_a_restart_and_its_certificate_is_verified() {
    let (service, folder) = (WebService::start().await, tempfile::tempdir().unwrap());
    let file = |name: &str| folder.path().join(name);
    fs::write(file("other.pem"), new_certificates().unwrap().remove(0).1).unwrap();
    new_certificates().unwrap().into_iter().for_each(|(name, text)| fs::write(file(&name), text).unwrap());
    let chain = vec![CertificateDer::from_pem_file(file("server.pem")).unwrap()];
    #[allow(deprecated, reason = "the program is built with ring")]
    let tls =
        ServerConfig::builder_with_provider(ring::default_provider().into()).with_safe_default_protocol_versions();
    let key = PrivateKeyDer::from_pem_file(file("server.key")).unwrap();
    let acceptor =
        TlsAcceptor::from(Arc::new(tls.unwrap().with_no_client_auth().with_single_cert(chain, key).unwrap()));
    let (address, plain) = (free_addresses(1).remove(0), service.address.clone());
    let listener = TcpListener::bind(&address).await.unwrap();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let (handshake, plain) = (acceptor.accept(socket), TcpStream::connect(plain.clone()));
            tokio::spawn(async { copy_bidirectional(&mut handshake.await?, &mut plain.await?).await });
        }
    });

    let cluster = Cluster::start().await;
    let added = cluster.run(1, &["resource", "add", "pay", "web"]);
    assert!(added.status.success(), "{}", stderr(&added));
    let saga = start(&cluster, &["pay"]);
    wait_for_error(&cluster, saga, "no table [web.pay]").await;
    let configure = |ca: &str| {
        for node in 1..=3 {
            let old = fs::read_to_string(cluster.config(node)).unwrap();
            let table = format!("[web.pay]\naction = 'https://{address}/pay'\nundo = 'none'\nca = {:?}\n", file(ca));
            fs::write(cluster.config(node), old.split("[web.pay]").next().unwrap().to_owned() + &table).unwrap();
            kill_process(cluster.pid(node), Signal::HUP).unwrap();
        }
    };
    configure("other.pem");
    wait_for_error(&cluster, saga, "certificate").await;
    assert!(service.seen().is_empty());
    configure("ca.pem");
    assert_eq!(cluster.wait_for_state(saga, State::Ended).await.decision.unwrap().outcome, Outcome::Committed);
    assert_eq!(service.lines(), ["POST /pay"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_that_is_undone_by_hand_while_its_undo_runs_is_reported() {
    let service = WebService::start().await;
    let cluster = Cluster::start_with_config(&format!("{}{}", service.table("pay"), service.table("ship"))).await;
    service.answer("ship", Answer::With(422, "no stock"));
    service.answer("undo-pay", Answer::Later);
    let saga = start(&cluster, &["pay", "ship"]);
    cluster.wait_for("the undo runs", |_| service.lines().contains(&"POST /undo-pay".to_owned())).await;
    let flags = ["--branch", "1", "--ended", "done", "--by", "ada", "--reason", "refunded by phone"];
    let resolved = cluster.run(1, &[&["tx", "resolve", &saga.to_string()], &flags[..]].concat());
    assert!(resolved.status.success(), "{}", stderr(&resolved));
    service.answer("undo-pay", Answer::With(200, "{}"));
    let twice = Some(verdict_client::Settlement::HeuristicMixed);
    cluster
        .wait_for_status(saga, "it is reported", |status| {
            status.branches.first().is_some_and(|it| it.settlement == twice)
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reply_that_is_too_long_aborts_the_saga_at_once_and_is_undone() {
    let service = WebService::start().await;
    let cluster = Cluster::start_with_config(&service.table("pay")).await;
    service.answer("pay", Answer::With(200, "x".repeat(65_536).leak()));
    let saga = run(&cluster, &json!([{"resource": "pay"}]));
    assert_eq!(saga["reason"]["source_code"], "RESULT_TOO_LONG", "{saga}");
    cluster.wait_for_state(xid(&saga), State::Ended).await;
    assert_eq!(service.lines(), ["POST /pay", "POST /undo-pay"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pivots_reply_that_is_too_long_is_an_error_until_a_cancel_gives_up_the_result() {
    let service = WebService::start().await;
    let cluster = Cluster::start_with_config(&service.table("ticket")).await;
    service.answer("ticket", Answer::With(200, "x".repeat((256 << 10) + 1).leak()));
    let body = json!({"steps": [{"resource": "ticket", "kind": "PIVOT"}], "wait": "0s"}).to_string();
    let saga = xid(&http(&cluster.http[&1], "POST /v1/sagas", &[], &body).ok());
    wait_for_error(&cluster, saga, "too long to keep").await;
    let cancelled = http(&cluster.http[&2], &format!("POST /v1/sagas/{saga}/cancel"), &[], "").ok();
    assert_eq!(cancelled["outcome"], "COMMITTED", "{cancelled}");
    cluster.wait_for_state(saga, State::Ended).await;
    let ended = http(&cluster.http[&1], &format!("GET /v1/sagas/{saga}"), &[], "").ok();
    assert!(ended["calls"].to_string().contains("too long to keep"), "{ended}");
    assert_eq!(service.lines(), ["POST /ticket"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_web_service_keeps_its_kind_until_its_steps_have_ended() {
    let service = WebService::start().await;
    let cluster = Cluster::start_with_config(&format!("approval = 'signal'\n{}", service.table("pay"))).await;
    let (saga, file) = (start(&cluster, &["pay", "approval"]), cluster.config(1).with_file_name("settings.toml"));
    cluster.wait_for("the payment is sent", |_| !service.seen().is_empty()).await;
    fs::write(&file, "[resources]\napproval = 'signal'\npay = 'signal'\n").unwrap();
    let change = || cluster.run(1, &["apply", "--yes", "-f", file.to_str().unwrap()]);
    assert!(stderr(&change()).contains("cannot change from web to signal"));
    _ = cluster.client().resume(saga).rollback("cancelled").await.unwrap();
    cluster.wait_for_state(saga, State::Ended).await;
    assert_eq!(service.lines(), ["POST /pay", "POST /undo-pay"]);
    assert!(change().status.success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_early_approval_does_not_start_the_time_of_the_next_step() {
    let service = WebService::start().await;
    let cluster = Cluster::start_single(&format!("approval = 'signal'\n{}", service.table("pay"))).await;
    service.answer("pay", Answer::Later);
    let steps = json!([{"resource": "pay"}, {"resource": "approval"}, {"resource": "seats", "give_up_after": "3s"}]);
    let post = |path: &str, body: Value| {
        http(&cluster.http[&1], &format!("POST /v1/sagas{path}"), &[], &body.to_string()).ok()
    };
    let saga = xid(&post("", json!({"steps": steps, "wait": "0s"})));
    post(&format!("/{saga}/signal"), json!({"approve": true}));
    tokio::time::sleep(Duration::from_secs(3)).await;
    let seats = &cluster.control("seats").prepare;
    seats.close();
    service.answer("pay", Answer::With(200, "{}"));
    seats.wait_for_calls(1).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    seats.open();
    assert_eq!(cluster.wait_for_state(saga, State::Ended).await.decision.unwrap().outcome, Outcome::Committed);
}
