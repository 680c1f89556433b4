//! What happens to the steps of sagas.

use std::collections::{BTreeMap, BTreeSet};

use verdict_protocol::{BranchId, Outcome, StepKind, Vote, Xid};

use super::Evidence;
use crate::{
    history::{Effect, EventKind},
    oracle::TransactionState,
};

/// What happened to a step: places in the history.
#[derive(Debug, Default)]
struct StepHistory {
    effects: Vec<usize>,
    undone: Vec<usize>,
    /// Whether it returned a result.
    has_result: bool,
    /// When it voted READ_ONLY: it is done, and has no effect.
    read_only: Option<usize>,
}

type Histories = BTreeMap<BranchId, StepHistory>;

fn histories(evidence: &Evidence) -> Histories {
    let mut histories = Histories::new();
    for (place, event) in evidence.events.iter().enumerate() {
        let (EventKind::Effect { branch, .. } | EventKind::Voted { branch, .. }) = &event.kind else { continue };
        if !evidence.is_saga(branch.xid) {
            continue;
        }
        let history = histories.entry(*branch).or_default();
        match &event.kind {
            EventKind::Effect { effect: effect @ (Effect::Reserved | Effect::Done), .. } => {
                history.effects.push(place);
                history.has_result |= *effect == Effect::Done;
            }
            EventKind::Effect { effect: Effect::Cancelled | Effect::Undone, .. } => history.undone.push(place),
            EventKind::Voted { vote: Vote::ReadOnly, .. } if history.read_only.is_none() => {
                history.read_only = Some(place);
            }
            _ => {}
        }
    }
    histories
}

/// The steps before this one, direct or not.
pub(super) fn before(saga: &TransactionState, number: u32) -> BTreeSet<u32> {
    let kind = |number| saga.order(number).map(|order| order.kind);
    let mut before = BTreeSet::new();
    let mut next = vec![number];
    while let Some(number) = next.pop() {
        let follows = |other: u32| match kind(number) {
            Some(StepKind::Pivot) => kind(other) == Some(StepKind::Step),
            Some(StepKind::Retriable) if kind(other) != Some(StepKind::Retriable) => true,
            _ => saga.order(number).is_some_and(|order| order.after.contains(&other)),
        };
        next.extend(saga.branches.keys().copied().filter(|other| follows(*other) && before.insert(*other)));
    }
    before
}

fn sagas(evidence: &Evidence) -> impl Iterator<Item = (Xid, &TransactionState)> {
    let all = evidence.oracle.transactions.iter().map(|(xid, transaction)| (*xid, transaction));
    all.filter(|(_, transaction)| transaction.saga.is_some() && !transaction.is_web_saga())
}

/// The steps of this kind.
fn steps(xid: Xid, saga: &TransactionState, kind: StepKind) -> impl Iterator<Item = BranchId> {
    let is_kind = move |number: &u32| saga.order(*number).is_some_and(|order| order.kind == kind);
    saga.branches.keys().copied().filter(is_kind).map(move |number| BranchId { xid, number })
}

/// I14: an aborted saga undoes exactly the steps that took effect, once each, after ABORTED is in the log, and after all
/// steps behind it. Nothing takes effect later. A committed saga undoes nothing.
pub(super) fn undone_in_order(evidence: &Evidence) -> Vec<String> {
    let (histories, mut wrong) = (histories(evidence), Vec::new());
    let none = StepHistory::default();
    let of = |branch: BranchId| histories.get(&branch).unwrap_or(&none);
    for (xid, saga) in sagas(evidence) {
        let aborted = saga.decision.is_some_and(|decision| decision.outcome == Outcome::Aborted);
        let at_once = saga.saga.as_ref().is_some_and(|plan| plan.undo_at_once);
        for step in steps(xid, saga, StepKind::Step) {
            let StepHistory { effects, undone, .. } = of(step);
            if aborted && evidence.recovered.is_ok() && undone.len() != effects.len() {
                wrong.push(format!(
                    "{step} took effect {} times, and was undone {} times",
                    effects.len(),
                    undone.len()
                ));
            }
            let Some(place) = undone.first() else { continue };
            let at = evidence.events[*place].at;
            let is_logged = saga.decision.is_some_and(|decision| evidence.is_on_majority(decision.index, at));
            if !(aborted && is_logged) {
                wrong.push(format!("{step} was undone at {at:?}, before ABORTED was in the log"));
            }
            let is_behind = |other: &BranchId| before(saga, other.number).contains(&step.number);
            let stands = |other: &BranchId| {
                let StepHistory { effects, undone, .. } = of(*other);
                !effects.is_empty() && undone.first().is_none_or(|undone| undone > place)
            };
            let mut behind = steps(xid, saga, StepKind::Step).filter(|other| !at_once && is_behind(other));
            if let Some(other) = behind.find(stands) {
                wrong.push(format!("{step} was undone at {at:?}, before step {} behind it", other.number));
            }
        }
    }
    wrong
}

