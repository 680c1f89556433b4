//! What happens to branches at their participants.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use verdict_protocol::{BranchId, Outcome, Settlement, Vote, Xid};

use super::Evidence;
use crate::{
    history::{Effect, EventKind},
    plan::Host,
};

/// I8: a branch takes effect at most once, and never after the opposite outcome.
pub(super) fn one_effect(evidence: &Evidence) -> Vec<String> {
    let mut last: BTreeMap<BranchId, Effect> = BTreeMap::new();
    let mut wrong = Vec::new();
    for event in &evidence.events {
        let EventKind::Effect { branch, effect } = &event.kind else { continue };
        let before = last.insert(*branch, *effect);
        let right = matches!(
            (before, effect),
            (None, Effect::Reserved | Effect::Done)
                | (Some(Effect::Reserved), Effect::Confirmed | Effect::Cancelled)
                | (Some(Effect::Done), Effect::Confirmed | Effect::Undone)
        );
        if !right {
            wrong.push(format!("{} at {:?}: {effect:?} of {branch} after {before:?}", event.host, event.at));
        }
    }
    wrong
}

/// I9: a branch reserves nothing after it has settled, however late Prepare arrives, and it votes only REFUSED after it
/// was rolled back.
///
/// Databases keep no tombstones: a branch that was rolled back before it was prepared may be prepared later. The next
/// sweep of the agent finds it, and I7 limits how long that takes.
pub(super) fn no_late_effect(evidence: &Evidence) -> Vec<String> {
    let (mut settled, mut rolled_back) = (BTreeSet::new(), BTreeSet::new());
    let mut wrong = Vec::new();
    for event in &evidence.events {
        match &event.kind {
            EventKind::Settled { outcome: Outcome::Aborted, .. } if evidence.plan.is_database(event.host) => {}
            EventKind::Settled { branch, outcome, .. } => {
                settled.insert(*branch);
                if *outcome == Outcome::Aborted {
                    rolled_back.insert(*branch);
                }
            }
            EventKind::Voted { branch, vote } if *vote != Vote::Refused && rolled_back.contains(branch) => {
                wrong.push(format!("{} at {:?}: {vote:?} of {branch} after its rollback", event.host, event.at));
            }
            EventKind::Effect { branch, effect: Effect::Reserved | Effect::Done } if settled.contains(branch) => {
                wrong.push(format!("{} at {:?}: an effect of {branch} after it had settled", event.host, event.at));
            }
            _ => {}
        }
    }
    wrong
}

/// I10: a deposed leader changes nothing.
///
/// Terms in the applied log never decrease: an older leader appends nothing after a newer one. A participant that has
/// prepared a branch for a newer leader prepares none for an older one until it is restarted.
pub(super) fn deposed_leader(evidence: &Evidence) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut newest = (0, 0);
    for (index, term) in &evidence.terms {
        if *term < newest.1 {
            wrong.push(format!("entry {index} is of term {term}, entry {} before it of term {}", newest.0, newest.1));
        }
        newest = (*index, newest.1.max(*term));
    }
    let mut seen: BTreeMap<Host, u64> = BTreeMap::new();
    // The terms of the leaders that sent Prepare and got no error. The branch is prepared for the newest of them.
    let mut requested: BTreeMap<(Host, BranchId), Vec<u64>> = BTreeMap::new();
    for event in &evidence.events {
        match &event.kind {
            EventKind::Killed { .. } | EventKind::Started => drop(seen.remove(&event.host)),
            EventKind::PrepareReceived { branch, term } => {
                requested.entry((event.host, *branch)).or_default().push(*term);
            }
            // The error went to the oldest of them.
            EventKind::NotAnswered { branch, .. } => {
                let terms = requested.entry((event.host, *branch)).or_default();
                let oldest = terms.iter().enumerate().min_by_key(|(_, term)| **term).map(|(at, _)| at);
                oldest.map(|at| terms.remove(at));
            }
            EventKind::Effect { branch, effect: Effect::Reserved | Effect::Done } => {
                let terms = requested.get(&(event.host, *branch));
                let Some(term) = terms.and_then(|terms| terms.iter().max()) else { continue };
                let seen = seen.entry(event.host).or_default();
                if term < seen {
                    wrong.push(format!(
                        "{} at {:?} prepared {branch} for the leader of term {term}, after one of term {seen}",
                        event.host, event.at
                    ));
                }
                *seen = *term.max(seen);
            }
            _ => {}
        }
    }
    wrong
}

