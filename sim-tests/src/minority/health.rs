//! What the cluster tells operators about nodes that run, but take no part.

use std::time::Duration;

use rand::{RngExt as _, rngs::StdRng};
use tokio::time::{sleep, timeout};
use verdict_raft_log::NodeId;

use super::{BOUND, SECOND, World, links::Line};
use crate::randomness::pick;

#[derive(Clone, Copy, Debug)]
enum Trouble {
    Dead(u64),
    /// As behind a firewall that lets only its own connections through.
    Closed(u64),
    Cut {
        from: u64,
        to: u64,
    },
    /// It answers heartbeats, and a large entry is on its way there.
    Behind(u64),
    MissesParticipant(u64),
}

impl Trouble {
    /// The leader stays healthy, so that it is there to be asked.
    fn draw(random: &mut StdRng, followers: &[u64]) -> Self {
        let (node, to) = (*pick(random, followers), *pick(random, followers));
        let all = [Self::Dead(node), Self::Closed(node), Self::Cut { from: node, to }, Self::Behind(node)];
        *pick(random, &[all.as_slice(), &[Self::MissesParticipant(node)]].concat())
    }

    /// Nobody else reaches a participant. Of four followers, one is not there to say so.
    fn leave_it_to_the_leader(followers: &[u64]) -> Vec<Self> {
        let trouble =
            |(place, node): (usize, &u64)| if place == 3 { Self::Dead(*node) } else { Self::MissesParticipant(*node) };
        followers.iter().enumerate().map(trouble).collect()
    }

    async fn cause(self, world: &World) {
        match self {
            Self::Dead(node) => world.nodes[&node].kill(),
            Self::Closed(node) => drop(world.network.closed.lock().insert(NodeId(node))),
            Self::Cut { from, to } => world.cut(from, to),
            Self::Behind(node) => {
                world.network.lines.lock().insert(NodeId(node), Line::new(20_000, 0.0));
                // There may be no majority for it.
                drop(timeout(SECOND, world.start_saga(600_000)).await);
            }
            Self::MissesParticipant(node) => world.nodes[&node].lose("wallet"),
        }
    }

    fn late_node(self) -> Option<u64> {
        match self {
            Self::Dead(node) | Self::Closed(node) | Self::Behind(node) => Some(node),
            Self::Cut { .. } | Self::MissesParticipant(_) => None,
        }
    }
}

/// The question may come a moment after the trouble.
pub(super) async fn a_node_is_stopped_with_consent(mut random: StdRng) {
    let count = *pick(&mut random, &[3, 3, 5]);
    let world = World::start(&mut random, count).await;
    world.commit().await;
    let leader = world.leader().await;
    let followers = world.others(leader);
    let troubles: Vec<_> = if random.random_bool(0.15) {
        Trouble::leave_it_to_the_leader(&followers)
    } else {
        (0..random.random_range(0..count)).map(|_| Trouble::draw(&mut random, &followers)).collect()
    };
    for trouble in &troubles {
        trouble.cause(&world).await;
    }
    let has_waited = random.random_bool(0.5);
    sleep(if has_waited { SECOND * 4 } else { Duration::from_millis(random.random_range(0..100)) }).await;
    if has_waited && let [trouble] = troubles[..] {
        let late = world.verdict.list_late_nodes().await.expect("a majority is healthy");
        let late: Vec<u64> = late.iter().map(|late| late.node).collect();
        assert_eq!(late, Vec::from_iter(trouble.late_node()), "the late nodes after {trouble:?}");
    }

    let node = if random.random_bool(0.5) { leader } else { *pick(&mut random, &followers) };
    let answer = timeout(BOUND, world.verdict.why_needed(node)).await;
    if matches!(answer, Ok(Ok(None))) {
        world.nodes[&node].kill();
        world.commit_in_time(&format!("node {node} was stopped with consent; node {leader} led, {troubles:?}")).await;
    } else {
        let is_spare = troubles.iter().all(|trouble| trouble.late_node() == Some(node));
        assert!(!is_spare, "node {node} is not needed after {troubles:?}, but the answer is {answer:?}");
    }
}
