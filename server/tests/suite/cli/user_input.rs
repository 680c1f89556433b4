//! Text and files as users write them.

use std::{fs, time::Duration};

use crate::support::{Cluster, Shop, http, stderr, stdout};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reason_puts_no_escape_code_and_no_line_into_the_output_or_the_log() {
    const REASON: &str = "\u{1b}[31m\u{9b}2J\r\nforged";
    let cluster = Cluster::start().await;
    let run = |arguments: &[&str]| stdout(&cluster.run(1, arguments));
    let xid = cluster.client().begin(Duration::from_secs(600)).await.unwrap().xid().to_string();
    run(&["resource", "add", "hotel", "stream", "--reason", REASON]);
    for text in [
        run(&["tx", "resolve", &xid, "--outcome", "aborted", "--reason", REASON]),
        run(&["tx", "watch", &xid]),
        run(&["tx", "watch", &xid, "-o", "json"]),
        run(&["audit", "-o", "wide"]),
        run(&["audit", "-o", "json"]),
        (1..=3).map(|node| cluster.log(node)).collect::<String>(),
    ] {
        assert!(text.contains("forged") && !text.contains(['\u{1b}', '\u{9b}', '\r']), "{text:?}");
        assert!(!text.lines().any(|line| line.trim_start().starts_with("forged")), "{text:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_may_have_a_byte_order_mark_and_its_errors_name_the_field() {
    let cluster = Cluster::start_single("").await;
    let post = |path: &str, body: &str| http(&cluster.http[&1], &format!("POST /v1/transactions{path}"), &[], body);
    let begun = post("", "\u{feff}{\"timeout\": \"30s\"}").ok();
    let resolve = format!("/{}/resolve", begun["xid"].as_str().unwrap());
    for (path, body, field) in [
        ("", r#"{"commit": "yes"}"#, "commit: "),
        ("", r#"{"branches": [{"resource": "seats", "payload": 7}]}"#, "branches[0].payload: "),
        (resolve.as_str(), r#"{"outcome": "ABORTED", "reason": 7}"#, "reason: "),
        (resolve.as_str(), r#"{"outcome": "ABORTED"}"#, "missing field `reason`"),
    ] {
        let reply = post(path, body);
        assert!(reply.status == 400 && reply.json()["detail"].as_str().unwrap().starts_with(field), "{reply:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_byte_order_mark_changes_no_configuration_certificate_or_settings() {
    let mut shop = Shop::open().await;
    shop.kill();
    fs::write(shop.path("limits.toml"), "[limits]\nkeys = 4711\n").unwrap();
    let configs = ["node-1/node.toml", "node-2/node.toml", "node-3/node.toml", "limits.toml"];
    for file in configs.into_iter().chain(["ca.pem", "ca.key", "admin.pem", "admin.key"]) {
        let path = shop.path(file);
        fs::write(&path, format!("\u{feff}{}", fs::read_to_string(&path).unwrap())).unwrap();
    }
    shop.start().await;
    shop.create("client", "checkout");
    let applied = shop.as_admin(&["apply", "--yes", "-f", shop.path("limits.toml").to_str().unwrap()]);
    assert!(stdout(&applied).contains("is now 4711"), "{}", stderr(&applied));
}
