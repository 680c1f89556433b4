//! The plan of a saga: its steps, their order, and when each may run or be undone.
//!
//! ```text
//!   step 1 ─▶ step 2 ─┬─▶ step 4 ─▶ pivot 5 ─▶ COMMITTED ─▶ retriable 6
//!        └─▶ step 3 ──┘
//! ```

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    BranchNumber, ClusterVersion, Key, LogTime, NewBranch, Refusal, RetryPolicy, Rules, Settlement, StepKind,
    StepOutput, branch_map::BranchMap,
};

/// A saga as its client submits it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SagaPlan {
    pub steps: Vec<PlannedStep>,
    /// The saga is aborted if its steps are not done within this time, in milliseconds.
    pub time_limit_ms: u64,
    /// The idempotency key under which it runs once.
    pub key: Option<Key>,
    /// Undo all steps side by side, instead of the last one first.
    pub undo_at_once: bool,
    /// The client commits the pivot itself. The pivot is only asked whether it has committed, when the client is done or the
    /// time limit has passed.
    pub sender_commits: bool,
}

/// A step of a [`SagaPlan`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedStep {
    pub branch: NewBranch,
    pub order: StepOrder,
}

/// The place of a step in its saga.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepOrder {
    pub kind: StepKind,
    /// The steps that have to be done before this one runs. The pivot runs after all steps.
    pub after: Vec<BranchNumber>,
    pub retry: RetryPolicy,
}

impl SagaPlan {
    pub const MAX_STEPS: usize = 64;
    /// The maximum length of all payloads together before cluster version 5, in bytes.
    pub const MAX_PAYLOADS: usize = 128 * 1024;
    /// From cluster version 5: the maximum length of all payloads together, and that of all results, in bytes.
    pub const MAX_DATA: usize = 1 << 20;

    #[must_use]
    pub fn pivot(&self) -> Option<BranchNumber> {
        let pivot = self.steps.iter().find(|step| step.order.kind == StepKind::Pivot);
        pivot.map(|step| step.branch.number)
    }

    /// Checks what the protocol relies on, so that a saga that cannot be carried out never begins.
    ///
    /// Steps are numbered in the order steps, pivot, retriable steps. So what follows the pivot can never be undone, and
    /// does not have to be.
    pub(crate) fn check(&self, version: ClusterVersion) -> Result<(), Refusal> {
        let mut before: BTreeMap<BranchNumber, StepKind> = BTreeMap::new();
        let mut steps: Vec<&PlannedStep> = self.steps.iter().collect();
        steps.sort_by_key(|step| step.branch.number);
        for PlannedStep { branch, order } in steps {
            let last = before.last_key_value().map(|(number, kind)| (*number, *kind));
            let problem = match (last, order.kind) {
                (Some((number, _)), _) if number == branch.number => return Err(Refusal::Mismatch),
                (Some((number, StepKind::Pivot)), StepKind::Pivot) => {
                    Some(format!("is a second pivot, after step {number}: only one step can decide a saga"))
                }
                (Some((number, last)), kind) if kind < last => Some(format!(
                    "comes after step {number}, which cannot be undone, so it must be retriable: put it before the pivot, \
                     or make it retriable"
                )),
                _ => {
                    let unknown = order.after.iter().find(|number| !before.contains_key(number));
                    match (unknown, order.after.len()) {
                        (Some(number), _) => {
                            Some(format!("follows step {number}, but only an earlier step can be followed"))
                        }
                        (None, count) if count > before.len() => {
                            Some(format!("follows {count} steps, but only {} are before it", before.len()))
                        }
                        (None, _) => None,
                    }
                }
            };
            if let Some(problem) = problem {
                let resource = branch.resource.clone();
                return Err(Refusal::InvalidStep { number: branch.number, resource, problem });
            }
            before.insert(branch.number, order.kind);
        }
        let kinds = || before.values();
        if self.sender_commits && (kinds().any(|kind| *kind == StepKind::Step) || self.pivot().is_none()) {
            return Err(Refusal::SenderNeedsPivot);
        }
        let payloads = self.steps.iter().map(|step| step.branch.payload.len());
        let limit = |what: &str, limit: usize| Refusal::SagaTooLarge { what: what.to_owned(), limit: limit as u64 };
        let (each, all) = if version >= ClusterVersion::V5 {
            (StepOutput::MAX_RESULT, Self::MAX_DATA)
        } else {
            (Rules::MAX_PAYLOAD, Self::MAX_PAYLOADS)
        };
        if self.steps.len() > Self::MAX_STEPS {
            Err(limit("steps", Self::MAX_STEPS))
        } else if payloads.clone().any(|length| length > each) {
            Err(limit("bytes in a payload", each))
        } else if payloads.sum::<usize>() > all {
            Err(limit("bytes in all payloads together", all))
        } else {
            Ok(())
        }
    }
}

