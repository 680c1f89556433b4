//! I7: while a majority is connected, nothing is blocked for long. No transaction stays undecided after its vote
//! deadline, and no reachable participant stays in doubt, for longer than [`BOUND`].
//!
//! Only the time within one unbroken connection of one majority counts. A participant must be reachable from every
//! node of that majority all the time.
//!
//! - A transaction counts from its vote deadline. While it is delegated to a branch it does not count.
//! - A branch counts from the vote deadline, or from the decision if that is earlier.
//! - A branch of an unknown transaction counts from the end of its grace period. Its participant begins the period
//!   when it prepares the branch, and again when it is restarted. For a branch of a database, the leader's agent begins
//!   it when it first sees the branch: at the latest after the last change of the leader.
//! - The time that a database takes to answer a question does not count, if it is longer than any election timeout.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use verdict_protocol::{BranchId, Xid};

use super::Evidence;
use crate::{
    history::{Effect, EventKind},
    plan::Host,
    shared::{Span, majorities},
    world::{ELECTION_MOST, GRACE},
};

/// Ten times the largest election timeout.
pub const BOUND: Duration = ELECTION_MOST.saturating_mul(10);

/// What was blocked, and for how long.
#[derive(Clone, Debug)]
pub struct Blocked {
    pub what: String,
    pub duration: Duration,
}

pub(super) fn check(evidence: &Evidence) -> Vec<String> {
    let (undecided, in_doubt) = (undecided(evidence), in_doubt(evidence));
    let mut long: Vec<Blocked> =
        undecided.into_iter().chain(in_doubt).filter(|blocked| blocked.duration > BOUND).collect();
    long.sort_by_key(|blocked| std::cmp::Reverse(blocked.duration));
    long.into_iter()
        .map(|blocked| format!("{} for {:?} with a majority connected", blocked.what, blocked.duration))
        .collect()
}

/// The longest part of `from..to` within one of the spans, without the time in `slow`.
fn longest_within(spans: &[Span], slow: &[Span], from: Duration, to: Duration) -> Duration {
    let within = |(begin, end): Span, from: Duration, to: Duration| to.min(end).saturating_sub(from.max(begin));
    let counted = |(begin, end): Span| {
        let (from, to) = (from.max(begin), to.min(end));
        let slow: Duration = slow.iter().map(|span| within(*span, from, to)).sum();
        to.saturating_sub(from) - slow
    };
    spans.iter().copied().map(counted).max().unwrap_or_default()
}

/// When each transaction should have been decided, in simulated time.
fn deadlines(evidence: &Evidence) -> BTreeMap<Xid, Duration> {
    let transactions = evidence.oracle.transactions.iter().filter(|(_, transaction)| transaction.delegate.is_none());
    let due = transactions.filter_map(|(xid, transaction)| {
        let (index, after_ms) = transaction.due?;
        Some((*xid, *evidence.applied_at.get(&index)? + Duration::from_millis(after_ms)))
    });
    due.collect()
}

/// How long transactions stayed undecided after their deadline.
#[must_use]
pub fn undecided(evidence: &Evidence) -> Vec<Blocked> {
    let majorities = majorities(evidence.plan.nodes).into_iter();
    let spans: Vec<Span> = majorities.flat_map(|hosts| evidence.timeline.connected(&hosts, evidence.end)).collect();
    let blocked = |(xid, due): (Xid, Duration)| {
        let duration = longest_within(&spans, &[], due, evidence.decided_at(xid).unwrap_or(evidence.end));
        Blocked { what: format!("{xid}, due at {due:?}, stayed undecided"), duration }
    };
    deadlines(evidence).into_iter().map(blocked).collect()
}

/// How long branches stayed in doubt after their deadline.
#[must_use]
pub fn in_doubt(evidence: &Evidence) -> Vec<Blocked> {
    let majorities = majorities(evidence.plan.nodes);
    let mut reached: BTreeMap<Host, (Vec<Span>, Vec<Span>)> = BTreeMap::new();
    let due = deadlines(evidence);
    let led = evidence
        .events
        .iter()
        .filter(|event| matches!(event.kind, EventKind::BecameLeader { .. }))
        .map(|event| event.at);
    let led: Vec<Duration> = led.collect();
    let mut starts: BTreeMap<Host, Vec<Duration>> = BTreeMap::new();
    for event in evidence.events.iter().filter(|event| event.kind == EventKind::Started) {
        starts.entry(event.host).or_default().push(event.at);
    }
    let mut prepared: BTreeMap<BranchId, Duration> = BTreeMap::new();
    let mut all = Vec::new();
    let mut ended = |host: Host, branch: BranchId, prepared: Duration, settled: Duration| {
        let (spans, slow) = reached.entry(host).or_insert_with(|| {
            let with = |nodes: &Vec<Host>| [nodes.as_slice(), &[host]].concat();
            let spans = majorities.iter().flat_map(|nodes| evidence.timeline.connected(&with(nodes), evidence.end));
            (spans.collect(), evidence.timeline.slow_replies(host))
        });
        let decided = evidence.decided_at(branch.xid);
        let duration = if let Some(due) = due.get(&branch.xid) {
            let from = decided.map_or(*due, |decided| decided.min(*due)).max(prepared);
            longest_within(spans, slow, from, settled)
        } else if evidence
            .oracle
            .transactions
            .get(&branch.xid)
            .is_some_and(|transaction| transaction.delegate.is_some())
        {
            // It may wait for the delegate, but not after the decision.
            decided.map_or(Duration::ZERO, |decided| longest_within(spans, slow, decided.max(prepared), settled))
        } else {
            // It may wait for the grace period, but not after the decision.
            let undecided = settled.min(decided.unwrap_or(settled));
            let led = led.iter().filter(|_| evidence.plan.is_database(host));
            let lives = starts.get(&host).into_iter().flatten().chain(led).copied();
            let since = lives.filter(|start| *start > prepared).chain([prepared]).collect::<BTreeSet<_>>();
            let until = since.iter().copied().skip(1).chain([undecided]);
            let waits = since
                .iter()
                .zip(until)
                .map(|(since, until)| longest_within(spans, slow, *since + GRACE, until.min(undecided)));
            waits.chain([longest_within(spans, slow, undecided.max(prepared), settled)]).max().unwrap_or_default()
        };
        all.push(Blocked { what: format!("{branch} at {host}, prepared at {prepared:?}, stayed in doubt"), duration });
    };
    let mut hosts = BTreeMap::new();
    for event in &evidence.events {
        match &event.kind {
            // The steps of a saga wait for each other.
            EventKind::Effect { branch, effect: Effect::Reserved } if !evidence.is_saga(branch.xid) => {
                prepared.insert(*branch, event.at);
                hosts.insert(*branch, event.host);
            }
            EventKind::Effect { branch, effect: Effect::Confirmed | Effect::Cancelled } => {
                if let Some(since) = prepared.remove(branch) {
                    ended(event.host, *branch, since, event.at);
                }
            }
            _ => {}
        }
    }
    for (branch, since) in prepared {
        ended(hosts[&branch], branch, since, evidence.end);
    }
    all
}
