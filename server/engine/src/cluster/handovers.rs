//! The handovers of all nodes, and the pause after one that did not help.
//!
//! A node tells the others when it has handed over. If that message is lost, or a node restarts, one more handover follows.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::warn;

/// A handover did not help if the last successor of a series misses the same resource within this time.
const TRIAL: Duration = Duration::from_secs(10);
const FIRST_PAUSE: Duration = Duration::from_secs(30);
const LAST_PAUSE: Duration = Duration::from_secs(600);
/// `doctor` reports this many handovers within the longest pause.
const FREQUENT: usize = 3;

#[derive(Clone, prost::Message)]
pub(crate) struct Handover {
    /// The term that it has ended.
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) from: u64,
    #[prost(string, tag = "3")]
    pub(crate) reason: String,
    /// The resources that the leader missed, each with the number of earlier handovers in a row that did not help.
    #[prost(btree_map = "string, uint32", tag = "4")]
    pub(crate) levels: BTreeMap<String, u32>,
}

#[derive(Debug, Default)]
pub(crate) struct Handovers(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Those within the longest pause, the latest last.
    recent: VecDeque<(Instant, Handover)>,
    by_resource: BTreeMap<String, Attempt>,
    /// When this node last had to stay, and its reason to hand over.
    refused: Option<(Instant, String)>,
}

/// The last handover because of a resource.
#[derive(Debug)]
struct Attempt {
    at: Instant,
    level: u32,
    has_failed: bool,
}

impl Attempt {
    /// The level of the next handover. None during the pause.
    fn next_level(&mut self, is_in_series: bool, now: Instant) -> Option<u32> {
        let (since, pause) =
            (now - self.at, FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(self.level)).min(LAST_PAUSE));
        self.has_failed |= is_in_series && since <= TRIAL;
        if !self.has_failed || since > pause * 2 {
            return Some(0);
        }
        (since >= pause).then(|| self.level.saturating_add(1))
    }
}

impl Handovers {
    /// Whether the leadership has come to `leader` through so many nodes that a minority of faulty ones cannot explain
    /// another handover. Pauses hold only then.
    pub(crate) fn is_in_series(&self, leader: u64, term: u64, voters: usize) -> bool {
        let former = self.former_leaders(term);
        let nodes: BTreeSet<u64> = former.iter().copied().chain([leader]).collect();
        // Two nodes must not take turns for ever.
        nodes.len() > (voters / 2).max(1) || former.len() >= voters
    }

    /// Whether `leader` has just got the leadership back from `node`. A third node may reach what each of them misses.
    pub(crate) fn has_handed_back(&self, node: u64, leader: u64, term: u64, now: Instant) -> bool {
        let is_recent = self.0.lock().recent.back().is_some_and(|(at, _)| now - *at <= TRIAL);
        is_recent && self.former_leaders(term).starts_with(&[node, leader])
    }

    /// The nodes whose handovers in a row have led to this term, the latest first. An election ends the row: after the
    /// death of a successor, it may bring back the very node that had to hand over.
    fn former_leaders(&self, term: u64) -> Vec<u64> {
        let state = self.0.lock();
        let latest = state.recent.iter().rev().map(|(_, handover)| handover).zip((0..term).rev());
        latest.take_while(|(handover, ended)| handover.term == *ended).map(|(handover, _)| handover.from).collect()
    }

    /// Whether the node has just had to hand over because of one of these resources.
    pub(crate) fn has_missed(&self, node: u64, missed: &[String], now: Instant) -> bool {
        let is_its_handover =
            |it: &Handover| it.from == node && missed.iter().any(|resource| it.levels.contains_key(resource));
        self.0.lock().recent.iter().any(|(at, handover)| now - *at <= TRIAL && is_its_handover(handover))
    }

    /// Returns the [levels](Handover::levels) of a handover, unless the cluster pauses for all the resources that it is for.
    pub(crate) fn admit(
        &self,
        is_in_series: bool,
        missed: &[String],
        reason: &str,
        now: Instant,
    ) -> Option<BTreeMap<String, u32>> {
        let mut state = self.0.lock();
        let with_level = |resource: &String| {
            let last = state.by_resource.get_mut(resource);
            Some((resource.clone(), last.map_or(Some(0), |last| last.next_level(is_in_series, now))?))
        };
        let levels: BTreeMap<String, u32> = missed.iter().filter_map(with_level).collect();
        if missed.is_empty() || !levels.is_empty() {
            return Some(levels);
        }
        if state.refused.replace((now, reason.to_owned())).is_none_or(|(at, _)| now - at > TRIAL) {
            warn!("keeps the leadership for now, because the last handover did not help: {reason}");
        }
        None
    }

