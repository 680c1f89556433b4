//! Nodes that lost their data, and nodes that belong to no cluster or to another one. Each logs why it does not take part.

use std::{fs, path::Path, time::Duration};

use crate::support::{Cluster, MAX_WAIT, RESOURCES, commit, free_addresses};
use verdict_client::Outcome;

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for file in fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        let to = to.join(file.file_name());
        if file.path().is_dir() {
            copy(&file.path(), &to);
        } else {
            fs::copy(file.path(), to).unwrap();
        }
    }
}

/// A node acknowledges commits while a second node is down, and restarts without them. Then the leader dies and the second
/// node is back: these two are a majority, and must not elect a leader without those commits. `older_copy`: the restarted
/// node has its data from before the commits, else none.
async fn check_that_no_commit_is_lost(older_copy: bool, log_line: &str) {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let others = cluster.all_but(leader);
    let (behind, restored) = (others[0], others[1]);
    let folder = cluster.data_folder(restored);
    let backup = folder.with_extension("copy");
    cluster.kill(restored);
    copy(&folder, &backup);
    cluster.start_node(restored);
    let log_end = cluster.last_index().await;
    let caught_up =
        async || cluster.client_of(restored).cluster_status().await.is_ok_and(|status| status.applied_index >= log_end);
    cluster.wait_until("the node has caught up", caught_up).await;
    cluster.kill(behind);
    let mut committed = Vec::new();
    for _ in 0..3 {
        let transaction = cluster.client().with_deadline(Duration::from_secs(20)).transaction();
        let decision = commit(transaction, &RESOURCES[..1], "work").await;
        assert_eq!(decision.outcome, Outcome::Committed);
        committed.push(decision.xid);
    }
    cluster.kill(restored);
    fs::remove_dir_all(&folder).unwrap();
    if older_copy {
        fs::rename(&backup, &folder).unwrap();
    }
    cluster.start_node(restored);
    cluster.wait_for_log(restored, log_line).await;
    cluster.kill(leader);
    cluster.start_node(behind);
    // Longer than an election takes.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    for node in [behind, restored] {
        let status = cluster.client_of(node).cluster_status().await;
        assert!(status.is_ok_and(|status| status.leader != Some(node)), "node {node} leads: {}", cluster.logs());
    }
    cluster.start_node(leader);
    cluster.leader().await;
    for xid in committed {
        let status = cluster.client().with_deadline(Duration::from_secs(20)).get(xid).await.unwrap();
        assert_eq!(status.decision.map(|decision| decision.outcome), Some(Outcome::Committed), "{}", cluster.logs());
    }
    cluster.wait_for_log(restored, "joined the cluster").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_commit_is_lost_when_a_node_loses_its_data_folder() {
    check_that_no_commit_is_lost(false, "waiting: the cluster exists and the data of this node is gone").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_commit_is_lost_when_a_node_gets_an_older_copy_of_its_data_folder() {
    check_that_no_commit_is_lost(true, "found an older copy of the data directory").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_no_member_and_a_node_of_another_cluster_are_refused() {
    let mut cluster = Cluster::start().await;
    let config = fs::read_to_string(cluster.config(3)).unwrap();

    let fourth = format!("[nodes]\n4 = \"{}\"", free_addresses(1)[0]);
    let console = format!("http = {:?}\n", cluster.http[&3]);
    let four = config
        .replace(&console, "")
        .replace("node = 3", "node = 4")
        .replace("data-3", "data-4")
        .replace("[nodes]", &fourth);
    fs::write(cluster.config(4), four).unwrap();
    cluster.start_node(4);
    let no_member = "node 4 is not a member of the cluster of node 1, which has the nodes 1, 2, 3";
    cluster.wait_for_log(4, no_member).await;
    cluster.wait_for_log(1, no_member).await;

    cluster.kill(3);
    fs::write(cluster.config(3), config.replace("cluster = \"test\"", "cluster = \"tset\"")).unwrap();
    cluster.start_node(3);
    let other_cluster = "node 1 is of cluster \"test\", the message came from \"tset\"";
    cluster.wait_for_log(3, other_cluster).await;
    cluster.wait_for_log(1, other_cluster).await;
}

/// No running node knows that the copy is older.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_copy_waits_for_the_only_node_with_the_commits() {
    let mut cluster = Cluster::start().await;
    let folder = cluster.data_folder(3);
    cluster.kill(3);
    copy(&folder, &folder.with_extension("copy"));
    cluster.start_node(3);
    cluster.kill(2);
    let client = cluster.client().with_deadline(MAX_WAIT);
    let decision = commit(client.transaction(), &RESOURCES[..1], "work").await;
    cluster.kill(1);
    cluster.kill(3);
    fs::remove_dir_all(&folder).unwrap();
    fs::rename(folder.with_extension("copy"), &folder).unwrap();
    cluster.start_node(2);
    cluster.start_node(3);
    cluster.wait_for_log(3, "the data folder of this node is a copy").await;
    cluster.start_node(1);
    assert_eq!(client.get(decision.xid).await.unwrap().decision, Some(decision));
    cluster.wait_for_log(3, "joined the cluster").await;
}

/// Both clusters have the same name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_folder_of_another_cluster_is_refused() {
    let mut other = Cluster::start().await;
    other.stop(3).await;
    other.kill(1);
    other.kill(2);
    let mut cluster = Cluster::start().await;
    cluster.kill(3);
    fs::remove_dir_all(cluster.data_folder(3)).unwrap();
    fs::rename(other.data_folder(3), cluster.data_folder(3)).unwrap();
    cluster.start_node(3);
    for node in [1, 3] {
        cluster.wait_for_log(node, "the data folder of node 3 belongs to another cluster").await;
    }
    let transaction = cluster.client().with_deadline(MAX_WAIT).transaction();
    assert_eq!(commit(transaction, &RESOURCES[..1], "work").await.outcome, Outcome::Committed);
}

/// No node is at its recorded address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_addresses_change_at_once() {
    let mut cluster = Cluster::start().await;
    cluster.kill_nodes();
    for (node, new) in (1..).zip(free_addresses(3)) {
        let old = cluster.nodes.insert(node, new.clone()).unwrap();
        for config in (1..=3).map(|node| cluster.config(node)) {
            let text = fs::read_to_string(&config).unwrap().replace(&format!("{old:?}"), &format!("{new:?}"));
            fs::write(config, text).unwrap();
        }
    }
    cluster.start_nodes();
    let client = cluster.client().with_deadline(MAX_WAIT);
    assert_eq!(commit(client.transaction(), &RESOURCES[..1], "work").await.outcome, Outcome::Committed);
    let is_shown =
        async || client.cluster_status().await.unwrap().nodes.iter().all(|it| it.address == cluster.nodes[&it.node]);
    cluster.wait_until("the status has the new addresses", is_shown).await;
}
