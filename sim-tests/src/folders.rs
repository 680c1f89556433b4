//! Removes a node's data folder, or replaces it with an older copy. Only one node at a time is damaged, so the others
//! still have all data.

use std::{sync::atomic::Ordering, time::Duration};

use rand::{RngExt as _, rngs::StdRng};
use tokio::time::{Instant, sleep, timeout};
use verdict_raft_log::files::testing::SimDisk;

use crate::{faults::draw_pause, history::EventKind, plan::Host, situations, world::World};

/// How long a node may take to detect that its folder is an older copy, while nothing happens to the leader.
const DETECTED_WITHIN: Duration = Duration::from_secs(3);

/// Marks a node as the one whose disk lost data. Returns false if another node is still damaged, or if the other
/// nodes do not have all data: what this node loses could not be restored.
pub(crate) fn mark_damaged(world: &World, node: u64) -> bool {
    let statuses = world.shared.statuses();
    let has_data =
        |other: u64| statuses.get(&other).is_some_and(|status| status.applied.is_some_and(|at| at.index > 0));
    let is_changing = world.shared.members.lock().is_changing();
    let mut damaged = world.shared.damaged_node.lock();
    let allowed = damaged.is_none()
        && !is_changing
        && !world.shared.has_outage()
        && world.shared.nodes().into_iter().all(|other| other == node || has_data(other));
    if allowed {
        *damaged = Some(node);
    }
    allowed
}

/// Draws a follower, and as many other followers as may be down while it and the leader continue. What the follower
/// acknowledges meanwhile is needed for a majority.
fn draw_nodes(world: &World, leader: u64, random: &mut StdRng) -> (u64, Vec<u64>) {
    let mut others: Vec<u64> = world.shared.nodes().into_iter().filter(|node| *node != leader).collect();
    let node = others.swap_remove(random.random_range(0..others.len()));
    others.truncate(others.len() / 2 + others.len() % 2);
    (node, others)
}

/// Removes a node's data folder. The node first runs alone, then with the nodes that lag, and the leader comes last:
/// if a node without data took silence for a new cluster, entries that only the leader has would be lost.
pub(crate) async fn remove(world: &World, random: &mut StdRng) {
    let Some(leader) = world.shared.leader() else { return };
    let (node, down) = draw_nodes(world, leader, random);
    if !mark_damaged(world, node) {
        return;
    }
    for other in &down {
        world.kill(Host::Node(*other), false);
    }
    sleep(draw_pause(random, 1_000)).await;
    // A restart meanwhile has counted as its repair, so another node may be damaged or away now.
    if world.shared.has_outage() || *world.shared.damaged_node.lock().get_or_insert(node) != node {
        return down.iter().for_each(|other| world.restart(Host::Node(*other)));
    }
    world.kill(Host::Node(node), false);
    world.kill(Host::Node(leader), false);
    replace(world, node, Vec::new());
    world.shared.history.record(Host::Node(node), EventKind::FolderRemoved);
    world.restart(Host::Node(node));
    sleep(draw_pause(random, 2_000)).await;
    for other in &down {
        world.restart(Host::Node(*other));
    }
    sleep(draw_pause(random, 2_000)).await;
    world.restart(Host::Node(leader));
}

/// Replaces a node's data folder with an older copy of it.
///
/// This disk has no file ids. As with a disk snapshot, only nodes with the missing entries can reveal the copy.
/// No other fault strikes until it has detected the copy or, unless its start is strict, has got the missing entries.
pub(crate) async fn put_back(world: &World, random: &mut StdRng) {
    let shared = &world.shared;
    let Some(leader) = shared.leader() else { return };
    let (mut node, down) = draw_nodes(world, leader, random);
    if random.random_bool(0.5) {
        node = leader;
    }
    if !mark_damaged(world, node) {
        return;
    }
    shared.kill_at_next_vote.store(false, Ordering::Relaxed);
    shared.disks.values().for_each(|disk| disk.fail_syncs(0, 0));
    let disk = &shared.disks[&node];
    let copy = disk.sizes().into_iter().filter_map(|(name, _)| Some((name.clone(), disk.file(&name)?))).collect();
    for other in &down {
        world.kill(Host::Node(*other), false);
    }
    sleep(draw_pause(random, 2_000)).await;
    world.kill(Host::Node(node), false);
    // If the node had just started, its catching up has counted as its repair.
    *shared.damaged_node.lock() = Some(node);
    replace(world, node, copy);
    world.record_fault(Host::Node(node), "is started with an older copy of its data folder");
    world.restart(Host::Node(node));
    let detected = async {
        loop {
            match shared.statuses().get(&node).map(|status| status.waiting.clone()) {
                Some(None) => return false,
                Some(Some(why)) if why.contains("too old") => return true,
                _ => sleep(Duration::from_millis(10)).await,
            }
        }
    };
    let is_detected = timeout(DETECTED_WITHIN, detected).await == Ok(true);
    if is_detected {
        shared.history.record(Host::Node(node), EventKind::OlderCopyDetected);
    }
    for other in &down {
        world.restart(Host::Node(*other));
    }
    if shared.plan.is_strict {
        return shared.history.record(Host::Node(node), EventKind::Reached(situations::STRICT_COPY));
    }
    let statuses = shared.statuses();
    let longest = statuses.values().filter_map(|status| status.last_index).max();
    if !is_detected && statuses.get(&node).is_some_and(|status| status.last_index < longest) {
        // It looks like a node that crashed before its last write, which must not wait for a node that is down.
        let applied = || shared.statuses().get(&node).and_then(|status| status.applied).map(|at| at.index);
        let by = Instant::now() + DETECTED_WITHIN;
        while applied() < longest && Instant::now() < by {
            sleep(Duration::from_millis(10)).await;
        }
    }
}

/// Replaces the files of a node that is down.
fn replace(world: &World, node: u64, files: Vec<(String, Vec<u8>)>) {
    replace_files(&world.shared.disks[&node], files);
}

pub(crate) fn replace_files(disk: &SimDisk, files: Vec<(String, Vec<u8>)>) {
    for (name, _) in disk.sizes() {
        disk.lose_file(&name);
    }
    for (name, content) in files {
        disk.put_file(&name, &content);
    }
}
