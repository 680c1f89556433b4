//! The configuration shapes the requests of web steps, and says what their replies mean.

use std::{fs, io::Read as _, time::Duration};

use flate2::{Compression, read::GzEncoder};
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};
use verdict_client::{SagaStep, State};

use crate::{
    sagas::web_steps::{run, start, wait_for_error, xid},
    support::{Answer, Cluster, WebService, http, stdout},
};

/// A table of the manual, for this service.
fn from_manual(name: &str, service: &WebService) -> String {
    let heading = format!("[web.{name}]");
    let table =
        include_str!("../../../../docs/web-sagas.md").split(&heading).nth(1).unwrap().split("```").next().unwrap();
    heading + &table.replace("https://pay.example.org", &format!("http://{}", service.address))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_are_encoded_for_their_places_and_a_missing_one_refuses_the_saga() {
    let service = WebService::start().await;
    let rooms = r#"[web.rooms]
        action = "PUT URL/rooms/{$payload/room}?for={$result/1/id}"
        action_headers = { X-Note = "{$payload/note}" }
        action_fields = { key = "{$key}", price = "{$result/1/price}", notes = ["{{{$payload/note}}}", 2] }
        references = "payload"
        undo = "URL/free/{$payload/room}"
        undo_body = "none"
        undo_headers = { X-Keys = "{$action_key} {$undo_key}" }
        [web.stock]
        action = "GET URL/stock"
        undo = "none"
    "#;
    let config = from_manual("cards", &service) + &rooms.replace("URL", &format!("http://{}", service.address));
    let cluster = Cluster::start_with_config(&config).await;
    let mut charge = Vec::new();
    GzEncoder::new(&br#"{"id": "a&b", "price": 1.50}"#[..], Compression::fast()).read_to_end(&mut charge).unwrap();
    service.answer("charges", Answer::Gzip(charge));
    service.answer("stock", Answer::With(422, ""));
    let steps = |room: Value, note: &str| {
        json!([
            {"resource": "cards", "payload": {"amount": 1800, "metadata": {"order": "7&x=y"}}},
            {"resource": "rooms", "payload": {"room": room, "note": note}},
            {"resource": "stock"}])
    };
    let saga = xid(&run(&cluster, &steps(json!({"$result": "1/id"}), "\"{$key}")));
    cluster.wait_for_state(saga, State::Ended).await;
    let form = Some("application/x-www-form-urlencoded");
    let booking = format!(r#"{{"key":"{saga}/2","notes":["{{\"{{$key}}}}",2],"price":1.50}}"#);
    let seen = service.seen();
    let find = |line| seen.iter().find(|it| it.line == line).unwrap_or_else(|| panic!("{line}: {seen:?}"));
    for (line, kind, body) in [
        ("POST /charges", form, "amount=1800&metadata%5Border%5D=7%26x%3Dy"),
        ("PUT /rooms/a%26b?for=a%26b", Some("application/json"), &booking),
        ("GET /stock", None, ""),
        ("POST /free/a%26b", None, ""),
        ("POST /refunds", form, "charge=a%26b&metadata%5Bnote%5D=refund%20of%201800"),
    ] {
        let request = find(line);
        assert_eq!((request.headers.get("content-type").map(|it| it.to_str().unwrap()), &*request.body), (kind, body));
    }
    assert_eq!(find("PUT /rooms/a%26b?for=a%26b").headers["x-note"], "\"{$key}");
    assert_eq!(find("POST /free/a%26b").headers["content-length"], "0");
    assert_eq!(find("POST /free/a%26b").headers["x-keys"], format!("{saga}/2 {saga}/2/undo"));

    for (steps, hint) in [
        (steps(json!(".."), "a"), "{$payload/room}"),
        (steps(json!(7), "a\r\nb: c"), "x-note"),
        (json!([{"resource": "rooms", "payload": {"room": 7, "note": "a"}}]), "{$result/1/"),
        (json!([{"resource": "cards", "payload": {}}]), "its undo cannot be sent"),
        (json!([{"resource": "cards", "payload_text": "amount=1"}]), "JSON object"),
    ] {
        let refused = http(&cluster.http[&1], "POST /v1/sagas", &[], &json!({"steps": steps}).to_string());
        assert!(refused.status == 400 && refused.body.contains(hint), "{steps}: {refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_value_in_the_reply_decides_and_a_reply_that_cannot_be_read_does_not_full_tier() {
    let service = WebService::start().await;
    let cluster = Cluster::start_with_config(&(from_manual("checkout", &service) + &service.table("ship"))).await;
    service.answer("payments", Answer::With(200, r#"{"resultCode": "Refused"}"#));
    let declined = run(&cluster, &json!([{"resource": "checkout"}, {"resource": "ship"}]));
    assert!(declined["reason"]["text"].as_str().unwrap().contains("Refused"), "{declined}");
    cluster.wait_for_state(xid(&declined), State::Ended).await;

    service.answer("payments", Answer::RetryAfter(202, "3"));
    let saga = start(&cluster, &["checkout", "ship"]);
    wait_for_error(&cluster, saga, "Retry-After").await;
    for (status, body, error) in [
        (422, r#"{"errorCode": 704}"#, "704 at"),
        (200, "<html>", "not JSON"),
        (200, r#"{"resultCode": "Received"}"#, "Received"),
    ] {
        service.answer("payments", Answer::With(status, body));
        wait_for_error(&cluster, saga, error).await;
    }
    assert_eq!(service.lines(), ["POST /payments"]);
    assert!(service.seen().windows(2).any(|pair| pair[1].at - pair[0].at >= Duration::from_secs(3)));
    service.answer("ship", Answer::With(422, ""));
    service.answer("reversals", Answer::With(400, r#"{"error": {"code": "other"}}"#));
    service.answer("payments", Answer::With(200, r#"{"resultCode": "Authorised", "id": 7}"#));
    wait_for_error(&cluster, saga, "other").await;
    service.answer("reversals", Answer::With(400, r#"{"error": {"code": "already_reversed"}}"#));
    cluster.wait_for_state(saga, State::Ended).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_that_was_sent_is_not_refused_after_a_change_of_the_configuration() {
    let service = WebService::start().await;
    let cluster = Cluster::start_with_config(&service.table("pay")).await;
    service.answer("pay", Answer::With(503, ""));
    let body = json!({"steps": [{"resource": "pay", "payload": {}}], "wait": "0s"}).to_string();
    let post = || xid(&http(&cluster.http[&1], "POST /v1/sagas", &[("Idempotency-Key", "a")], &body).ok());
    let saga = post();
    wait_for_error(&cluster, saga, "503").await;
    service.answer("charge", Answer::With(400, "the key was used for another request"));
    reconfigure(&cluster, "/pay'", "/charge'\nkey_form = 'uuid'\nkey_header = 'Other'");
    wait_for_error(&cluster, saga, "configuration has changed").await;
    assert!(service.seen().iter().all(|request| request.key() == format!("{saga}/1")));
    reconfigure(&cluster, "/charge'", "/pay/{$payload/account}'");
    wait_for_error(&cluster, saga, "no value at {$payload/account}").await;
    assert_eq!(post(), saga);
    assert!(cluster.client().get(saga).await.unwrap().decision.is_none());
}

fn reconfigure(cluster: &Cluster, old: &str, new: &str) {
    for node in 1..=3 {
        fs::write(cluster.config(node), fs::read_to_string(cluster.config(node)).unwrap().replace(old, new)).unwrap();
        kill_process(cluster.pid(node), Signal::HUP).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_have_their_forms_and_only_declared_references_are_filled_in() {
    let service = WebService::start().await;
    let pay = service.table("pay") + "key_form = 'uuid'\nkey_field = 'key'\n";
    let mail = service.table("mail") + "key_form = 'quoted'\nreferences = 'declared'\n";
    let cluster = Cluster::start_single(&(pay + &mail + &service.table("ship"))).await;
    service.answer("pay", Answer::With(200, r#"{"id": 7, "secret": "a"}"#));
    let note = json!({"$result": "1/secret"});
    let steps = json!([
        {"resource": "pay", "payload": {"key": "the user's"}},
        {"resource": "mail", "payload": note},
        {"resource": "ship", "payload_text": note.to_string()},
        {"resource": "ship", "payload": {"note": note}, "references": {"charge": "1/id"}}]);
    let (saga, mut seen) = (xid(&run(&cluster, &steps)), service.seen());
    seen.dedup_by(|one, other| one.key() == other.key());
    let bodies: Vec<Value> = seen.iter().map(|request| request.body.parse().unwrap()).collect();
    assert_eq!(bodies, [json!({"key": seen[0].key()}), note.clone(), note.clone(), json!({"note": note, "charge": 7})]);
    assert_eq!(seen[0].key().parse::<uuid::Uuid>().unwrap().get_version_num(), 4);
    assert_eq!(seen[1].key(), format!("\"{saga}/2\""));
    for (resource, to, source) in
        [("mail", "a", "2/id"), ("mail", "a", "id"), ("mail", "a/b", "1"), ("seats", "a", "1")]
    {
        let body = json!({"steps": [{"resource": "pay"}, {"resource": resource, "references": {to: source}}]});
        let refused = http(&cluster.http[&1], "POST /v1/sagas", &[], &body.to_string());
        assert!(refused.status == 400 && refused.body.contains("step 2"), "{body}: {refused:?}");
    }

    // Sagas share entries. Their notes have no answers, and must not take the refusals of others.
    let client = cluster.client();
    let copies = (0..20).map(async |_| {
        let mut saga = client.saga("one order");
        saga.step(SagaStep::new("ship", &1)).unwrap();
        saga.submit().await.unwrap().xid
    });
    assert!(futures_util::future::join_all(copies).await.windows(2).all(|pair| pair[0] == pair[1]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_gets_headers_and_redirected_results_and_a_missing_value_shows_at_once() {
    let service = WebService::start().await;
    let undos = [("rooms", "{$location}"), ("pay", "/refund/{id}"), ("ship", "/recall/{$header/X-Id}")];
    let tables = undos.map(|(name, path)| service.table(name).replace(&format!("/undo-{name}"), path));
    let mut cluster = Cluster::start_with_config(&format!("approval = 'signal'\n{}", tables.concat())).await;
    assert_eq!(run(&cluster, &json!([{"resource": "pay"}]))["outcome"], "COMMITTED");
    assert!(stdout(&cluster.run(1, &["doctor"])).contains("its undo cannot be sent: there is no value at {id}"));

    service.answer("rooms", Answer::Header(201, "location", "http://elsewhere.invalid/bookings/a%20b?v=1"));
    service.answer("ship", Answer::Header(200, "x-id", "a/b"));
    service.answer("pay", Answer::Header(303, "location", "/result"));
    service.answer("result", Answer::With(200, "<html>Please log in"));
    let saga = start(&cluster, &["rooms", "pay", "ship", "approval"]);
    wait_for_error(&cluster, saga, "status 303").await;
    service.answer("result", Answer::With(200, r#"{"id": 7}"#));
    cluster.wait_for_status(saga, "it is shipped", |status| status.branches[2].vote.is_some()).await;
    cluster.kill(cluster.leader().await);
    _ = cluster.client().resume(saga).rollback("no").await.unwrap();
    cluster.wait_for_state(saga, State::Ended).await;
    let last = ["GET /result", "POST /ship", "POST /recall/a%2Fb", "POST /refund/7", "POST /bookings/a%20b?v=1"];
    assert!(service.lines().ends_with(&last.map(String::from)), "{:?}", service.lines());
}