/// I20: a step runs only when its list is in the log, and all steps before it, direct or not, are done. The pivot runs
/// only when the decision is delegated to it, and a retriable step only when COMMITTED is in the log.
pub(super) fn run_in_order(evidence: &Evidence) -> Vec<String> {
    let histories = histories(evidence);
    let delegated: BTreeMap<Xid, u64> = evidence.oracle.delegated.iter().map(|(index, xid)| (*xid, *index)).collect();
    let mut wrong = Vec::new();
    for (place, event) in evidence.events.iter().enumerate() {
        let EventKind::StepCalled { branch, .. } = &event.kind else { continue };
        let BranchId { xid, number } = *branch;
        let Some(saga) = evidence.oracle.transactions.get(&xid).filter(|other| other.saga.is_some()) else {
            wrong.push(format!("{branch} was called at {:?}, but its saga is not in the log", event.at));
            continue;
        };
        let (needed, index) = match saga.order(number).map(|order| order.kind) {
            Some(StepKind::Pivot) => ("PIVOT", delegated.get(&xid).copied()),
            Some(StepKind::Retriable) => {
                let committed = saga.decision.filter(|decision| decision.outcome == Outcome::Committed);
                ("COMMITTED", committed.map(|decision| decision.index))
            }
            Some(StepKind::Step) | None => ("its list", saga.registered.get(&number).copied()),
        };
        if !index.is_some_and(|index| evidence.is_on_majority(index, event.at)) {
            wrong.push(format!("{branch} was called at {:?}, before {needed} was in the log", event.at));
        }
        let is_done = |number: &u32| {
            let history = histories.get(&BranchId { xid, number: *number });
            let done = history.and_then(|history| history.effects.first().copied().or(history.read_only));
            done.is_some_and(|done| done < place)
        };
        if let Some(missing) = before(saga, number).iter().find(|number| !is_done(number)) {
            wrong.push(format!("{branch} was called at {:?}, before step {missing} was done", event.at));
        }
    }
    wrong
}

/// I21: the pivot took effect if and only if the saga is COMMITTED.
pub(super) fn pivot_decides(evidence: &Evidence) -> Vec<String> {
    once_if_committed(evidence, StepKind::Pivot)
}

/// I22: a retriable step took effect once if the saga is COMMITTED, else never.
pub(super) fn retriable_steps_follow(evidence: &Evidence) -> Vec<String> {
    once_if_committed(evidence, StepKind::Retriable)
}

fn once_if_committed(evidence: &Evidence, kind: StepKind) -> Vec<String> {
    let (histories, mut wrong) = (histories(evidence), Vec::new());
    for (xid, saga) in sagas(evidence) {
        let outcome = saga.decision.map(|decision| decision.outcome);
        let most = usize::from(outcome == Some(Outcome::Committed));
        // An undecided pivot may have taken effect.
        let is_open = evidence.recovered.is_err() && (outcome.is_none() || most == 1);
        for step in steps(xid, saga, kind) {
            let times = histories.get(&step).map_or(0, |history| history.effects.len());
            if times != most && !(is_open && times <= 1) {
                wrong.push(format!("{step} took effect {times} times, and the outcome is {outcome:?}"));
            }
        }
    }
    wrong
}

/// I24: every repeated call of a step has the same input: the results of all steps before it.
pub(super) fn same_input(evidence: &Evidence) -> Vec<String> {
    let (histories, mut wrong) = (histories(evidence), Vec::new());
    let mut first: BTreeMap<BranchId, &Vec<(u32, String)>> = BTreeMap::new();
    for event in &evidence.events {
        let EventKind::StepCalled { branch, results } = &event.kind else { continue };
        let Some(saga) = evidence.oracle.transactions.get(&branch.xid) else { continue };
        let returned = |number: &u32| {
            let history = histories.get(&BranchId { xid: branch.xid, number: *number });
            let is_retriable = saga.order(*number).is_some_and(|order| order.kind == StepKind::Retriable);
            !is_retriable && history.is_some_and(|history| history.has_result)
        };
        let expected: Vec<u32> = before(saga, branch.number).into_iter().filter(returned).collect();
        let received: Vec<u32> = results.iter().map(|(number, _)| *number).collect();
        if received != expected {
            wrong.push(format!("{branch} at {:?} received the results of {received:?}, not {expected:?}", event.at));
        }
        let before = *first.entry(*branch).or_insert(results);
        if before != results {
            wrong.push(format!("{branch} was called with {before:?}, and at {:?} with {results:?}", event.at));
        }
    }
    wrong
}

/// A saga is reported as ended only when every step that took effect is undone, or when every step is done.
pub(super) fn ends_last(evidence: &Evidence) -> Vec<String> {
    let (histories, mut wrong) = (histories(evidence), Vec::new());
    let none = StepHistory::default();
    for (place, event) in evidence.events.iter().enumerate() {
        let EventKind::EndReported { xid } = &event.kind else { continue };
        let Some(saga) = evidence.oracle.transactions.get(xid).filter(|other| other.saga.is_some()) else { continue };
        let committed = saga.decision.is_some_and(|decision| decision.outcome == Outcome::Committed);
        for number in saga.branches.keys() {
            let branch = BranchId { xid: *xid, number: *number };
            let count = |places: &[usize]| places.iter().filter(|other| **other < place).count();
            let history = histories.get(&branch).unwrap_or(&none);
            let (effects, undone) = (count(&history.effects), count(&history.undone));
            if history.read_only.is_none() && effects != undone + usize::from(committed) {
                wrong.push(format!(
                    "{} at {:?} received that {xid} has ended, but step {number} had taken effect {effects} times and \
                     was undone {undone} times",
                    event.host, event.at
                ));
            }
        }
    }
    wrong
}
