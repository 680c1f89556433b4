//! Settling branches, operator commands, and the end of a transaction.

use std::sync::Arc;

use super::{Change, Ledger, OpenTransaction, Phase, Step};
use crate::{
    Answer, BranchId, BranchNumber, ClusterVersion, Fact, OperatorNote, Outcome, Reason, ReasonCode, Refusal,
    Resolution, Resolved, SettledItem, Settlement, StepKind, Vote, Xid,
};

impl Ledger {
    pub(super) fn settle(&mut self, item: &SettledItem, changes: &mut Vec<Change>) {
        let xid = item.branch.xid;
        let open = self.open.get_mut(&xid).expect("a decided transaction is in the open table");
        let transaction = Arc::make_mut(open);
        let was_in_doubt = transaction.is_in_doubt();
        let Some(branch) = transaction.branches.get_mut(&item.branch.number) else { return };
        if branch.settlement.is_some() {
            return;
        }
        let by_hand = transaction.saga.as_ref().and_then(|saga| saga.by_hand.get(&item.branch.number));
        // If the service did it as well, its answer tells so.
        let settlement = by_hand.copied().filter(|_| item.settlement == Settlement::Done).unwrap_or(item.settlement);
        branch.settlement = Some(settlement);
        self.release_if_settled(item.branch);
        changes.push(Change::Settled { branch: item.branch });
        self.record_branch_step(item.branch, Step::Settled { branch: item.branch.number, settlement });
        self.update_in_doubt_count(xid, was_in_doubt);
        self.end_if_settled(xid, changes);
    }

    /// Ends a transaction once all its branches are settled. One with a heuristic settlement is kept for an operator to
    /// see.
    pub(crate) fn end_if_settled(&mut self, xid: Xid, changes: &mut Vec<Change>) {
        let Some(transaction) = self.transaction(xid) else {
            self.end(xid, changes);
            return;
        };
        if transaction.unsettled().next().is_none() {
            let is_repaired = || self.version >= ClusterVersion::V9 && self.is_repaired(xid);
            if transaction.has_heuristic() && !is_repaired() {
                self.keep_for_operator(xid, changes);
            } else {
                self.end(xid, changes);
            }
        }
    }

    /// Keeps a settled transaction until an operator has seen it. It does not count towards the limit of open
    /// transactions. At most `max_open` are kept this way; then the oldest is dropped.
    fn keep_for_operator(&mut self, xid: Xid, changes: &mut Vec<Change>) {
        self.usage.remove_transaction(xid, self.open.get(&xid).and_then(|open| open.tenant.as_ref()));
        if self.heuristic_count() > self.settings.rules.max_open {
            let oldest = self.open.keys().find(|xid| self.needs_operator(**xid));
            if let Some(oldest) = oldest.copied() {
                self.end(oldest, changes);
            }
        }
    }

    /// Records the end of a decided transaction, and removes it from the open transactions if it is there.
    fn end(&mut self, xid: Xid, changes: &mut Vec<Change>) {
        self.record_end(xid);
        changes.push(Change::Ended { xid });
        self.usage.remove_transaction(xid, self.open.get(&xid).and_then(|open| open.tenant.as_ref()));
        self.end_key_of_aborted_saga(xid);
        let Some(open) = self.open.remove(&xid) else { return };
        self.usage.subtract_bytes(xid, open.tenant.as_ref(), open.data_bytes());
        self.remarks.remove(&xid);
        for (&number, branch) in open.branches.iter().filter(|(_, branch)| self.version.counts_branch(branch)) {
            self.usage.remove_branch(BranchId { xid, number }, &branch.resource, open.tenant.as_ref());
        }
    }

    /// Removes the branch from the unsettled ones if it needs no outcome any more.
    pub(crate) fn release_if_settled(&mut self, id: BranchId) {
        let Some(open) = self.open.get(&id.xid) else { return };
        if let Some(branch) = open.branches.get(&id.number).filter(|branch| !self.version.counts_branch(branch)) {
            self.usage.remove_branch(id, &branch.resource, open.tenant.as_ref());
        }
    }

    pub(crate) fn update_in_doubt_count(&mut self, xid: Xid, was_in_doubt: bool) {
        let is_in_doubt = self.transaction(xid).is_some_and(OpenTransaction::is_in_doubt);
        match (was_in_doubt, is_in_doubt) {
            (false, true) => self.in_doubt += 1,
            (true, false) => self.in_doubt -= 1,
            (false, false) | (true, true) => {}
        }
    }

