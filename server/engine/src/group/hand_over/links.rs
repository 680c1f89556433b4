//! A leader with slow links hands over, but only to a node with much faster ones. All nodes may be far apart.

use std::time::Duration;

use tokio::time::Instant;
use verdict_raft_log::Position;

use super::{ASK_PEERS_EVERY, Reach, transfer};

/// The checks in a row at which the links must have been slow.
const SLOW_CHECKS: u32 = 2;
/// A faster node needs less than this part of the leader's time.
const FASTER_BY: u32 = 4;
/// What the leader misses, for the pause after a handover that did not help. No resource has this name.
const FAST_LINKS: &str = "(fast links)";

#[derive(Default)]
pub(super) struct LinkWatch {
    slow_checks: u32,
    asked_at: Option<Instant>,
    /// At the last check.
    applied: Option<Position>,
}

impl LinkWatch {
    /// `lateness` is how long this task has waited for a processor. Under overload, the next leader would be as slow.
    pub(super) async fn check(&mut self, reach: &Reach, lateness: Duration) {
        let is_slow = |took: &Duration| *took >= reach.election_min / 2 && *took > lateness * FASTER_BY;
        let may_hand_over = !self.is_sending_large_entry(reach) && reach.group.leads();
        let Some(own) = reach.peers.take_round_trip().filter(is_slow).filter(|_| may_hand_over) else {
            self.slow_checks = 0;
            return;
        };
        self.slow_checks = self.slow_checks.saturating_add(1);
        if self.slow_checks >= SLOW_CHECKS && self.asked_at.is_none_or(|at| at.elapsed() >= ASK_PEERS_EVERY) {
            self.asked_at = Some(Instant::now());
            hand_over(reach, own).await;
        }
    }

    /// Its pieces make the links look slow. A handover would drop it, and the next leader would begin again at the first byte.
    fn is_sending_large_entry(&mut self, reach: &Reach) -> bool {
        let applied = reach.replica.status().applied;
        let stands_still = std::mem::replace(&mut self.applied, applied) == applied;
        reach.peers.take_sent_piece() && stands_still
    }
}

async fn hand_over(reach: &Reach, own: Duration) {
    let mut faster = reach.peers.ask_round_trips(own / FASTER_BY, own * 2).await;
    if faster.is_empty() {
        return;
    }
    faster.sort_by_key(|(_, took)| *took);
    let able = reach.successors(&[]).await;
    for (node, took) in faster.into_iter().filter(|(node, _)| able.contains_key(node)) {
        let (own, took) = (own.as_millis(), took.as_millis());
        let reason = format!("this node needs {own} ms to hear from a majority, and node {node} needs {took} ms");
        transfer(&reach.replica, &reach.peers, Some(node), &reason, &[FAST_LINKS.to_owned()]).await;
    }
}
