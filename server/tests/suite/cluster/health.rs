//! How a node reports that it cannot serve: in `verdict cluster status`, in the gRPC health service, and in its log.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

use crate::support::{Cluster, MAX_WAIT, commit};

/// The exit code and the output of `verdict cluster status`. It is given one node, and finds the others by itself.
fn status(cluster: &Cluster, node: u64) -> (Option<i32>, Value) {
    let output = cluster.run(node, &["cluster", "status", "-o", "json", "--timeout", "2s"]);
    (output.status.code(), serde_json::from_slice(&output.stdout).unwrap_or(Value::Null))
}

async fn wait_for_health(cluster: &Cluster, node: u64, wanted: ServingStatus) {
    let channel = Channel::from_shared(format!("http://{}", cluster.nodes[&node])).unwrap().connect().await.unwrap();
    let mut health = HealthClient::new(channel);
    let by = Instant::now() + MAX_WAIT;
    loop {
        let request = HealthCheckRequest { service: "verdict.v1.Transactions".to_owned() };
        if health.check(request).await.unwrap().into_inner().status() == wanted {
            return;
        }
        assert!(Instant::now() < by, "node {node} is not {wanted:?}; {}", cluster.logs());
        sleep(Duration::from_millis(50)).await;
    }
}

fn states(status: &Value) -> Vec<(u64, &str)> {
    let nodes = status["nodes"].as_array().unwrap();
    nodes.iter().map(|node| (node["node"].as_u64().unwrap(), node["state"].as_str().unwrap())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_majority_reports_that_it_does_not_serve() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let others = cluster.all_but(leader);
    wait_for_health(&cluster, leader, ServingStatus::Serving).await;
    let (code, all_up) = status(&cluster, others[0]);
    assert_eq!((code, &all_up["leader"]), (Some(0), &json!(leader)), "{all_up}");

    cluster.kill(others[0]);
    let (code, one_down) = status(&cluster, leader);
    assert_eq!((code, &one_down["serving"]), (Some(0), &json!(true)), "{one_down}");
    assert!(states(&one_down).contains(&(others[0], "down")), "{one_down}");
    cluster.wait_for_log(leader, &format!("lost connection to node {}", others[0])).await;
    cluster.start_node(others[0]);
    cluster.wait_for_log(leader, &format!("connected to node {} again", others[0])).await;

    cluster.kill(others[0]);
    cluster.kill(others[1]);
    wait_for_health(&cluster, leader, ServingStatus::NotServing).await;
    let (code, alone) = status(&cluster, leader);
    assert_eq!((code, &alone["serving"], &alone["leader"]), (Some(1), &json!(false), &Value::Null), "{alone}");
    for (node, state) in states(&alone) {
        assert_eq!(state, if node == leader { "not serving" } else { "down" }, "{alone}");
    }
    cluster.wait_for_log(leader, &format!("lost connection to node {}", others[1])).await;
    let log = cluster.log(leader);
    assert_eq!(log.matches("connected to node").count(), 1, "{log}");
    assert_eq!(log.matches(&format!("lost connection to node {}", others[1])).count(), 1, "{log}");

    // Either node may win the next election, and only a leader logs its connections.
    cluster.start_node(others[0]);
    cluster.wait_for_log(leader, "resumed serving clients").await;
    wait_for_health(&cluster, leader, ServingStatus::Serving).await;
    assert_eq!(status(&cluster, leader).0, Some(0));
    let log = cluster.log(leader);
    for line in ["stopped serving clients", "resumed serving clients"] {
        assert_eq!(log.matches(line).count(), 1, "{line}: {log}");
    }
}

/// It runs and sends messages, but it has no data and replicates nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_waits_for_its_data_does_not_count_for_the_majority() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let others = cluster.all_but(leader);
    wait_for_health(&cluster, leader, ServingStatus::Serving).await;
    for node in &others {
        cluster.kill(*node);
    }
    std::fs::remove_dir_all(cluster.data_folder(others[0])).unwrap();
    cluster.start_node(others[0]);
    cluster.wait_for_log(others[0], "waiting: ").await;
    wait_for_health(&cluster, leader, ServingStatus::NotServing).await;
    let (code, shown) = status(&cluster, leader);
    assert_eq!((code, &shown["serving"]), (Some(1), &json!(false)), "{shown}");
    cluster.start_node(others[1]);
    wait_for_health(&cluster, leader, ServingStatus::Serving).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_without_a_leader_reports_that_it_does_not_serve() {
    let mut cluster = Cluster::start().await;
    let follower = cluster.all_but(cluster.leader().await)[0];
    wait_for_health(&cluster, follower, ServingStatus::Serving).await;
    for node in cluster.all_but(follower) {
        cluster.kill(node);
    }
    wait_for_health(&cluster, follower, ServingStatus::NotServing).await;
    assert_eq!(status(&cluster, follower).0, Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_logs_once_that_a_participant_fails_and_once_that_it_recovered() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    cluster.control("seats").fail_commits(true);
    for _ in 0..3 {
        _ = commit(cluster.client().transaction(), &["seats"], "work").await;
    }
    cluster.wait_for_log(leader, "lost participant seats").await;
    cluster.control("seats").fail_commits(false);
    cluster.wait_for_log(leader, "participant seats replied again").await;
    cluster.wait_for("all branches are settled", |cluster| cluster.effects("seats").confirmed.len() == 3).await;
    let log = cluster.log(leader);
    assert_eq!((log.matches("lost participant").count(), log.matches("replied again").count()), (1, 1), "{log}");
}
