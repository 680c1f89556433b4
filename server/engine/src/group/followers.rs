//! Watches, as the leader, whether each follower replies and stores entries.
//!
//! A node may run, send messages and answer operators, and yet take no part. Only its replies to appends show that it does.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::sleep;
use tracing::{info, warn};
use verdict_raft_log::{Member, NodeId, Replica, Role, since_reply};

const CHECK_EVERY: Duration = Duration::from_millis(500);
/// A follower is late when it has been silent, or has lacked an entry, for this long.
const LATE_AFTER: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lateness {
    /// Whether it does not reply at all.
    pub(crate) is_cut_off: bool,
    /// How long it has been silent, or else how long entries take to be stored there.
    pub(crate) by: Duration,
}

/// Empty unless this node leads.
#[derive(Debug, Default)]
pub(crate) struct Followers(Mutex<BTreeMap<NodeId, Follower>>);

/// Its times add up checks, because the leader may have been paused itself.
#[derive(Debug, Default)]
struct Follower {
    silent_for: Duration,
    /// The end of the leader's log at the last check.
    checked_end: Option<u64>,
    /// The entry that is being timed, and for how long the follower has lacked it.
    timed_entry: Option<u64>,
    lacked_for: Duration,
    /// How long the entry before that one has taken.
    previous_took: Duration,
    logged: Option<Lateness>,
}

impl Follower {
    fn check(&mut self, has_replied: bool, stored: Option<u64>, end: Option<u64>) {
        self.silent_for = if has_replied { Duration::ZERO } else { self.silent_for + CHECK_EVERY };
        self.lacked_for += CHECK_EVERY;
        if stored >= self.timed_entry {
            self.previous_took = if stored >= self.checked_end { Duration::ZERO } else { self.lacked_for };
            (self.timed_entry, self.lacked_for) = (end, Duration::ZERO);
        }
        self.checked_end = end;
    }

    /// It takes what is known now, so that a node counts as soon as it is back.
    fn lateness(&self, has_replied: bool, stored: Option<u64>) -> Option<Lateness> {
        if !has_replied && self.silent_for >= LATE_AFTER {
            return Some(Lateness { is_cut_off: true, by: self.silent_for });
        }
        let by = self.lacked_for.max(self.previous_took);
        (by >= LATE_AFTER && stored < self.checked_end).then_some(Lateness { is_cut_off: false, by })
    }

    fn log_change(&mut self, node: NodeId, lateness: Option<Lateness>) {
        let is_cut_off = |lateness: Option<Lateness>| lateness.map(|it| it.is_cut_off);
        match (is_cut_off(std::mem::replace(&mut self.logged, lateness)), is_cut_off(lateness)) {
            (None | Some(false), Some(true)) => warn!("lost connection to node {node}"),
            (Some(true), None | Some(false)) => info!("connected to node {node} again"),
            (None, Some(false)) => {
                warn!("node {node} is behind: its link or its disk is too slow, or its disk is full")
            }
            (Some(false), None) => info!("node {node} has caught up"),
            (None, None) | (Some(true), Some(true)) | (Some(false), Some(false)) => {}
        }
    }
}

impl Followers {
    pub(crate) fn late(&self, replica: &Replica) -> BTreeMap<NodeId, Lateness> {
        let members = replica.status().members;
        let followers = self.0.lock();
        let lateness = |member: &Member| {
            let lateness = followers.get(&member.node)?.lateness(has_replied(replica, member.node), member.matched)?;
            Some((member.node, lateness))
        };
        members.iter().filter_map(lateness).collect()
    }

    /// Never returns.
    pub(crate) async fn watch(self: Arc<Self>, replica: Replica) {
        let mut term = 0;
        loop {
            sleep(CHECK_EVERY).await;
            let status = replica.status();
            let mut followers = self.0.lock();
            if std::mem::replace(&mut term, status.term) != status.term || status.role != Role::Leader {
                followers.clear();
                continue;
            }
            followers.retain(|node, _| status.members.iter().any(|member| member.node == *node));
            for Member { node, matched, .. } in status.members.iter().filter(|member| member.node != status.node) {
                let (follower, has_replied) = (followers.entry(*node).or_default(), has_replied(&replica, *node));
                follower.check(has_replied, *matched, status.last_index);
                follower.log_change(*node, follower.lateness(has_replied, *matched));
            }
        }
    }
}

fn has_replied(replica: &Replica, node: NodeId) -> bool {
    since_reply(replica, node).is_some_and(|since| since <= CHECK_EVERY)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The log grows by one entry between two checks.
    fn late_ms(stored_at: impl Fn(u64) -> u64) -> Vec<u128> {
        let mut follower = Follower::default();
        let check = |end| {
            follower.check(true, Some(stored_at(end)), Some(end));
            follower.lateness(true, Some(stored_at(end))).map_or(0, |lateness| lateness.by.as_millis())
        };
        (10..20).map(check).collect()
    }

    #[test]
    fn a_follower_is_late_by_time_however_few_entries_it_lacks() {
        assert_eq!(late_ms(|end| end - 1), [0; 10]);
        assert_eq!(late_ms(|_| 9), [0, 0, 0, 0, 2_000, 2_500, 3_000, 3_500, 4_000, 4_500]);
        assert_eq!(late_ms(|end| end - 4)[4..], [2_000; 6], "it advances, and is steadily late");
        assert_eq!(late_ms(|end| if end < 16 { 9 } else { end - 1 })[5..], [2_500, 0, 0, 0, 0]);
    }
}