/// Checks the order and the size of a plan, in a time that follows its length.
///
/// # Errors
/// The refusal that submitting it would get.
pub fn check_plan(plan: &SagaPlan, version: ClusterVersion) -> Result<(), Refusal> {
    plan.check(version)
}

/// The order of an open saga, and what its steps have returned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saga {
    order: BranchMap<StepOrder>,
    undo_at_once: bool,
    /// See [`SagaPlan::sender_commits`].
    pub sender_commits: bool,
    /// For each step that is done: when that was recorded, and what it returned.
    pub(crate) outputs: BranchMap<(LogTime, StepOutput)>,
    /// Steps that people did or undid after the decision, and how they ended. Their services still have to learn that they
    /// must not run them any more.
    pub(crate) by_hand: BTreeMap<BranchNumber, Settlement>,
}

impl Saga {
    pub(crate) fn new(plan: &SagaPlan) -> Self {
        let mut order: BTreeMap<BranchNumber, StepOrder> =
            plan.steps.iter().map(|step| (step.branch.number, step.order.clone())).collect();
        let steps: Vec<BranchNumber> =
            order.iter().filter(|(_, step)| step.kind == StepKind::Step).map(|(number, _)| *number).collect();
        for pivot in order.values_mut().filter(|step| step.kind == StepKind::Pivot) {
            pivot.after.clone_from(&steps);
        }
        let SagaPlan { undo_at_once, sender_commits, .. } = *plan;
        let order = order.into_iter().collect();
        Self { order, undo_at_once, sender_commits, outputs: BranchMap::default(), by_hand: BTreeMap::new() }
    }

    /// The place of a step; the default if there is no such step.
    #[must_use]
    pub fn order(&self, number: BranchNumber) -> StepOrder {
        self.order.get(&number).cloned().unwrap_or_default()
    }

    #[must_use]
    pub fn kind(&self, number: BranchNumber) -> StepKind {
        self.order.get(&number).map_or(StepKind::Step, |step| step.kind)
    }

    /// What a step has returned, if that is recorded.
    #[must_use]
    pub fn output(&self, number: BranchNumber) -> Option<&StepOutput> {
        self.outputs.get(&number).map(|(_, output)| output)
    }

    /// When it was recorded that the step is done.
    #[must_use]
    pub fn done_at(&self, number: BranchNumber) -> Option<LogTime> {
        self.outputs.get(&number).map(|(at, _)| *at)
    }

    /// Whether people did or undid the step.
    #[must_use]
    pub fn is_by_hand(&self, number: BranchNumber) -> bool {
        self.by_hand.contains_key(&number)
    }

    /// When the last of the steps before this one, direct or not, was recorded. None unless all of them are.
    pub(crate) fn recorded_since(&self, number: BranchNumber, began_at: LogTime) -> Option<LogTime> {
        self.before(number).iter().try_fold(began_at, |last, number| Some(last.max(self.outputs.get(number)?.0)))
    }

    /// The steps of this kind that can run now: all steps before them, direct or not, are done, and they are not.
    pub(crate) fn runnable(&self, kind: StepKind, is_done: impl Fn(BranchNumber) -> bool) -> Vec<BranchNumber> {
        let mut complete = BTreeSet::new();
        let mut runnable = Vec::new();
        for (number, step) in self.order.iter() {
            if !step.after.iter().all(|before| complete.contains(before)) {
                continue;
            }
            if is_done(*number) {
                complete.insert(*number);
            } else if step.kind == kind {
                runnable.push(*number);
            }
        }
        runnable
    }

    /// The steps that can be undone now: all steps behind them, direct or not, are undone or never took effect.
    pub(crate) fn undoable(&self, is_undone: impl Fn(BranchNumber) -> bool) -> Vec<BranchNumber> {
        let mut held = BTreeSet::new();
        let mut undoable = Vec::new();
        for (number, step) in self.order.iter().rev() {
            let is_held = held.contains(number);
            let is_undone = is_undone(*number);
            if !is_held && !is_undone {
                undoable.push(*number);
            }
            if (is_held || !is_undone) && !self.undo_at_once {
                held.extend(step.after.iter().copied());
            }
        }
        undoable
    }

    /// The steps before this one, direct or not. A retriable step also follows all steps and the pivot.
    pub(crate) fn before(&self, number: BranchNumber) -> BTreeSet<BranchNumber> {
        let mut before: BTreeSet<BranchNumber> = BTreeSet::new();
        if self.kind(number) == StepKind::Retriable {
            before.extend(
                self.order.iter().filter(|(_, step)| step.kind != StepKind::Retriable).map(|(number, _)| *number),
            );
        }
        let mut next = vec![number];
        while let Some(step) = next.pop().and_then(|number| self.order.get(&number)) {
            next.extend(step.after.iter().filter(|number| before.insert(**number)));
        }
        before
    }
}
