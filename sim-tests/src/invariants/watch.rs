//! Outside of the reported gaps, a watcher receives exactly what the log contains: each decision once, with its
//! outcome and in the order of the log; each delegation; and only those settled branches and ended transactions that
//! the log has.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use verdict_client::{Step, Transition, WatchEvent};
use verdict_protocol::{BranchId, Outcome, Xid};

use super::Evidence;
use crate::shared::WatchSegment;

/// A watcher that receives nothing for longer than this was cut off, or its node does not continue.
const BEHIND: Duration = Duration::from_secs(8);

pub(super) fn check(evidence: &Evidence) -> Vec<String> {
    let segments = &evidence.watched;
    let Some(last) = segments.last() else { return Vec::new() };
    let mut wrong: Vec<String> = segments.iter().filter_map(out_of_order).collect();
    let received = match merged(segments) {
        Ok(received) => received,
        Err(differs) => {
            wrong.push(differs);
            return wrong;
        }
    };
    let gaps = gaps(segments);
    let is_missed = |index: u64| gaps.iter().any(|(first, last)| (*first..=*last).contains(&index));
    let counts = |index: u64| index <= last.seen && !is_missed(index);

    let decided = received.values().filter_map(|one| match one.step {
        Step::Decided { outcome, .. } => Some((one.index, one.xid, outcome)),
        _ => None,
    });
    let decided: Vec<(u64, Xid, Outcome)> = decided.filter(|(index, ..)| counts(*index)).collect();
    let expected: Vec<_> = evidence.oracle.decided.iter().copied().filter(|(index, ..)| counts(*index)).collect();
    wrong.extend(difference("decisions", &decided, &expected));

    let delegated = received.values().filter(|one| matches!(one.step, Step::Delegated { .. }));
    let delegated: Vec<(u64, Xid)> =
        delegated.map(|one| (one.index, one.xid)).filter(|(index, _)| counts(*index)).collect();
    let expected: Vec<_> = evidence.oracle.delegated.iter().copied().filter(|(index, _)| counts(*index)).collect();
    wrong.extend(difference("delegations", &delegated, &expected));

    wrong.extend(not_in_log(evidence, &received));
    if evidence.plan.is_fault_free() && evidence.plan.watch_buffer > 10_000 && !gaps.is_empty() {
        wrong.push(format!("there are gaps, although no fault happened and the nodes keep all events: {gaps:?}"));
    }
    wrong.extend(behind(evidence, last.seen).filter(|_| evidence.recovered.is_ok()));
    wrong
}

/// The events of a segment are in order.
fn out_of_order(segment: &WatchSegment) -> Option<String> {
    let mut position = (segment.after, u32::MAX);
    for event in &segment.received {
        let next = match event {
            WatchEvent::Transition(one) => (one.index, one.number),
            WatchEvent::Gap { first, last } if first <= last => (*last, u32::MAX),
            WatchEvent::Gap { .. } | WatchEvent::Mark { .. } => {
                return Some(format!("a watcher received an invalid event: {event:?}"));
            }
        };
        if next <= position {
            return Some(format!("after {position:?} a watcher received {event:?}"));
        }
        position = next;
    }
    None
}

/// All events by their position. An event that is received again must be the same.
fn merged(segments: &[WatchSegment]) -> Result<BTreeMap<(u64, u32), &Transition>, String> {
    let mut merged: BTreeMap<(u64, u32), &Transition> = BTreeMap::new();
    let events = segments.iter().flat_map(|segment| &segment.received);
    for one in events.filter_map(|event| match event {
        WatchEvent::Transition(one) => Some(one),
        WatchEvent::Gap { .. } | WatchEvent::Mark { .. } => None,
    }) {
        let known = merged.entry((one.index, one.number)).or_insert(one);
        if *known != one {
            return Err(format!("a watcher received {known:?}, and then {one:?}"));
        }
    }
    Ok(merged)
}

fn gaps(segments: &[WatchSegment]) -> Vec<(u64, u64)> {
    let gap = |event: &WatchEvent| match event {
        WatchEvent::Gap { first, last } => Some((*first, *last)),
        WatchEvent::Transition(_) | WatchEvent::Mark { .. } => None,
    };
    segments.iter().flat_map(|segment| &segment.received).filter_map(gap).collect()
}

/// The first position at which two sequences differ.
fn difference<T: PartialEq + std::fmt::Debug>(what: &str, received: &[T], expected: &[T]) -> Option<String> {
    let at = (0..received.len().max(expected.len())).find(|at| received.get(*at) != expected.get(*at))?;
    let (received, expected) = (received.get(at), expected.get(at));
    Some(format!("{what}: a watcher received {received:?} where the log has {expected:?}"))
}

/// Finds events that are not in the log. A branch settles once: when the log says so, or when it has decided. A
/// transaction ends once, after its decision.
fn not_in_log(evidence: &Evidence, received: &BTreeMap<(u64, u32), &Transition>) -> Vec<String> {
    let settled: BTreeSet<(u64, BranchId)> = evidence.oracle.settled.iter().copied().collect();
    let (mut branches, mut ended) = (BTreeSet::new(), BTreeSet::new());
    let mut wrong = Vec::new();
    for one in received.values() {
        let transaction = evidence.oracle.transactions.get(&one.xid);
        match &one.step {
            Step::Settled { branch: number, .. } => {
                let branch = BranchId { xid: one.xid, number: *number };
                let decides = transaction.and_then(|transaction| transaction.delegate) == Some(*number);
                if !decides && !settled.contains(&(one.index, branch)) {
                    wrong.push(format!("a watcher received that {branch} settled at {}, but it did not", one.index));
                }
                if !branches.insert(branch) {
                    wrong.push(format!("a watcher received twice that {branch} settled"));
                }
            }
            Step::Ended => {
                let decided = transaction
                    .and_then(|transaction| transaction.decision)
                    .is_some_and(|decision| decision.index <= one.index);
                if !decided || !ended.insert(one.xid) {
                    wrong.push(format!("a watcher received at {} that {} ended, but it did not", one.index, one.xid));
                }
            }
            Step::Begun
            | Step::Voting
            | Step::Delegated { .. }
            | Step::Refused { .. }
            | Step::Decided { .. }
            | Step::PromiseBroken { .. } => {}
        }
    }
    wrong
}

/// At the end, all hosts are up and connected for longer than `BEHIND`.
fn behind(evidence: &Evidence, seen: u64) -> Option<String> {
    let old = |(index, ..): &&(u64, Xid, Outcome)| {
        evidence.applied_at.get(index).is_some_and(|at| *at + BEHIND < evidence.end)
    };
    let (index, ..) = evidence.oracle.decided.iter().rev().find(old)?;
    (seen < *index)
        .then(|| format!("a watcher has received everything up to {seen} only, although {index} was decided long ago"))
}
