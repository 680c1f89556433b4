//! SIGTERM to the leader under load.

use std::time::Duration;

use crate::support::{Cluster, Load, RESOURCES, STEADY_LEADER};
use verdict_client::Outcome;

const STOPS: usize = 5;
const CLIENTS: usize = 8;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_stopped_transfers_its_leadership_and_no_commit_fails() {
    let mut cluster = Cluster::start_with_config(STEADY_LEADER).await;
    let load = Load::start(&cluster, CLIENTS, &RESOURCES, |_| "work");
    for _ in 0..STOPS {
        let leader = cluster.leader().await;
        let before = cluster.client_of(leader).cluster_status().await.unwrap();
        let status = cluster.stop(leader).await;
        assert!(status.success(), "{status}; {}", cluster.logs());
        let log = cluster.log(leader);
        assert!(!log.contains("ERROR"), "{log}");
        let after = cluster.client_of(cluster.leader().await).cluster_status().await.unwrap();
        assert!(after.term > before.term && after.leader != Some(leader), "{before:?}, {after:?}");

        load.wait_for_more(&cluster, 20).await;
        cluster.start_node(leader);
        let restarted = cluster.client_of(leader).with_deadline(Duration::from_millis(300));
        let follows = async || {
            restarted.cluster_status().await.is_ok_and(|status| status.leader.is_some_and(|other| other != leader))
        };
        cluster.wait_until("the restarted node follows", follows).await;
    }
    let decisions = load.stop().await;
    assert!(decisions.iter().all(|decision| decision.outcome == Outcome::Committed), "{decisions:?}");
    let logs = cluster.logs();
    assert!(!logs.contains("could not transfer leadership"), "{logs}");

    let settled = |cluster: &Cluster| {
        RESOURCES.iter().all(|resource| cluster.effects(resource).confirmed.len() == decisions.len())
    };
    cluster.wait_for("all commits are settled", settled).await;
    for resource in RESOURCES {
        let effects = cluster.effects(resource);
        assert!(effects.confirmed.values().all(|times| *times == 1), "{resource}");
        assert!(effects.cancelled.is_empty(), "{resource}");
    }
}
