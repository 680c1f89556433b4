//! The faults, each with the budget that it tests.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use madsim::{net::NetSim, runtime::Handle};
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::sleep;
use verdict_client::{Outcome, State, Xid};

use super::World;
use crate::{history::now, script_nodes::connect};

const SECOND: Duration = Duration::from_secs(1);

pub(super) async fn commits_are_blocked(mut random: StdRng) {
    let world = World::start(&mut random).await;
    let (shop, term) = (&world.databases["shop"], world.term().await);
    assert_eq!(shop.lock().connected.len(), 1, "idle followers are connected");
    shop.lock().blocks_commits = true;
    let branches = join_all((0..random.random_range(1..40)).map(|_| world.commit("shop"))).await;
    for _ in 0..random.random_range(8..20) {
        let (began, undecided) = (now(), world.prepare("shop", world.verdict.new_xid()));
        let elsewhere = world.commit("bank").await;
        sleep((began + SECOND * 3 / 2).saturating_sub(now())).await;
        assert!(world.outcome("bank", elsewhere).is_some(), "work at another database is delayed");
        let resources = world.verdict.list_resources().await.expect("the leader answers");
        assert!(
            resources.iter().flat_map(|it| &it.prepared).any(|it| it.branch == undecided),
            "{undecided} is not listed"
        );
    }
    let blocked = shop.lock().blocked.clone();
    assert!(blocked.len() < world.connections, "{} sessions wait, of {}", blocked.len(), world.connections);
    assert_eq!(BTreeSet::from_iter(&blocked).len(), blocked.len(), "a branch has two statements");
    assert_eq!(world.term().await, term, "the leader has changed");

    shop.lock().blocks_commits = false;
    sleep(SECOND * 5).await;
    assert!(branches.iter().all(|branch| world.outcome("shop", *branch) == Some(Outcome::Committed)));
}

/// The first handover comes at once, the second after 30 seconds, and the third would after a further minute.
pub(super) async fn every_leader_is_stalled(mut random: StdRng) {
    let world = World::start(&mut random).await;
    let term = world.term().await;
    world.databases["shop"].lock().stalls_sweepers = true;
    for (pause, handovers) in [(28, 1), (52, 2)] {
        sleep(SECOND * pause).await;
        assert_eq!(world.term().await - term, handovers, "handovers at {:?}", now());
    }
}

pub(super) async fn all_disks_are_slow(mut random: StdRng) {
    let world = World::start(&mut random).await;
    let (term, sync) = (world.term().await, Duration::from_millis(random.random_range(500..4_000)));
    world.pace.set(sync);
    let world = &world;
    let client = |number: u32| async move {
        sleep(sync * number / 4).await;
        for _ in 0..2 {
            let began = now();
            world.commit("bank").await;
            // The list and the vote each wait for a running sync, for a place in an entry, and for their own sync.
            assert!(now() - began < sync * 8, "a commit took {:?}, and a sync {sync:?}", now() - began);
            world.verdict.with_deadline(SECOND).limits().await.expect("a read waits for no disk");
        }
    };
    join_all((0..4).map(client)).await;
    assert_eq!(world.term().await, term, "the leader has changed");
}

/// Round trips are longer than the interval of the heartbeats. The leader stays, and has a successor when it dies.
pub(super) async fn the_nodes_are_far_apart(mut random: StdRng) {
    let world = World::start(&mut random).await;
    let one_way = Duration::from_millis(random.random_range(30..=50));
    NetSim::current().update_config(|config| config.send_latency = one_way..one_way * 11 / 10);
    let before = world.verdict.cluster_status().await.expect("a node answers");
    let commit_within = async |limit: Duration| {
        let began = now();
        world.commit("bank").await;
        assert!(now() - began < limit, "a commit took {:?}, and a message {one_way:?}", now() - began);
    };
    for _ in 0..3 {
        sleep(SECOND * 2).await;
        commit_within(SECOND * 2).await;
    }
    assert_eq!(world.term().await, before.term, "the leader has changed");

    let leader = usize::try_from(before.leader.expect("one leads") - 1).expect("there are three");
    Handle::current().kill(world.nodes[leader].0.id());
    commit_within(SECOND * 6).await;
}

pub(super) async fn the_database_fails_over(mut random: StdRng) {
    let world = World::start(&mut random).await;
    let bank = &world.databases["bank"];
    bank.lock().timeline += 1;
    // The standby lacks the commit of a transaction that the cluster has forgotten.
    let forgotten = world.prepare("bank", Xid::new(world.verdict.new_xid().created_at().minus(3 * 3_600_000), 0, 1));
    for _ in 0..3 {
        if random.random_bool(0.5) {
            world.restart_nodes(&mut random).await;
        }
        let abandoned = world.prepare("bank", world.verdict.new_xid().marked());
        sleep(SECOND * 3).await;
        assert_eq!(world.outcome("bank", abandoned), Some(Outcome::Aborted), "a dead application keeps its locks");
        assert_eq!(world.outcome("bank", forgotten), None, "a forgotten commit was contradicted");
        bank.lock().timeline = random.random_range(0..3);
    }
}

/// Followers with slow disks answer heartbeats early. That must not let a deposed leader answer reads.
pub(super) async fn the_leader_loses_its_peers(mut random: StdRng) {
    let world = World::start(&mut random).await;
    world.pace.set(Duration::from_millis(random.random_range(0..70)));
    let leader = world.verdict.cluster_status().await.expect("a node answers").leader.expect("one leads");
    let own = world.nodes[usize::try_from(leader - 1).expect("there are three")].0.id();
    for (other, _) in &world.nodes {
        NetSim::current().clog_link(own, other.id());
        NetSim::current().clog_link(other.id(), own);
    }
    let xid = world.commit("bank").await.xid;
    let status = connect([leader].into_iter(), random.random(), 0).get(xid).await;
    assert!(!status.is_ok_and(|status| status.state == State::Unknown), "a committed transaction is unknown");
}
