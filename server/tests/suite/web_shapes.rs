//! The configuration shapes the requests of web steps, and says what their replies mean.

use std::{fs, io::Read as _, time::Duration};

use flate2::{Compression, read::GzEncoder};
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};
use verdict_client::State;

use crate::{
    support::{Answer, Cluster, WebService, http},
    web_steps::{run, start, wait_for_error, xid},
};

/// A table of the manual, for this service.
fn from_manual(name: &str, service: &WebService) -> String {
    let heading = format!("[web.{name}]");
    let table = include_str!("../../../docs/web-sagas.md").split(&heading).nth(1).unwrap().split("```").next().unwrap();
    heading + &table.replace("https://pay.example.org", &format!("http://{}", service.address))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_are_encoded_for_their_places_and_a_missing_one_refuses_the_saga() {
    let service = WebService::start().await;
    let rooms = r#"[web.rooms]
        action = "PUT URL/rooms/{$payload/room}?for={$result/1/id}"
        action_headers = { X-Note = "{$payload/note}" }
        action_fields = { key = "{$key}", price = "{$result/1/price}", notes = ["{{{$payload/note}}}", 2] }
        undo = "URL/free/{$payload/room}"
        undo_body = "none"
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
async fn a_value_in_the_reply_decides_and_a_reply_that_cannot_be_read_does_not() {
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
    for node in 1..=3 {
        let old = fs::read_to_string(cluster.config(node)).unwrap();
        fs::write(cluster.config(node), old.replace("/pay'", "/pay/{$payload/account}'")).unwrap();
        kill_process(cluster.pid(node), Signal::HUP).unwrap();
    }
    wait_for_error(&cluster, saga, "no value at {$payload/account}").await;
    assert_eq!(post(), saga);
    assert!(cluster.client().get(saga).await.unwrap().decision.is_none());
}