    /// Resolves a transaction or a branch by hand. Whatever may break atomicity needs `force`.
    pub(crate) fn resolve(
        &mut self,
        xid: Xid,
        resolution: Resolution,
        note: &OperatorNote,
        force: bool,
        changes: &mut Vec<Change>,
    ) -> Answer {
        let Some(open) = self.transaction(xid) else {
            return match (resolution, self.outcome(xid)) {
                (Resolution::Decide(wanted), Some(outcome)) if outcome.value() != wanted => Err(Refusal::Closed),
                _ => self.answer_not_open(xid),
            };
        };
        match (resolution, &open.phase) {
            (Resolution::Decide(wanted), Phase::Decided { outcome, .. }) => {
                if wanted == *outcome {
                    Ok(())
                } else {
                    Err(Refusal::Closed)
                }
            }
            (Resolution::Decide(outcome), Phase::Delegated { delegate, .. }) => {
                if !force {
                    let what = format!("branch {delegate} decides this transaction, and may have decided differently");
                    return Err(Refusal::NeedsForce { what });
                }
                let number = *delegate;
                self.record_intervention(
                    xid,
                    note,
                    format!("decided {xid} by force: {outcome}"),
                    Some(Resolved::Outcome),
                );
                self.override_delegate(BranchId { xid, number }, outcome);
                self.decide(xid, outcome, Some(Reason::new(ReasonCode::Operator, note.to_string())), changes);
                Ok(())
            }
            (Resolution::Decide(Outcome::Aborted), Phase::Active { .. } | Phase::Voting { .. }) => {
                let action = format!("decided {xid}: {}", Outcome::Aborted);
                self.record_intervention(xid, note, action, Some(Resolved::Outcome));
                self.decide(xid, Outcome::Aborted, Some(Reason::new(ReasonCode::Operator, note.to_string())), changes);
                Ok(())
            }
            (Resolution::Decide(Outcome::Committed), Phase::Active { .. } | Phase::Voting { .. }) => {
                Err(Refusal::NotPromised)
            }
            (Resolution::Settle { number, settlement }, Phase::Decided { outcome, .. }) => {
                let (outcome, settlement) = (*outcome, self.version.settlement_by_hand(settlement, *outcome));
                self.resolve_branch(BranchId { xid, number }, settlement, outcome, note, force, changes)
            }
            (Resolution::Settle { .. }, Phase::Active { .. } | Phase::Voting { .. } | Phase::Delegated { .. }) => {
                Err(Refusal::Undecided)
            }
        }
    }

    /// The operator's decision replaces the delegate's. The delegate still receives the outcome, because its answer
    /// shows what it has done.
    fn override_delegate(&mut self, id: BranchId, outcome: Outcome) {
        let Some(open) = self.open.get_mut(&id.xid).map(Arc::make_mut) else { return };
        let was_in_doubt = open.is_in_doubt();
        if let Some(branch) = open.branches.get_mut(&id.number)
            && outcome == Outcome::Committed
        {
            branch.vote = Some(Vote::Prepared);
        }
        self.update_in_doubt_count(id.xid, was_in_doubt);
    }

    fn resolve_branch(
        &mut self,
        branch: BranchId,
        settlement: Settlement,
        outcome: Outcome,
        note: &OperatorNote,
        force: bool,
        changes: &mut Vec<Change>,
    ) -> Answer {
        let record = self.transaction(branch.xid).and_then(|open| open.branches.get(&branch.number));
        match record.ok_or(Refusal::UnknownBranch)?.settlement {
            Some(known) if known == settlement => return Ok(()),
            Some(_) => return Err(Refusal::Closed),
            None => {}
        }
        if settlement != Settlement::Done && !force {
            let what = format!("branch {} would be recorded as not {outcome}", branch.number);
            return Err(Refusal::NeedsForce { what });
        }
        let action = format!("settled branch {} of {}: {}", branch.number, branch.xid, settlement.name());
        self.record_intervention(
            branch.xid,
            note,
            action,
            Some(Resolved::Branch { number: branch.number, settlement }),
        );
        if let Some(saga) = self.open.get_mut(&branch.xid).and_then(|open| Arc::make_mut(open).saga.as_mut())
            && (outcome == Outcome::Aborted || saga.kind(branch.number) == StepKind::Retriable)
        {
            // A late call must not take effect after people did or undid the step, so its service has to be told.
            saga.by_hand.insert(branch.number, settlement);
            changes.push(Change::ResendOutcome { branch });
            return Ok(());
        }
        self.settle(&SettledItem { branch, settlement }, changes);
        Ok(())
    }

    /// Removes a decided transaction that an operator has seen.
    pub(super) fn forget(&mut self, xid: Xid, note: &OperatorNote, force: bool, changes: &mut Vec<Change>) -> Answer {
        let Some(open) = self.transaction(xid) else { return self.answer_not_open(xid) };
        if !matches!(open.phase, Phase::Decided { .. }) {
            return Err(Refusal::Undecided);
        }
        let unsettled: Vec<BranchNumber> = open.unsettled().map(|(number, _)| number).collect();
        if !unsettled.is_empty() && !force {
            let what = format!("branches {unsettled:?} have not acknowledged the outcome, and would never receive it");
            return Err(Refusal::NeedsForce { what });
        }
        let was_in_doubt = open.is_in_doubt();
        self.record_intervention(xid, note, format!("forgot {xid}"), None);
        self.end(xid, changes);
        self.update_in_doubt_count(xid, was_in_doubt);
        Ok(())
    }

    /// The answer to an operator command on a transaction that is not open.
    fn answer_not_open(&self, xid: Xid) -> Answer {
        match self.outcome(xid) {
            Some(_) => Ok(()),
            None if self.birth(xid) < self.horizon() => Err(Refusal::Expired),
            None => Err(Refusal::UnknownTransaction),
        }
    }

    /// Records an operator's change of a transaction, with the transaction and in the audit.
    pub(crate) fn record_intervention(
        &mut self,
        xid: Xid,
        note: &OperatorNote,
        action: String,
        resolved: Option<Resolved>,
    ) {
        self.record_action(note, action, resolved.map(|what| Fact::Resolved { xid, what }));
        let at = self.at;
        if let Some(open) = self.open.get_mut(&xid)
            && open.notes.len() < OpenTransaction::MAX_NOTES
        {
            Arc::make_mut(open).notes.push((at, note.clone()));
        }
    }
}
