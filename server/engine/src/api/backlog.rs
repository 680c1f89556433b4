//! What waits for a resource.
//!
//! Each step of an open saga is unsettled, also while the saga waits for days at another step. So a step counts only while
//! it is called or parked, and its wait begins with its turn.

use verdict_protocol::{
    BranchId, BranchNumber, Coordinator, Ledger, LogTime, OpenTransaction, Parking, Phase, ResourceName, SagaRecord,
    StepKind, Xid,
};

/// The ledger is locked during the count. So after this many waiting branches, all further unsettled ones count as waiting.
const MAX_EXAMINED: u64 = 2_000;

pub(super) struct Backlog {
    pub(super) branches: u64,
    /// Among the branches that are called.
    pub(super) longest: Option<Wait>,
}

pub(super) struct Wait {
    pub(super) branch: BranchId,
    pub(super) since: LogTime,
}

impl Backlog {
    pub(super) fn of(ledger: &Ledger, coordinator: &Coordinator, resource: &ResourceName) -> Self {
        let mut backlog = Self { branches: ledger.unsettled_at(resource), longest: None };
        let mut examined = 0;
        for branch in ledger.unsettled_branches(resource) {
            if ledger.is_saga(branch.xid) && !is_due(ledger, coordinator, branch) {
                backlog.branches -= 1;
                continue;
            }
            if let Some(wait) = Wait::of(ledger, coordinator, branch)
                && backlog.longest.as_ref().is_none_or(|longest| wait.since < longest.since)
            {
                backlog.longest = Some(wait);
            }
            examined += 1;
            if examined >= MAX_EXAMINED && backlog.longest.is_some() {
                break;
            }
        }
        backlog
    }
}

impl Wait {
    /// None unless the branch is called.
    fn of(ledger: &Ledger, coordinator: &Coordinator, branch: BranchId) -> Option<Self> {
        if !coordinator.is_called(branch) || Parking::of(ledger, branch).is_some() {
            return None;
        }
        let since = match ledger.saga_record(branch.xid) {
            Some(saga) => turn_of(&saga, branch.number),
            None => ledger.transaction(branch.xid)?.began_at,
        };
        Some(Self { branch, since })
    }
}

/// Whether it is a saga without an outcome that needs nothing of the resource now. A decided one still has to call it.
pub(super) fn waits_elsewhere(
    ledger: &Ledger,
    coordinator: &Coordinator,
    xid: Xid,
    open: &OpenTransaction,
    resource: &ResourceName,
) -> bool {
    if open.saga.is_none() || matches!(open.phase, Phase::Decided { .. }) {
        return false;
    }
    let mut steps = open.branches.iter().filter(|(_, step)| step.resource == *resource);
    !steps.any(|(&number, _)| is_due(ledger, coordinator, BranchId { xid, number }))
}

fn is_due(ledger: &Ledger, coordinator: &Coordinator, step: BranchId) -> bool {
    coordinator.is_called(step) || Parking::of(ledger, step).is_some()
}

/// When the current call of a step could begin.
fn turn_of(saga: &SagaRecord, number: BranchNumber) -> LogTime {
    let open = &saga.transaction;
    let decided_at = if let Phase::Decided { at, .. } = open.phase { Some(at) } else { None };
    let is_retriable = open.saga.as_ref().is_some_and(|plan| plan.kind(number) == StepKind::Retriable);
    let is_settling = decided_at.is_some() && !is_retriable;
    let recorded = saga.call(number, is_settling).map(|call| call.started_at);
    let planned = saga.turn(number).filter(|_| decided_at.is_none());
    // The log has no turn for a pivot, an undo or a retriable step. It follows the latest call that has ended.
    let after_others = || {
        let calls = open.branches.keys().flat_map(|other| [saga.call(*other, false), saga.call(*other, true)]);
        calls.filter_map(|call| call?.ended_at).chain(decided_at).max()
    };
    planned.or(recorded).or_else(after_others).unwrap_or(open.began_at)
}