/// A branch counts as settled only once it has acknowledged its outcome. A transaction is reported as ended only once
/// every branch that may be prepared has. For sagas, [`sagas::ends_last`](super::sagas::ends_last) checks that.
///
/// Steps that were never called need no outcome.
pub(super) fn settled_after_acknowledgement(evidence: &Evidence) -> Vec<String> {
    let mut acknowledged: BTreeMap<BranchId, Duration> = BTreeMap::new();
    let mut called = BTreeSet::new();
    for event in &evidence.events {
        if let EventKind::PrepareReceived { branch, .. } = &event.kind {
            called.insert(*branch);
        }
        // A branch that decided needs no outcome.
        if let EventKind::Settled { branch, .. } | EventKind::Concluded { branch, .. } = &event.kind {
            acknowledged.entry(*branch).or_insert(event.at);
        }
    }
    let has_acknowledged = |branch: &BranchId, at: Duration| acknowledged.get(branch).is_some_and(|done| *done <= at);
    let mut wrong = Vec::new();
    for (index, branch) in &evidence.oracle.settled {
        let Some(at) = evidence.applied_at.get(index) else { continue };
        let needs_outcome = called.contains(branch) || !evidence.is_saga(branch.xid);
        if needs_outcome && !has_acknowledged(branch, *at) {
            wrong.push(format!("entry {index}, applied at {at:?}, settles {branch}, which has not acknowledged"));
        }
    }
    for event in &evidence.events {
        let EventKind::EndReported { xid } = &event.kind else { continue };
        let Some(transaction) = evidence.oracle.transactions.get(xid) else { continue };
        if transaction.saga.is_some() {
            continue;
        }
        let held = transaction.branches.iter().filter(|(_, (_, vote))| matches!(vote, None | Some(Vote::Prepared)));
        let mut held = held.map(|(number, _)| BranchId { xid: *xid, number: *number });
        if let Some(branch) = held.find(|branch| !has_acknowledged(branch, event.at)) {
            wrong.push(format!(
                "{} at {:?} received that {xid} has ended, but {branch} has not acknowledged",
                event.host, event.at
            ));
        }
    }
    wrong
}

/// Nobody ends a branch by hand in the simulation, so every heuristic settlement is a false alarm.
pub(super) fn no_heuristic(evidence: &Evidence) -> Vec<String> {
    let heuristic = evidence.oracle.settlements.iter().filter(|(_, (_, settlement))| *settlement != Settlement::Done);
    heuristic.map(|(branch, (index, settlement))| format!("entry {index} settles {branch} as {settlement:?}")).collect()
}

/// A committed branch of a database counts as settled only once the database has committed it.
pub(super) fn settled_at_database(evidence: &Evidence) -> Vec<String> {
    let mut committed: BTreeMap<BranchId, Duration> = BTreeMap::new();
    for event in &evidence.events {
        if let EventKind::Effect { branch, effect: Effect::Confirmed } = &event.kind {
            committed.insert(*branch, event.at);
        }
    }
    let operations = evidence.operations();
    let is_at_database = |branch: &BranchId| {
        let operation = operations.get(branch);
        operation.is_some_and(|(participant, _)| evidence.plan.is_database(Host::Participant(*participant)))
    };
    let mut wrong = Vec::new();
    for (index, branch) in &evidence.oracle.settled {
        let Some(at) = evidence.applied_at.get(index) else { continue };
        let is_done = committed.get(branch).is_some_and(|done| done <= at);
        if !is_done && is_at_database(branch) && evidence.is_committed(*branch) {
            wrong.push(format!(
                "entry {index}, applied at {at:?}, settles {branch}, which its database has not committed"
            ));
        }
    }
    wrong
}

/// An unknown transaction is presumed aborted only once one of its branches has been prepared for the grace period:
/// until then, its client may be about to send Commit.
pub(super) fn presumed_after_grace(evidence: &Evidence) -> Vec<String> {
    /// The largest drift of a clock, in percent.
    const DRIFT: u32 = 3;
    let mut prepared: BTreeMap<Xid, Duration> = BTreeMap::new();
    for event in &evidence.events {
        if let EventKind::Effect { branch, effect: Effect::Reserved } = &event.kind {
            prepared.entry(branch.xid).or_insert(event.at);
        }
    }
    let mut wrong = Vec::new();
    for (xid, _) in evidence.oracle.transactions.iter().filter(|(_, transaction)| transaction.presumed) {
        let Some(at) = evidence.decided_at(*xid) else { continue };
        let since = prepared.get(xid);
        if since.is_none_or(|since| *since + evidence.plan.timeouts.grace * (100 - DRIFT) / 100 > at) {
            wrong.push(format!("{xid} was presumed aborted at {at:?}; its first branch was prepared at {since:?}"));
        }
    }
    wrong
}