    /// A late or repeated message changes nothing.
    pub(crate) fn record(&self, handover: Handover, now: Instant) {
        let mut state = self.0.lock();
        if state.recent.back().is_some_and(|(_, last)| last.term >= handover.term) {
            return;
        }
        state.by_resource.retain(|_, last| now - last.at <= LAST_PAUSE * 2);
        for (resource, level) in &handover.levels {
            state.by_resource.insert(resource.clone(), Attempt { at: now, level: *level, has_failed: false });
        }
        state.recent.retain(|(at, _)| now - *at <= LAST_PAUSE);
        state.recent.push_back((now, handover));
    }

    /// For people: a pause that holds this leader back, or frequent handovers.
    pub(crate) fn describe(&self, now: Instant) -> Option<String> {
        let state = self.0.lock();
        if let Some((_, reason)) = state.refused.as_ref().filter(|(at, _)| now - *at <= TRIAL) {
            return Some(format!("the last handover did not help, so the leader stays for now. It reports: {reason}"));
        }
        let count = state.recent.iter().filter(|(at, _)| now - *at <= LAST_PAUSE).count();
        let (_, Handover { from, reason, .. }) = state.recent.back().filter(|_| count >= FREQUENT)?;
        Some(format!("leaders have handed over {count} times in ten minutes. The last was node {from}: {reason}"))
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;

    /// The seconds at which a leader hands over, of those at which it wants to.
    fn handovers(wishes: impl IntoIterator<Item = (u64, &'static str)>) -> Vec<u64> {
        let (all, start) = (Handovers::default(), Instant::now());
        let mut term = 1;
        let hand_over = |(second, resource): (u64, &str)| {
            let now = start + Duration::from_secs(second);
            let levels = all.admit(all.is_in_series(term % 3, term, 3), &[resource.to_owned()], "", now)?;
            all.record(Handover { term, from: term % 3, levels, ..Handover::default() }, now);
            term += 1;
            Some(second)
        };
        wishes.into_iter().filter_map(hand_over).collect()
    }

    #[test]
    fn the_pause_doubles_from_30_seconds_to_ten_minutes() {
        let always = (0..2_200).step_by(5).map(|second| (second, "shop"));
        assert_eq!(handovers(always), [0, 30, 90, 210, 450, 930, 1_530, 2_130]);
    }

    #[test]
    fn a_series_has_more_nodes_than_a_minority_and_ends_with_an_election() {
        let (all, now) = (Handovers::default(), Instant::now());
        all.record(Handover { term: 1, from: 1, ..Handover::default() }, now);
        assert!(all.is_in_series(2, 2, 3));
        assert!(!all.is_in_series(2, 2, 5));
        assert!(!all.is_in_series(2, 3, 3));
        all.record(Handover { term: 2, from: 2, ..Handover::default() }, now);
        assert!(all.is_in_series(3, 3, 5));
        assert!(!all.is_in_series(3, 4, 5));
    }

    #[test]
    fn a_leader_that_is_back_tries_a_third_node_and_two_do_not_take_turns_for_ever() {
        let (all, now) = (Handovers::default(), Instant::now());
        let hand_over = |term: u64| all.record(Handover { term, from: 2 - term % 2, ..Handover::default() }, now);
        hand_over(1);
        assert!(!all.has_handed_back(1, 2, 2, now));
        hand_over(2);
        assert!(!all.is_in_series(1, 3, 5));
        assert!(all.has_handed_back(2, 1, 3, now));
        assert!(!all.has_handed_back(3, 1, 3, now));
        assert!(!all.has_handed_back(2, 1, 3, now + TRIAL * 2));
        (3..=5).for_each(hand_over);
        assert!(all.is_in_series(2, 6, 5));
    }

    #[test]
    fn a_late_or_repeated_announcement_changes_nothing() {
        let (all, now) = (Handovers::default(), Instant::now());
        let hand_over = |term: u64, at: Instant| all.record(Handover { term, from: term, ..Handover::default() }, at);
        hand_over(1, now);
        hand_over(2, now);
        hand_over(1, now + TRIAL);
        hand_over(2, now + TRIAL);
        assert!(all.has_handed_back(2, 1, 3, now + TRIAL));
        assert!(!all.has_handed_back(2, 1, 3, now + TRIAL * 2));
    }

    #[test]
    fn there_is_no_pause_after_a_handover_that_helped_or_for_another_resource() {
        assert_eq!(handovers([(0, "shop"), (11, "shop"), (12, "shop"), (13, "bank")]), [0, 11, 13]);
    }
}
