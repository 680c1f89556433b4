//! I7: while a majority is connected, nothing is blocked for long. No transaction stays undecided after its vote
//! deadline, and no reachable participant stays in doubt, for longer than [`BOUND`].
//!
//! Only the time within one unbroken connection of one majority counts. A participant must be reachable from every
//! node of that majority all the time. A node whose disk or links stay slow is not part of a majority.
//!
//! - A transaction counts from its vote deadline. While it is delegated to a branch it does not count.
//! - A branch counts from the vote deadline, or from the decision if that is earlier.
//! - A branch of an unknown transaction counts from the end of its grace period. Its participant begins the period
//!   when it prepares the branch, and again when it is restarted. For a branch of a database, the leader's agent begins
//!   it when it first sees the branch: at the latest after the last change of the leader.
//!   If its client has promised holds and stops, the period ends [`HOLD`] after that.
//! - A step of a saga counts from its turn until its participant has acknowledged, see [`saga_steps`].
//! - A slow reply does not count for a branch that cannot be settled without it: a reply about that branch, or the
//!   listing by which an agent finds it. For all other branches it counts.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use verdict_protocol::{BranchId, Outcome, StepKind, Xid};

use super::{Evidence, holds, sagas::before};
use crate::{
    addresses::participant_of,
    history::{Effect, Event, EventKind},
    plan::{ELECTION_MOST, HOLD, Host},
    shared::Span,
};

/// Ten times the largest election timeout.
pub const BOUND: Duration = ELECTION_MOST.saturating_mul(10);

/// What was blocked, and for how long.
#[derive(Clone, Debug)]
pub struct Blocked {
    pub what: String,
    /// Only the time that counts.
    pub duration: Duration,
    /// When the wait ended.
    pub until: Duration,
}

pub(super) fn check(evidence: &Evidence) -> Vec<String> {
    let (undecided, in_doubt) = (undecided(evidence), in_doubt(evidence));
    let mut long: Vec<Blocked> = undecided
        .into_iter()
        .chain(in_doubt)
        .chain(saga_steps(evidence))
        .filter(|blocked| blocked.duration > BOUND)
        .collect();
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

fn delegated_at(evidence: &Evidence, xid: Xid) -> Option<Duration> {
    let (index, _) = evidence.oracle.delegated.iter().find(|(_, delegated)| *delegated == xid)?;
    evidence.applied_at.get(index).copied()
}

/// When each transaction should have been decided, in simulated time.
fn deadlines(evidence: &Evidence) -> BTreeMap<Xid, Duration> {
    let (transactions, unmeasured) = (evidence.oracle.transactions.iter(), unmeasured_outages(evidence));
    let due = transactions.filter_map(|(xid, transaction)| {
        let (index, after_ms) = transaction.due?;
        let set_at = *evidence.applied_at.get(&index)?;
        let delay =
            |due: Duration, (from, to): &Span| if (set_at..due).contains(from) { due + (*to - *from) } else { due };
        Some((*xid, unmeasured.iter().fold(set_at + Duration::from_millis(after_ms), delay)))
    });
    due.collect()
}

/// Times whose length a leader cannot know, because all clocks were set back: from the last entry until its own restart.
fn unmeasured_outages(evidence: &Evidence) -> Vec<Span> {
    let mut before_ms = 0;
    let set_back = evidence.events.iter().filter(|event| match event.kind {
        EventKind::AllClocksSet { offset_ms } => offset_ms < std::mem::replace(&mut before_ms, offset_ms),
        _ => false,
    });
    let outages = set_back.filter_map(|event| {
        let from = *evidence.applied_at.values().filter(|at| **at <= event.at).max()?;
        let until = *evidence.applied_at.values().filter(|at| **at > event.at).min()?;
        let leads = |it: &&Event| it.at > event.at && matches!(it.kind, EventKind::BecameLeader { .. });
        let leader = evidence.events.iter().find(leads)?.host;
        let restarts =
            |it: &&Event| it.host == leader && it.kind == EventKind::Started && (from..until).contains(&it.at);
        Some((from, evidence.events.iter().rfind(restarts)?.at))
    });
    outages.collect::<BTreeSet<_>>().into_iter().collect()
}

/// How long transactions stayed undecided after their deadline.
#[must_use]
pub fn undecided(evidence: &Evidence) -> Vec<Blocked> {
    let spans = evidence.with_majority(None);
    let blocked = |(xid, due): (Xid, Duration)| {
        let until = delegated_at(evidence, xid).or(evidence.decided_at(xid)).unwrap_or(evidence.end);
        let duration = longest_within(&spans, &[], due, until);
        Blocked { what: format!("{xid}, due at {due:?}, stayed undecided"), duration, until }
    };
    deadlines(evidence).into_iter().map(blocked).collect()
}

/// A branch from its PREPARE until it was settled, or until the end of the run.
struct Doubt {
    branch: BranchId,
    host: Host,
    prepared: Duration,
    settled: Duration,
}

/// Without the steps of sagas, which wait for each other: see [`saga_steps`].
fn doubts(evidence: &Evidence) -> Vec<Doubt> {
    let (mut open, mut ended) = (BTreeMap::new(), Vec::new());
    for Event { at, host, kind } in &evidence.events {
        match *kind {
            EventKind::Effect { branch, effect: Effect::Reserved } if !evidence.is_saga(branch.xid) => {
                open.insert(branch, Doubt { branch, host: *host, prepared: *at, settled: evidence.end });
            }
            EventKind::Effect { branch, effect: Effect::Confirmed | Effect::Cancelled } => {
                ended.extend(open.remove(&branch).map(|doubt| Doubt { settled: *at, ..doubt }));
            }
            _ => {}
        }
    }
    ended.into_iter().chain(open.into_values()).collect()
}

/// Finds the times in which a branch should have been settled.
struct Overdue<'a> {
    evidence: &'a Evidence,
    deadlines: BTreeMap<Xid, Duration>,
    holds: BTreeMap<Xid, (Host, Span)>,
}

