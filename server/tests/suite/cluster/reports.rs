//! What nodes and commands report about a cluster and its configuration.

use std::time::Duration;

use serde_json::Value;
use verdict_client::Outcome;

use crate::support::{Cluster, commit, http, stdout, verdict};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_finds_no_clock_fault_at_a_follower_without_a_leader() {
    let mut cluster = Cluster::start().await;
    let follower = cluster.all_but(cluster.leader().await)[0];
    for node in cluster.all_but(follower) {
        cluster.kill(node);
    }
    let reports_the_loss = |cluster: &Cluster| {
        let text = stdout(&cluster.run(follower, &["doctor"]));
        assert!(!text.contains("clock"), "{text}");
        text.contains("nothing commits")
    };
    cluster.wait_for("doctor reports the loss", reports_the_loss).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_restarted_node_serves_only_after_its_replay_full_tier() {
    let mut cluster = Cluster::start().await;
    let client = cluster.client();
    for _ in 0..300 {
        client.begin(Duration::from_secs(600)).await.unwrap();
    }
    cluster.kill_nodes();
    cluster.start_nodes();
    let serves = async || {
        let Ok(status) = client.cluster_status().await else { return false };
        // Nearly every entry opens a transaction.
        let is_serving = status.not_serving.is_none();
        assert!(!is_serving || status.open_transactions + 20 > status.last_index.min(300), "{status:?}");
        is_serving
    };
    cluster.wait_until("a node serves", serves).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn insecure_shows_at_the_start_in_the_status_and_in_the_console() {
    let mut cluster = Cluster::start().await;
    let status = |cluster: &Cluster| stdout(&cluster.run(1, &["cluster", "status"]));
    assert!(!status(&cluster).contains("insecure"));
    cluster.kill(2);
    cluster.environment.insert("VERDICT_INSECURE", "true".to_owned());
    cluster.start_node(2);
    cluster.wait_for_log(2, "insecure = true").await;
    cluster.wait_for("the status warns", |cluster| status(cluster).contains("without TLS (node 2)")).await;
    let page = |cluster: &Cluster| http(&cluster.http[&1], "GET /cluster", &[], "").body;
    cluster.wait_for("the console warns", |cluster| page(cluster).contains("insecure = true")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_connections_are_closed_and_work_goes_on() {
    let mut cluster = Cluster::start_attached().await;
    cluster.kill_nodes();
    cluster.environment.insert("VERDICT_MAX_CONNECTION_AGE", "2s".to_owned());
    cluster.start_nodes();
    cluster.leader().await;
    let streams = |cluster: &Cluster| -> usize {
        (1..=3).map(|node| cluster.log(node).matches("a participant connected").count()).sum()
    };
    let before = streams(&cluster);
    cluster.wait_for("the participants connect again and again", |cluster| streams(cluster) >= before + 9).await;
    assert_eq!(commit(cluster.client().transaction(), &["seats"], "work").await.outcome, Outcome::Committed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_batches_and_snapshots_are_measured() {
    let cluster = Cluster::start_with_config("[log]\nsnapshot_every = 10\n").await;
    for _ in 0..20 {
        _ = commit(cluster.client().transaction(), &["seats"], "work").await;
    }
    for metric in ["append_seconds", "batch_commands", "snapshot_seconds"] {
        let prefix = format!("verdict_{metric}_count ");
        let counts = |address: &String| {
            let text = http(address, "GET /metrics", &[], "").body;
            text.lines().any(|line| line.strip_prefix(prefix.as_str()).is_some_and(|count| count != "0"))
        };
        cluster.wait_for(metric, |cluster| cluster.http.values().any(counts)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_history_of_the_settings_has_each_change_and_no_other_action() {
    let cluster = Cluster::start().await;
    let run = |command: &str| {
        let output = verdict(command.split(' '))
            .args(["--node", cluster.nodes[&1].as_str()])
            .env("COLUMNS", "60")
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        stdout(&output)
    };
    run("resource add hotel stream");
    let xid = cluster.client().begin(Duration::from_secs(600)).await.unwrap().xid();
    run(&format!("tx resolve {xid} --outcome aborted --reason stuck"));
    run("resource add museum stream");
    let history: Vec<Value> = serde_json::from_str(&run("settings history -o json")).unwrap();
    assert_eq!(history.len(), 2, "{history:?}");
    assert_eq!(history[0]["version"], cluster.client().settings().await.unwrap().version);
    let hotel = &history[1]["version"];
    let (before, after) =
        (run(&format!("settings diff 0 {hotel} -o wide")), run(&format!("settings diff {hotel} -o wide")));
    assert!(before.contains("hotel") && !before.contains("museum"), "{before}");
    assert!(after.contains("museum") && !after.contains("hotel"), "{after}");
    assert_eq!(run("settings history -o wide").lines().count(), 3);
    assert!(run("settings history -o table").lines().count() > 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_without_a_timeout_use_that_of_the_cluster() {
    // Below the default of the cluster, and above the time for which a command waits.
    let cluster = Cluster::start_without("wallet", "[timeouts]\nvote = \"7s\"\nmax_vote = \"7s\"\n").await;
    let post =
        |path: &str, body: &str| http(&cluster.http[&1], &format!("POST /v1/transactions{path}"), &[], body).ok();
    assert_eq!(post("", r#"{"commit": true, "branches": [{"resource": "wallet"}]}"#)["outcome"], "ABORTED");
    let begun = post("", r#"{"branches": [{"resource": "seats", "payload": "work"}]}"#);
    assert_eq!(post(&format!("/{}/commit", begun["xid"].as_str().unwrap()), "")["outcome"], "COMMITTED");
    assert!(stdout(&cluster.run(1, &["tx", "commit", "seats=work"])).starts_with("COMMITTED"));
}
