//! How nodes join: a cluster is formed by all its nodes, and a node whose data is missing or too old neither votes nor
//! acknowledges entries before it has everything.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::support::cluster::{Cluster, NODES, NodeDisk};
use crate::support::{TestMachine, TestNetwork, leader, open_real_disk, options, start_replica, status_where};
use bytes::Bytes;
use tokio::time::{sleep, timeout};
use verdict_raft_log::files::{LogFiles, LogOptions, LogWriter, Spawn, WriterOptions};
use verdict_raft_log::{NodeId, Options, Replica};

/// Longer than an election and the timeout of a `Hello` message.
const A_WHILE: Duration = Duration::from_millis(1500);

/// Starts a node on an empty disk.
async fn first_start(net: &Arc<TestNetwork>, options: Options) -> (Replica, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let disk = open_real_disk(dir.path());
    (start_replica(net, options, disk, Spawn::Thread, TestMachine::default()).await, dir)
}

async fn waits_for(replica: &Replica, what: &str) {
    let waits = |waiting: &Option<String>| waiting.as_ref().is_some_and(|why| why.contains(what));
    status_where(replica, &format!("waiting for {what:?}"), |status| waits(&status.waiting)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_formed_once_all_its_nodes_have_started() {
    let net = Arc::new(TestNetwork::default());
    let (third, _dir3) = first_start(&net, options(NODES[2], &NODES)).await;
    let (first, _dir1) = first_start(&net, options(NODES[0], &NODES)).await;
    sleep(A_WHILE).await;
    for early in [&first, &third] {
        waits_for(early, "node 2").await;
        assert_eq!(early.status().last_index, None);
    }
    let (second, _dir2) = first_start(&net, options(NODES[1], &NODES)).await;
    let all = [first, second, third];
    leader(&all).await.propose(Bytes::from_static(b"formed")).await.unwrap();
    for replica in all {
        replica.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_another_list_of_nodes_is_refused_by_both() {
    let net = Arc::new(TestNetwork::default());
    let four = [NODES[0], NODES[1], NODES[2], NodeId(4)];
    let (first, _dir1) = first_start(&net, options(NODES[0], &NODES)).await;
    let (second, _dir2) = first_start(&net, options(NODES[1], &four)).await;
    waits_for(&second, "node 1 lists the nodes 1 = node-1, 2 = node-2, 3 = node-3, and node 2 lists").await;
    waits_for(&first, "node 2 lists the nodes 1 = node-1, 2 = node-2, 3 = node-3, 4 = node-4, and node 1 lists").await;
    first.stop().await;
    second.stop().await;

    let cluster = Cluster::on_real_disks(|_| {}).await;
    cluster.write(&cluster.replicas, "before").await;
    let (fourth, _dir4) = first_start(&cluster.net, options(NodeId(4), &four)).await;
    waits_for(&fourth, "node 4 is not a member of the cluster of node 1, which has the nodes 1, 2, 3").await;
    fourth.stop().await;
    cluster.end().await;
}

/// Node 3 has led and node 2 has followed, so both have entries that node 1 lacks. One of the two (`down`) is stopped.
struct OneBehind {
    cluster: Cluster,
    down: NodeId,
    /// The other one of the two.
    intact: NodeId,
    /// An older copy of the stopped node's files.
    copy: tempfile::TempDir,
}

const BEHIND: NodeId = NODES[0];
const FOLLOWS: NodeId = NODES[1];
const LEADS: NodeId = NODES[2];

impl OneBehind {
    async fn new(down: NodeId) -> Self {
        // Makes this node the last one to start an election after a timeout, although it has everything.
        let slow = |options: &mut Options| {
            if options.node == LEADS {
                (options.election_min, options.election_max) = (Duration::from_secs(1), Duration::from_millis(1200));
            }
        };
        let mut cluster = Cluster::on_real_disks(slow).await;
        cluster.write(&cluster.replicas, "known to all").await;
        cluster.wait_until_equal().await;
        cluster.stop(down).await;
        let copy = tempfile::tempdir().unwrap();
        copy_files(folder(&cluster, down), copy.path());
        cluster.restart(down).await;
        cluster.wait_until_equal().await;
        make_leader(&cluster, LEADS).await;
        cluster.stop(BEHIND).await;
        for i in 0..5 {
            cluster.write(&cluster.others(BEHIND), &format!("acknowledged {i}")).await;
        }
        cluster.stop(down).await;
        Self { cluster, down, intact: if down == LEADS { FOLLOWS } else { LEADS }, copy }
    }

    fn replace_files(&self, files: Option<&Path>) {
        let folder = folder(&self.cluster, self.down);
        for file in fs::read_dir(folder).unwrap() {
            fs::remove_file(file.unwrap().path()).unwrap();
        }
        if let Some(files) = files {
            copy_files(files, folder);
        }
    }

    /// Restarts the node without its data, first together with the intact node, then with the one that was behind. In
    /// both cases nothing may be acknowledged, and no leader may be elected, until all nodes run.
    async fn check_that_it_does_not_vote(&mut self) {
        let Self { cluster, down, intact, .. } = self;
        cluster.restart(*down).await;
        let back = cluster.replicas[cluster.at(*down)].clone();
        waits_for(&back, "node 1").await;
        let alone = cluster.replicas[cluster.at(*intact)].clone();
        let answer = timeout(A_WHILE, alone.propose(Bytes::from_static(b"by one node alone"))).await;
        assert!(!matches!(answer, Ok(Ok(_))), "a node without its data acknowledged an entry: {answer:?}");
        cluster.stop(*intact).await;
        cluster.restart(BEHIND).await;
        sleep(A_WHILE).await;
        assert!(back.status().waiting.is_some());
        assert!(!cluster.others(*intact).iter().any(|it| it.status().leads()), "a node without its data voted");
        cluster.restart(*intact).await;
    }

    async fn check_that_nothing_is_lost(self) {
        self.cluster.write(&self.cluster.replicas, "after").await;
        self.cluster.wait_until_equal().await;
        let entries = self.cluster.entries(self.down);
        for i in 0..5 {
            assert!(entries.contains(&Bytes::from(format!("acknowledged {i}"))), "{entries:?}");
        }
        self.cluster.end().await;
    }
}

async fn make_leader(cluster: &Cluster, node: NodeId) {
    let by = Instant::now() + Duration::from_secs(20);
    while leader(&cluster.replicas).await.status().node != node {
        assert!(Instant::now() < by, "node {node} does not take over");
        drop(leader(&cluster.replicas).await.transfer_leadership(Some(node)).await);
    }
}

fn folder(cluster: &Cluster, node: NodeId) -> &Path {
    match &cluster.stores[cluster.at(node)] {
        NodeDisk::Real(dir) => dir.path(),
        NodeDisk::Simulated(_) => unreachable!("it runs on real disks"),
    }
}

fn copy_files(from: &Path, to: &Path) {
    for file in fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_files_does_not_vote_before_it_has_everything() {
    let mut world = OneBehind::new(FOLLOWS).await;
    world.replace_files(None);
    world.check_that_it_does_not_vote().await;
    world.check_that_nothing_is_lost().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_node_with_an_older_copy_of_its_files_does_not_vote_before_it_has_everything_full_tier() {
    for node in [FOLLOWS, LEADS] {
        let mut world = OneBehind::new(node).await;
        world.replace_files(Some(world.copy.path()));
        world.check_that_it_does_not_vote().await;
        world.check_that_nothing_is_lost().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_crashes_after_a_truncation_is_no_older_copy() {
    let [former, follower, next] = NODES;
    let mut cluster = Cluster::on_real_disks(|_| {}).await;
    make_leader(&cluster, former).await;
    let kept = cluster.read(&cluster.replicas[0]).await.index;
    cluster.write(&cluster.replicas, "acknowledged to the former leader").await;
    cluster.wait_until_equal().await;
    make_leader(&cluster, next).await;
    cluster.wait_until_equal().await;
    cluster.stop(follower).await;
    cluster.stop(next).await;
    let disk = open_real_disk(folder(&cluster, follower));
    let (files, _) = LogFiles::open(disk, LogOptions { id: follower.0, ..LogOptions::default() }).unwrap();
    let writer = LogWriter::start(files, Spawn::Thread, WriterOptions::default()).unwrap();
    writer.truncate_after(Some(kept)).await.unwrap();
    writer.close().await;
    drop(writer);
    cluster.restart(follower).await;
    cluster.write(&cluster.others(next), "by two nodes").await;
    cluster.end().await;
}

/// After a power failure no node remembers what the others acknowledged, and only one disk has the entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_node_with_the_longest_log_is_elected_after_a_power_failure() {
    let mut world = OneBehind::new(FOLLOWS).await;
    world.replace_files(Some(world.copy.path()));
    world.cluster.stop(LEADS).await;
    for node in [LEADS, FOLLOWS, BEHIND] {
        world.cluster.restart(node).await;
    }
    world.check_that_nothing_is_lost().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_three_nodes_with_their_files_go_on_without_the_third() {
    let mut cluster = Cluster::on_real_disks(|_| {}).await;
    cluster.write(&cluster.replicas, "before").await;
    cluster.wait_until_equal().await;
    for node in NODES {
        cluster.stop(node).await;
    }
    cluster.restart(NODES[2]).await;
    waits_for(&cluster.replicas[2], "a majority").await;
    cluster.restart(NODES[1]).await;
    cluster.write(&cluster.replicas[1..], "with two").await;
    cluster.read(&cluster.replicas[1]).await;
    assert_eq!(cluster.entries(NODES[1]), ["before", "with two"]);
    let members: BTreeMap<_, _> = cluster.replicas[1].status().members.iter().map(|it| (it.node, it.voter)).collect();
    assert_eq!(members, NODES.map(|node| (node, true)).into());
    cluster.end().await;
}
