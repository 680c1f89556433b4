//! Parked steps: the log says that they are not called until an operator retries or resolves them.

use std::collections::BTreeSet;

use super::notes::{Parking, StepNote, StepNotes};
use crate::{
    BranchId, BranchNumber, Coordinator, Effect, Ledger, LogTime, OpenTransaction, Phase, Remark, Xid,
    coordinator::progress::ParticipantCall,
};

impl Parking {
    /// None unless the step is parked now.
    #[must_use]
    pub fn of(ledger: &Ledger, step: BranchId) -> Option<&Self> {
        let parking = StepNotes::in_ledger(ledger, step).parking?;
        parking.holds(ledger.transaction(step.xid)?, step.number).then_some(parking)
    }

    /// Whether the step is still parked.
    #[must_use]
    pub fn holds(&self, open: &OpenTransaction, step: BranchNumber) -> bool {
        let (Some(saga), Some(branch)) = (&open.saga, open.branches.get(&step)) else { return false };
        let is_decided = matches!(open.phase, Phase::Decided { .. });
        let waits = if is_decided { branch.awaits_settling() && !saga.is_by_hand(step) } else { branch.vote.is_none() };
        self.reason.is_some() && self.after_decision == is_decided && waits
    }
}

impl Ledger {
    /// As [`OpenTransaction::due_branches`], but some steps that were parked hold up no others.
    pub(super) fn due_steps(&self, xid: Xid, acknowledged: &BTreeSet<BranchNumber>) -> BTreeSet<BranchNumber> {
        let Some(open) = self.transaction(xid) else { return BTreeSet::new() };
        let passed = self.remarks_on(xid).iter().filter_map(|remark| {
            let Remark::Note { number, note } = remark else { return None };
            let waits = open.branches.get(number)?.awaits_settling() && !acknowledged.contains(number);
            matches!(**note, StepNote::Parking(Parking { undo_earlier: true, .. }) if waits).then_some(*number)
        });
        let mut due: BTreeSet<_> = passed.collect();
        due.append(&mut open.due_branches(&(acknowledged | &due)));
        due
    }
}

impl Coordinator {
    /// The parked steps in their order. Only the leader lists them.
    pub fn parked<'a>(&'a self, ledger: &'a Ledger) -> impl Iterator<Item = (BranchId, &'a Parking)> {
        self.parked.iter().filter_map(|step| Some((*step, Parking::of(ledger, *step)?)))
    }

    /// Lists a step if it is parked, and calls it again if it no longer is.
    pub(crate) fn follow_parking(&mut self, now: LogTime, step: BranchId, ledger: &Ledger, effects: &mut Vec<Effect>) {
        if Parking::of(ledger, step).is_some() {
            self.parked.insert(step);
        } else if self.parked.remove(&step)
            && let Some(progress) = self.progress.get_mut(&step.xid)
        {
            let is_idle = |call: &&mut ParticipantCall| !call.in_flight && call.due.is_none();
            let Some(call) = progress.calls_mut(step.number).find(is_idle) else { return };
            (call.attempt, call.last_error) = (0, None);
            self.retry_branch(now, step, ledger, effects);
        }
    }

    pub(crate) fn forget_parked(&mut self, xid: Xid) {
        while let Some(&step) = self.parked.range(BranchId { xid, number: 0 }..).next().filter(|it| it.xid == xid) {
            self.parked.remove(&step);
        }
    }
}
