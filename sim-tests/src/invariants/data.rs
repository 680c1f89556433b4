//! I13: the participants' data is what the committed transactions have made of it.

use std::collections::{BTreeMap, BTreeSet};

use verdict_protocol::{BranchId, Outcome, Vote, Xid};

use super::Evidence;
use crate::{
    history::{Effect, EventKind},
    participant::{Operation, Tables},
    plan::{ACCOUNTS, Host, OPENING},
};

/// No money appears or disappears. A committed transaction takes effect in all of its branches, an aborted one in none.
pub(super) fn balances(evidence: &Evidence) -> Vec<String> {
    if evidence.recovered.is_err() {
        // I5 reports what has not settled.
        return Vec::new();
    }
    let mut wrong = Vec::new();
    let before = OPENING * i64::from(ACCOUNTS) * evidence.tables.len() as i64;
    let after: i64 = evidence.tables.iter().map(Tables::sum).sum();
    if after != before {
        wrong.push(format!("the participants had {before} in all, and have {after}"));
    }
    let reserved: usize = evidence.tables.iter().map(|tables| tables.reserved.len()).sum();
    if reserved > 0 {
        wrong.push(format!("{reserved} reservations are left"));
    }
    let mut last: BTreeMap<BranchId, Effect> = BTreeMap::new();
    for event in &evidence.events {
        if let EventKind::Effect { branch, effect } = &event.kind {
            last.insert(*branch, *effect);
        }
    }
    for (xid, transaction) in &evidence.oracle.transactions {
        let Some(decision) = transaction.decision.filter(|_| !transaction.is_web_saga()) else { continue };
        for (number, (_, vote)) in &transaction.branches {
            let effect = last.get(&BranchId { xid: *xid, number: *number });
            let right = match (decision.outcome, vote, effect) {
                (Outcome::Committed, Some(Vote::Prepared), effect) => {
                    matches!(effect, Some(Effect::Confirmed | Effect::Done))
                }
                (Outcome::Committed, _, effect) => effect.is_none(),
                (Outcome::Aborted, _, effect) => matches!(effect, None | Some(Effect::Cancelled | Effect::Undone)),
            };
            if !right {
                wrong.push(format!("{xid}:{number} is {} with {vote:?}, and did {effect:?}", decision.outcome));
            }
        }
    }
    wrong
}

/// A seat, according to the effects in the history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Seat {
    booked: bool,
    reserved: Option<BranchId>,
}

/// No seat is booked twice. One branch at a time reserves it, and after an abort it is as before.
pub(super) fn seats(evidence: &Evidence) -> Vec<String> {
    let mut wrong = Vec::new();
    let operations = evidence.operations();
    let mut seats: BTreeMap<(Host, u32), Seat> = BTreeMap::new();
    for event in &evidence.events {
        let EventKind::Effect { branch, effect } = event.kind else { continue };
        let Some((seat, books)) = operations.get(&branch).and_then(|(_, operation)| seat_of(*operation)) else {
            continue;
        };
        let known = seats.entry((event.host, seat)).or_default();
        let right = match effect {
            Effect::Reserved => known.reserved.is_none() && known.booked != books,
            Effect::Confirmed | Effect::Cancelled => known.reserved == Some(branch),
            // Sagas reserve seats too.
            Effect::Done | Effect::Undone => false,
        };
        if !right {
            wrong.push(format!("{} at {:?}: {effect:?} of {branch} at seat {seat}, {known:?}", event.host, event.at));
        }
        match effect {
            Effect::Reserved => known.reserved = Some(branch),
            Effect::Confirmed => *known = Seat { booked: books, reserved: None },
            Effect::Cancelled | Effect::Done | Effect::Undone => known.reserved = None,
        }
    }
    if evidence.recovered.is_ok() {
        wrong.extend(seats_at_end(evidence));
    }
    wrong
}

/// Bookings and returns of a seat alternate: their difference in the log is 1 if the seat is booked at the end, else 0.
fn seats_at_end(evidence: &Evidence) -> Vec<String> {
    let mut booked: BTreeMap<(usize, u32), i64> = BTreeMap::new();
    for (branch, (participant, operation)) in evidence.operations() {
        if let Some((seat, books)) = seat_of(operation)
            && evidence.is_committed(branch)
        {
            *booked.entry((participant, seat)).or_default() += if books { 1 } else { -1 };
        }
    }
    let mut all: BTreeSet<(usize, u32)> = booked.keys().copied().collect();
    for (participant, tables) in evidence.tables.iter().enumerate() {
        all.extend(tables.seats.keys().map(|seat| (participant, *seat)));
    }
    let differs = all.into_iter().filter_map(|(participant, seat)| {
        let by_log = booked.get(&(participant, seat)).copied().unwrap_or_default();
        let tables = evidence.tables.get(participant);
        let is_booked = tables.and_then(|tables| tables.seats.get(&seat)).copied().unwrap_or_default();
        (by_log != i64::from(is_booked)).then(|| {
            format!("seat {seat} of participant {participant}: booked {by_log} times by the log; booked: {is_booked}")
        })
    });
    differs.collect()
}

/// The seat of an operation, and whether it is booked or freed.
fn seat_of(operation: Operation) -> Option<(u32, bool)> {
    match operation {
        Operation::Book { seat } => Some((seat, true)),
        Operation::Free { seat } => Some((seat, false)),
        Operation::Money { .. } | Operation::Append { .. } => None,
    }
}

/// A reader that waits until a transaction has ended never sees half of it. At the end, each list contains every
/// committed transaction once.
pub(super) fn lists(evidence: &Evidence) -> Vec<String> {
    let mut wrong = Vec::new();
    for event in &evidence.events {
        let EventKind::ListsRead { xid, seen } = &event.kind else { continue };
        for (number, times) in seen {
            let right = usize::from(evidence.is_committed(BranchId { xid: *xid, number: *number }));
            if *times != right {
                wrong.push(format!(
                    "{} at {:?}: {xid} had ended, and was {times} times in the list of branch {number}, not {right}",
                    event.host, event.at
                ));
            }
        }
    }
    if evidence.recovered.is_ok() {
        wrong.extend(lists_at_end(evidence));
    }
    wrong
}

fn lists_at_end(evidence: &Evidence) -> Vec<String> {
    let mut committed: BTreeMap<(usize, u32), Vec<Xid>> = BTreeMap::new();
    for (branch, (participant, operation)) in evidence.operations() {
        if let Operation::Append { list } = operation
            && evidence.is_committed(branch)
        {
            committed.entry((participant, list)).or_default().push(branch.xid);
        }
    }
    let mut wrong = Vec::new();
    for (participant, tables) in evidence.tables.iter().enumerate() {
        for (list, xids) in &tables.lists {
            let mut xids = xids.clone();
            xids.sort_unstable();
            let mut committed = committed.remove(&(participant, *list)).unwrap_or_default();
            committed.sort_unstable();
            if xids != committed {
                wrong.push(format!(
                    "list {list} of participant {participant} has {xids:?}, committed was {committed:?}"
                ));
            }
        }
    }
    wrong
}
