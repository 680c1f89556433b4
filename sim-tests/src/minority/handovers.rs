//! The leader has a majority, but misses a participant. The leadership must reach a node that can do the work.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join;
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::{sleep, timeout};
use verdict_raft_log::NodeId;

use super::{BOUND, Node, RESOURCES, SECOND, World};
use crate::{history::now, randomness::pick};

/// Two of five nodes lose a participant whenever they lead. So the leadership may go from one to the other, and back.
pub(super) async fn two_nodes_miss_participants(mut random: StdRng) {
    let world = World::start(&mut random, 5).await;
    let mut faulty = BTreeSet::new();
    for _ in 0..3 {
        let leader = world.leader().await;
        faulty.insert(leader);
        if faulty.len() > 2 {
            return;
        }
        world.nodes.values().for_each(Node::reach_all);
        world.nodes[&leader].lose(pick::<&str>(&mut random, &RESOURCES));
        world.commit_in_time("the leader lost a participant").await;
    }
}

/// A participant tries all nodes after it has lost the leader. The successor must not be the second faulty one of five.
pub(super) async fn the_leader_loses_a_stream(mut random: StdRng) {
    let world = World::start_with_streams(&mut random, 5, &["seats"]).await;
    world.commit().await;
    let leader = world.leader().await;
    let second = *pick(&mut random, &world.others(leader));
    for node in [leader, second] {
        world.nodes[&node].services.0["wallet"].hold("recover");
    }
    world.cut_streams(leader);
    timeout(BOUND, world.commit_at(&["seats"])).await.expect("a successor commits in time");
    assert_ne!(world.leader().await, second, "the successor misses an endpoint that others reach");
}

/// The node that handed over stands last. If only it has the whole log, it is elected nevertheless, and hands over again.
pub(super) async fn the_successor_dies(mut random: StdRng) {
    let world = World::start(&mut random, 3).await;
    let faulty = world.leader().await;
    world.nodes[&faulty].lose("wallet");
    world.commit_in_time("the leader lost a participant").await;

    let successor = world.leader().await;
    let third = world.others(faulty).into_iter().find(|node| *node != successor).expect("there are three");
    let is_third_behind = random.random_bool(0.5);
    if is_third_behind {
        world.cut(successor, third);
        world.commit().await;
    }
    // The settlements of the last commit reach the followers.
    sleep(Duration::from_millis(200)).await;
    let term = world.term().await;
    world.nodes[&successor].kill();
    world.commit_in_time("the successor died").await;
    assert!(is_third_behind || world.term().await == term + 1, "the faulty node was elected again");
}

/// The replies are just in time, so there is no election. But each entry of the log waits for them, and the work queues.
pub(super) async fn the_leader_has_slow_links(mut random: StdRng) {
    let count = *pick(&mut random, &[3, 5]);
    let world = World::start(&mut random, count).await;
    let slow = world.leader().await;
    let lag = Duration::from_millis(random.random_range(80..220));
    world.network.lags.lock().insert(NodeId(slow), lag);
    let began = now();
    while now() - began < SECOND * 3 {
        world.commit_in_time("the leader's links became slow").await;
    }
    assert_ne!(world.leader().await, slow, "a leader with round trips of {lag:?} stays");
    let term = world.term().await;
    sleep(BOUND).await;
    assert_eq!(world.term().await, term, "its successor has fast links, and must stay");
}

/// The leader asks the others every two seconds whether they reach the participant.
pub(super) async fn a_participant_comes_back(mut random: StdRng) {
    let world = World::start(&mut random, 3).await;
    let leader = world.leader().await;
    world.nodes.values().for_each(|node| node.lose("wallet"));
    let comes_back = async {
        sleep(Duration::from_millis(random.random_range(2_000..10_000))).await;
        world.others(leader).iter().for_each(|node| world.nodes[node].reach_all());
        now()
    };
    let (_, back_at) = join(world.commit(), comes_back).await;
    assert!(now() - back_at < SECOND * 4, "the participant waited for {:?}", now() - back_at);
}

/// It does not vote, and answers the probes of each node late.
pub(super) async fn a_participant_stalls(mut random: StdRng) {
    let world = World::start(&mut random, 3).await;
    let term = world.term().await;
    let links = || world.nodes.values().map(|node| &node.services.0["wallet"]);
    links().for_each(|link| link.hold("prepare"));
    let stalls = async {
        for _ in 0..15 {
            links().for_each(|link| link.hold("recover"));
            sleep(Duration::from_millis(random.random_range(400..800))).await;
            links().for_each(|link| link.release("recover"));
            sleep(Duration::from_millis(25)).await;
        }
        links().for_each(|link| link.release("prepare"));
    };
    join(world.commit(), stalls).await;
    assert_eq!(world.term().await, term, "the leader has handed over");
}

/// The node that is asked knows no leader yet, and repeats the call at each new one. Only the first may hand over.
pub(super) async fn a_transfer_is_asked_for_during_an_election(mut random: StdRng) {
    let count = *pick(&mut random, &[3, 5]);
    let world = World::start(&mut random, count).await;
    let leader = world.leader().await;
    world.nodes[&leader].kill();
    let lag = Duration::from_millis(random.random_range(20..50));
    world.network.lags.lock().extend(world.others(leader).into_iter().map(|node| (NodeId(node), lag)));
    let term = loop {
        let status = world.verdict.cluster_status().await.expect("a node answers");
        if status.leader != Some(leader) {
            break status.term;
        }
        sleep(Duration::from_millis(1)).await;
    };
    world.network.lags.lock().clear();
    world.verdict.transfer_leader(None).await.expect("the leadership moves");
    sleep(SECOND * 2).await;
    assert_eq!(world.term().await, term + 1, "the leadership must move once");
}
