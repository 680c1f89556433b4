//! A replica whose disk fails reports it, acknowledges nothing more, and can be repaired.

use std::{sync::Arc, time::Duration};

use crate::support::cluster::{Cluster, NODES, NodeDisk};
use crate::support::{TestMachine, leader, options, start_replica, status_where};
use bytes::Bytes;
use verdict_raft_log::files::{Pace, Spawn, testing::SimDisk};
use verdict_raft_log::{MessageKind, NodeId, Options, ProposeError, Role, StartError};

fn disk(cluster: &Cluster, node: NodeId) -> SimDisk {
    match &cluster.stores[cluster.at(node)] {
        NodeDisk::Simulated(disk) => disk.clone(),
        NodeDisk::Real(_) => unreachable!("it runs on simulated disks"),
    }
}

/// The leader's disk fails: the leader stops and reports the reason, and the others continue.
async fn stops_and_says_why(fail: fn(&SimDisk), heal: fn(&SimDisk), why: &str) {
    let mut cluster = Cluster::on_simulated_disks(|_| {}).await;
    cluster.write(&cluster.replicas, "before").await;
    let leads = leader(&cluster.replicas).await;
    let node = leads.status().node;
    fail(&disk(&cluster, node));
    // Proposes entries until one needs a new file. Each is acknowledged by a majority, or fails with the reason.
    let failed = async {
        loop {
            match leads.propose(Bytes::from(vec![7; 20_000])).await {
                Ok(_) => {}
                Err(ProposeError::Stopped { reason }) => return reason,
                Err(other) => panic!("{other}"),
            }
        }
    };
    let reason = tokio::time::timeout(Duration::from_secs(20), failed).await.unwrap();
    assert!(reason.contains(why), "{reason:?} does not contain {why:?}");
    let status = status_where(&leads, "stopped", |s| s.stopped.is_some()).await;
    assert_eq!(status.role, Role::Stopped);
    assert!(status.stopped.unwrap().contains(why));

    cluster.write(&cluster.others(node), "without it").await;
    cluster.stop(node).await;
    heal(&disk(&cluster, node));
    cluster.restart(node).await;
    cluster.wait_until_equal().await;
    assert!(cluster.entries(node).contains(&Bytes::from_static(b"without it")));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_sync_stops_the_replica() {
    // The next sync is that of the log or of the identity file.
    stops_and_says_why(|disk| disk.fail_syncs(0, 1), |_| {}, "syncing ").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_stops_the_replica() {
    stops_and_says_why(|disk| disk.set_room(Some(0)), |disk| disk.set_room(None), "no room left").await;
}

/// Flips a bit in the body of an entry.
fn damage(disk: &SimDisk) {
    let body = format!("{:0>100}", 20);
    let files = disk.sizes().into_iter().filter(|(name, _)| name.ends_with(".seg"));
    let mut found = files.filter_map(|(name, _)| {
        let content = disk.file(&name).unwrap();
        let at = content.windows(body.len()).position(|bytes| bytes == body.as_bytes())?;
        Some((name, at as u64))
    });
    let (name, at) = found.next_back().unwrap();
    disk.flip_bit(&name, at * 8).unwrap();
}

async fn filled(change: fn(&mut Options), entries: u32) -> (Cluster, NodeId) {
    let cluster = Cluster::on_simulated_disks(change).await;
    let leads = leader(&cluster.replicas).await;
    for i in 0..entries {
        leads.propose(Bytes::from(format!("{i:0>100}"))).await.unwrap();
    }
    cluster.wait_until_equal().await;
    let node = cluster.others(leads.status().node)[0].status().node;
    (cluster, node)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_log_is_fetched_from_the_leader_before_raft_starts() {
    let (mut cluster, node) = filled(|_| {}, 100).await;
    cluster.stop(node).await;
    damage(&disk(&cluster, node));
    cluster.restart(node).await;
    assert!(cluster.net.sent_by(node, MessageKind::Fetch) > 0);
    cluster.write(&cluster.replicas, "after").await;
    cluster.wait_until_equal().await;
    assert_eq!(cluster.entries(node).len(), 101);
    // The repair is permanent.
    cluster.stop(node).await;
    let asked = cluster.net.sent_by(node, MessageKind::Fetch);
    cluster.restart(node).await;
    cluster.wait_until_equal().await;
    assert_eq!(cluster.net.sent_by(node, MessageKind::Fetch), asked);
    cluster.end().await;
}

/// Damages a section of a stopped node's snapshot. The node must fetch a complete snapshot from the leader.
async fn gets_the_leaders_snapshot(damage: fn(&SimDisk, &str)) {
    let small = |options: &mut Options| (options.snapshot_every, options.keep_entries) = (60, 5);
    let (mut cluster, node) = filled(small, 200).await;
    status_where(&cluster.replicas[cluster.at(node)], "a snapshot", |s| s.snapshot.is_some()).await;
    cluster.stop(node).await;
    let disk = disk(&cluster, node);
    let (section, _) = disk.sizes().into_iter().find(|(name, _)| name.starts_with("section-sealed")).unwrap();
    damage(&disk, &section);
    cluster.restart(node).await;
    assert!(cluster.net.sent_by(node, MessageKind::Fetch) > 0);
    cluster.wait_until_equal().await;
    assert_eq!(cluster.entries(node).len(), 200);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_section_is_fetched_with_the_leaders_snapshot() {
    gets_the_leaders_snapshot(|disk, section| assert!(disk.lose_file(section))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_section_is_fetched_with_the_leaders_snapshot() {
    gets_the_leaders_snapshot(|disk, section| disk.flip_bit(section, 1000).unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leaders_snapshot_that_ends_before_the_log_begins_is_fetched_with_the_entries_after_it() {
    let when_told = |options: &mut Options| {
        (options.snapshot_every, options.keep_entries) = (1_000_000, 5);
        options.repair_timeout = Duration::from_secs(5);
    };
    let (mut cluster, node) = filled(when_told, 100).await;
    let leads = leader(&cluster.replicas).await;
    leads.take_snapshot().await;
    let old = status_where(&leads, "a snapshot", |s| s.snapshot.is_some()).await.snapshot;
    for i in 0..50 {
        cluster.write(&cluster.replicas, &format!("later {i}")).await;
    }
    cluster.wait_until_equal().await;
    let replica = cluster.replicas[cluster.at(node)].clone();
    replica.take_snapshot().await;
    status_where(&replica, "a newer snapshot", |s| s.snapshot > old).await;
    cluster.stop(node).await;
    let disk = disk(&cluster, node);
    let (section, _) = disk.sizes().into_iter().rfind(|(name, _)| name.starts_with("section-")).unwrap();
    disk.flip_bit(&section, 1000).unwrap();
    cluster.restart(node).await;
    cluster.wait_until_equal().await;
    assert_eq!(cluster.entries(node).len(), 150);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_leader_a_damaged_node_does_not_start() {
    let hasty = |options: &mut Options| options.repair_timeout = Duration::from_millis(1500);
    let (mut cluster, node) = filled(hasty, 50).await;
    for node in NODES {
        cluster.stop(node).await;
    }
    damage(&disk(&cluster, node));
    let other = cluster.others(node)[0].status().node;
    cluster.restart(other).await;
    let error = cluster.try_restart(node).await.unwrap_err();
    assert!(matches!(error, StartError::Damaged(_)), "{error}");
    assert!(error.to_string().contains("majority"), "{error}");
    cluster.end().await;
}

/// Removes all files of a stopped node.
fn wipe(cluster: &mut Cluster, node: NodeId) {
    let at = cluster.at(node);
    cluster.stores[at] = NodeDisk::Simulated(SimDisk::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_files_were_removed_catches_up_before_it_joins() {
    let small = |options: &mut Options| (options.snapshot_every, options.keep_entries) = (60, 5);
    let (mut cluster, node) = filled(small, 200).await;
    cluster.stop(node).await;
    wipe(&mut cluster, node);
    cluster.restart(node).await;
    let replica = &cluster.replicas[cluster.at(node)];
    status_where(replica, "joined", |s| s.waiting.is_none()).await;
    assert!(cluster.net.sent_by(node, MessageKind::Fetch) > 2, "it fetched the log");
    status_where(replica, "the whole log", |s| s.last_index.is_some_and(|last| last >= 200)).await;
    cluster.write(&cluster.replicas, "after").await;
    cluster.wait_until_equal().await;
    assert_eq!(cluster.entries(node).len(), 201);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_hangs_is_replaced_without_a_handover() {
    let (net, paces, mut replicas) = (Arc::default(), NODES.map(|_| Pace::default()), Vec::new());
    for (node, pace) in NODES.into_iter().zip(&paces) {
        let (disk, spawn) = (Arc::new(SimDisk::new().mount()), Spawn::PacedTask(pace.clone()));
        replicas.push(start_replica(&net, options(node, &NODES), disk, spawn, TestMachine::default()).await);
    }
    let node = leader(&replicas).await.status().node;
    let at = NODES.iter().position(|each| *each == node).unwrap();
    let hanging = replicas.remove(at);
    paces[at].set(Duration::from_secs(3_600));
    drop(tokio::time::timeout(Duration::from_secs(1), hanging.propose(Bytes::from_static(b"hangs"))).await);
    leader(&replicas).await.propose(Bytes::from_static(b"without it")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_for_a_full_disk_is_repeated_only_after_a_pause() {
    let (mut cluster, node) = filled(|options| (options.snapshot_every, options.keep_entries) = (20, 5), 1).await;
    cluster.stop(node).await;
    let leads = leader(&cluster.others(node)).await;
    for _ in 0..60 {
        leads.propose(Bytes::from(vec![7; 500])).await.unwrap();
    }
    status_where(&leads, "only the end of the log", |s| s.purged.is_some_and(|at| at.index > 30)).await;
    disk(&cluster, node).set_room(Some(5_000));
    cluster.restart(node).await;
    let offers = || cluster.net.sent_by(leads.status().node, MessageKind::OfferSnapshot);
    while cluster.net.sent_by(leads.status().node, MessageKind::PutSections) == 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let (before, began) = (offers(), tokio::time::Instant::now());
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(offers() - before <= began.elapsed().as_secs(), "{} offers in {:?}", offers() - before, began.elapsed());
    assert!(cluster.entries(node).len() < 60, "the disk is not full");
    disk(&cluster, node).set_room(None);
    cluster.wait_until_equal().await;
    cluster.end().await;
}