impl Overdue<'_> {
    fn spans(&self, doubt: &Doubt) -> Vec<Span> {
        let xid = doubt.branch.xid;
        let decided = self.evidence.decided_at(xid);
        let has_delegate = self.evidence.oracle.transactions.get(&xid).is_some_and(|it| it.delegate.is_some());
        let since = |time: Duration| (time.max(doubt.prepared), doubt.settled);
        let mut spans = match self.deadlines.get(&xid) {
            // It may wait for the delegate until the decision.
            _ if has_delegate => Vec::new(),
            Some(deadline) => vec![since(*deadline)],
            None => self.after_grace_periods(doubt, decided.unwrap_or(doubt.settled).min(doubt.settled)),
        };
        spans.extend(decided.map(since));
        spans
    }

    /// For a branch of an unknown transaction: from the end of each grace period until the next one begins.
    fn after_grace_periods(&self, doubt: &Doubt, until: Duration) -> Vec<Span> {
        let Evidence { plan, events, end, .. } = self.evidence;
        let is_database = plan.is_database(doubt.host);
        let begins_again = |event: &&Event| match event.kind {
            EventKind::Started => event.host == doubt.host,
            EventKind::BecameLeader { .. } => is_database,
            _ => false,
        };
        let later = events.iter().filter(begins_again).map(|event| event.at).filter(|at| *at > doubt.prepared);
        let beginnings: Vec<Duration> = [doubt.prepared].into_iter().chain(later).collect();
        let held = self.holds.get(&doubt.branch.xid).filter(|_| is_database);
        let silent_since = held.map_or(*end, |(_, (_, dropped))| *dropped);
        let period_end = |begun: Duration| (begun + plan.timeouts.grace).min(begun.max(silent_since) + HOLD);
        let next_beginnings = beginnings.iter().copied().skip(1).chain([until]);
        beginnings.iter().zip(next_beginnings).map(|(begun, next)| (period_end(*begun), next.min(until))).collect()
    }
}

/// How long branches stayed in doubt after their deadline.
#[must_use]
pub fn in_doubt(evidence: &Evidence) -> Vec<Blocked> {
    let overdue = Overdue { evidence, deadlines: deadlines(evidence), holds: holds::spans(evidence) };
    let mut reached: BTreeMap<Host, Vec<Span>> = BTreeMap::new();
    let blocked = |doubt: Doubt| {
        let Doubt { branch, host, prepared, settled } = doubt;
        let connected = reached.entry(host).or_insert_with(|| evidence.with_majority(Some(host)));
        let slow = evidence.timeline.slow_replies(host, branch);
        let waits = overdue.spans(&doubt).into_iter().map(|(from, to)| longest_within(connected, &slow, from, to));
        Blocked {
            what: format!("{branch} at {host}, prepared at {prepared:?}, stayed in doubt"),
            duration: waits.max().unwrap_or_default(),
            until: settled,
        }
    };
    doubts(evidence).into_iter().map(blocked).collect()
}

/// How long steps of sagas waited after their turn had come. Before the decision, [`undecided`] bounds the whole saga.
///
/// The turn of the pivot comes with the delegation, and that of a confirmation with the decision. An undo also waits for
/// the steps behind it, and a retriable step for the retriable ones before it. These count as settled once that is in the
/// log, because a new leader has to call them again until then.
#[must_use]
pub fn saga_steps(evidence: &Evidence) -> Vec<Blocked> {
    let mut acknowledged = BTreeMap::new();
    for event in &evidence.events {
        if let EventKind::Settled { branch, .. } | EventKind::Concluded { branch, .. } = &event.kind {
            acknowledged.entry(*branch).or_insert(event.at);
        }
    }
    let logged = |branch: BranchId| evidence.applied_at.get(&evidence.oracle.settlements.get(&branch)?.0).copied();
    let mut reached: BTreeMap<Host, Vec<Span>> = BTreeMap::new();
    let mut all = Vec::new();
    for (&xid, saga) in &evidence.oracle.transactions {
        let (Some(plan), Some(decision)) = (&saga.saga, saga.decision) else { continue };
        let kind = |number: u32| saga.order(number).map(|order| order.kind);
        for step in &plan.steps {
            let number = step.branch.number;
            let branch = BranchId { xid, number };
            // Some steps need no message. I5 finds those that need one and never get it.
            let Some(until) = acknowledged.get(&branch).copied().into_iter().chain(logged(branch)).min() else {
                continue;
            };
            let goes_first = |other: &u32| match decision.outcome {
                Outcome::Aborted => !plan.undo_at_once && before(saga, *other).contains(&number),
                Outcome::Committed => kind(*other) == Some(StepKind::Retriable) && before(saga, number).contains(other),
            };
            let turn = if step.order.kind == StepKind::Pivot {
                delegated_at(evidence, xid)
            } else {
                let first = saga.branches.keys().copied().filter(goes_first);
                first.filter_map(|number| logged(BranchId { xid, number })).chain(evidence.decided_at(xid)).max()
            };
            let Some(turn) = turn else { continue };
            let host = Host::Participant(participant_of(&step.branch.resource));
            let spans = reached.entry(host).or_insert_with(|| evidence.with_majority(Some(host)));
            let duration = longest_within(spans, &evidence.timeline.slow_replies(host, branch), turn, until);
            all.push(Blocked {
                what: format!("step {branch} at {host}, whose turn came at {turn:?}, waited"),
                duration,
                until,
            });
        }
    }
    all
}
