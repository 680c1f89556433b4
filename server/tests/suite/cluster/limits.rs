//! The cluster's limits, which `verdict cluster limits` shows and changes, and the limit of open files of a process.

use std::{
    fs,
    net::TcpStream,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use tonic::{Code, transport::Channel};
use verdict_client::{
    BeginOnce, ClusterSettings, LogTime, OperatorNote, Options, RefusalCode, Verdict, Xid, wire::ToWire as _,
};
use verdict_proto::v1::{BeginRequest, transactions_client::TransactionsClient};

use crate::support::{Cluster, NodeProcess, free_addresses, stderr, stdout};

fn set_limits(cluster: &Cluster, node: u64, limits: &[&str]) {
    let output = cluster.run(node, &[&["cluster", "limits", "set"], limits].concat());
    assert!(output.status.success(), "{}", stderr(&output));
}

/// The value of the limit `keys`, and how much of it is in use.
fn keys(cluster: &Cluster, node: u64) -> (u64, u64) {
    let output = cluster.run(node, &["cluster", "limits", "-o", "json"]);
    let view: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let keys = view["limits"].as_array().unwrap().iter().find(|limit| limit["name"] == "keys").unwrap();
    (keys["value"].as_u64().unwrap(), keys["used"].as_u64().unwrap())
}

async fn begin(cluster: &Cluster, key: &str) {
    let client = cluster.client().with_deadline(Duration::from_secs(20));
    let begun = client.begin_once(key, Duration::from_secs(600)).await.unwrap();
    assert!(matches!(begun, BeginOnce::Started(_)), "{key} is in use");
}

/// Sends one call without the SDK, which would retry.
async fn check_refused(cluster: &Cluster, node: u64, key: &str) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
    let xid = Xid::new(LogTime::from_millis(now.try_into().unwrap()), 1, 1);
    let channel = Channel::from_shared(format!("http://{}", cluster.nodes[&node])).unwrap().connect().await.unwrap();
    let request = BeginRequest { xid: xid.to_wire(), key: key.to_owned(), ..BeginRequest::default() };
    let refused = TransactionsClient::new(channel).begin(request).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    assert!(refused.message().contains("verdict cluster limits"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_raises_a_full_limit_and_the_new_value_survives_a_restart_of_all_nodes() {
    let mut cluster = Cluster::start_with_config("[limits]\nkeys = 1\n").await;
    let leader = cluster.leader().await;
    let follower = cluster.all_but(leader)[0];
    begin(&cluster, "order 1").await;
    check_refused(&cluster, follower, "order 2").await;
    let table = stdout(&cluster.run(follower, &["cluster", "limits"]));
    assert!(table.contains("keys is full"), "{table}");

    for (argument, error) in [
        ("kyes=2", "limits.kyes: the cluster has the limits open, branches, branches_per_resource, keys, sessions"),
        ("calls=2", "belong to the configuration of each node"),
        ("keys=0", "the limit keys can be from 1 to 1000000000, not 0"),
        ("keys=many", "write a name and a whole number"),
    ] {
        let refused = cluster.run(follower, &["cluster", "limits", "set", argument]);
        assert!(!refused.status.success() && stderr(&refused).contains(error), "{}", stderr(&refused));
    }
    set_limits(&cluster, follower, &["keys=2", "open=5000"]);
    begin(&cluster, "order 2").await;
    let wanted = ClusterSettings { version: 0, toml: "[limits]\nkeys = 9".to_owned() };
    let note = OperatorNote { who: "ada".to_owned(), why: "a test".to_owned() };
    let outdated = cluster.client().change_settings(wanted, note, false).await.unwrap_err();
    assert_eq!(outdated.code(), Some(RefusalCode::Outdated), "{outdated}");

    cluster.kill_nodes();
    cluster.start_nodes();
    let leader = cluster.leader().await;
    assert_eq!(keys(&cluster, leader), (2, 2));
    // Each node warns that its configuration differs from the limits in force.
    let differs = "counts only for a new cluster: keys is 2, not 1. Change them with `verdict apply`";
    for node in 1..=3 {
        cluster.wait_for_log(node, differs).await;
    }
    check_refused(&cluster, leader, "order 3").await;
    set_limits(&cluster, leader, &["keys=3"]);
    begin(&cluster, "order 3").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_serves_although_idle_connections_exceed_its_limit_of_open_files() {
    const OPEN_FILES: u64 = 128;
    let folder = tempfile::tempdir().unwrap();
    let address = free_addresses(1).remove(0);
    let (config, log) = (folder.path().join("node.toml"), folder.path().join("node.log"));
    // Each snapshot opens files.
    let text = format!(
        "cluster = \"test\"\nnode = 1\ndata = \"data\"\n[nodes]\n1 = \"{address}\"\n[log]\nsnapshot_every = 5\nkeep_entries = 1\n"
    );
    fs::write(&config, text).unwrap();
    let mut node = NodeProcess::start_with_open_files(&config, OPEN_FILES);
    let verdict = Verdict::new(Options::new([address.clone()])).unwrap().with_deadline(Duration::from_secs(5));
    let by = Instant::now() + Duration::from_secs(20);
    while !verdict.cluster_status().await.is_ok_and(|status| status.leader == Some(1)) {
        assert!(Instant::now() < by, "the node does not lead");
    }

    let idle: Vec<_> = (0..OPEN_FILES + 50).map(|_| TcpStream::connect(&address).unwrap()).collect();
    for _ in 0..30 {
        verdict.begin(Duration::from_secs(60)).await.unwrap();
    }
    let running = node.try_wait().unwrap().is_none();
    drop((node, idle));
    let log = fs::read_to_string(log).unwrap();
    assert!(running && log.contains("refused connections") && log.contains("open_files=128"), "{log}");
}
