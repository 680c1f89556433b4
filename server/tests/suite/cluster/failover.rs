//! How long the cluster commits nothing after `kill -9` of the leader under load.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use crate::support::{Cluster, Load, MAX_WAIT, RESOURCES, repetitions};
use verdict_client::Outcome;

const CLIENTS: usize = 4;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures time, so it needs an idle machine"]
async fn the_cluster_commits_again_within_a_second_after_its_leader_was_killed() {
    let kills = repetitions(20);
    let mut cluster = Cluster::start().await;
    let load = Load::start(&cluster, CLIENTS, &RESOURCES, |_| "count");
    let mut gaps = Vec::new();
    let mut terms = BTreeSet::new();
    for _ in 0..kills {
        let leader = cluster.leader().await;
        terms.insert(cluster.client_of(leader).cluster_status().await.unwrap().term);
        cluster.kill(leader);
        let killed = Instant::now();
        while !load.has_decided_since(killed) {
            assert!(killed.elapsed() < MAX_WAIT, "no commit for {MAX_WAIT:?}; {}", cluster.logs());
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        gaps.push(killed.elapsed());
        cluster.start_node(leader);
        load.wait_for_more(&cluster, 50).await;
    }
    let decisions = load.stop().await;
    assert!(decisions.iter().all(|decision| decision.outcome == Outcome::Committed), "a failover aborts nothing");

    gaps.sort_unstable();
    let milliseconds: Vec<u128> = gaps.iter().map(Duration::as_millis).collect();
    println!("from kill -9 of the leader to the next commit, {kills} times, ms: {milliseconds:?}");
    println!("{} commits; elections without a kill: {}", decisions.len(), terms.len() - kills);
    let within = gaps.iter().filter(|gap| **gap <= Duration::from_secs(1)).count();
    assert!(within >= kills - 1, "only {within} of {kills} within a second: {milliseconds:?}");
}
