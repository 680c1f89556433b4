//! Asking the delegate to decide. This begins when the log has delegated the decision, and is repeated until the
//! delegate answers.

use super::{Coordinator, Effect, Pending};
use crate::{BranchId, Command, Conclusion, Ledger, LogTime, NEVER_SENT, Parking, Phase, Reason, Xid};

impl Coordinator {
    pub(super) fn handle_delegated(&mut self, now: LogTime, xid: Xid, ledger: &Ledger, effects: &mut Vec<Effect>) {
        let delegate = ledger.transaction(xid).and_then(|open| open.branches.get(&open.delegate()?));
        if delegate.is_some_and(|delegate| ledger.is_built_in(&delegate.resource)) {
            self.progress.entry(xid).or_default().saga.has_own_web_pivot = true;
        }
        self.ask_delegate(now, xid, ledger, effects);
    }

    /// Whether the pivot is parked, and may have been sent. The key of one that was never sent has no expiry.
    pub(crate) fn needs_operator(&self, pivot: BranchId, ledger: &Ledger) -> bool {
        let is_own = || self.progress.get(&pivot.xid).is_some_and(|progress| progress.saga.has_own_web_pivot);
        Parking::of(ledger, pivot).is_some_and(|parking| parking.key_expires_at.is_some() || !is_own())
    }

    /// Asks the delegate, unless an attempt is under way, a retry is scheduled, or the answer is there.
    ///
    /// After the deadline the delegate is fenced: it must make sure that it never commits, if it has not done so.
    pub(crate) fn ask_delegate(&mut self, now: LogTime, xid: Xid, ledger: &Ledger, effects: &mut Vec<Effect>) {
        let Some(open) = ledger.transaction(xid) else { return };
        let Phase::Delegated { deadline, delegate, .. } = open.phase else { return };
        let Some(record) = open.branches.get(&delegate) else { return };
        let branch = BranchId { xid, number: delegate };
        let needs_operator = self.needs_operator(branch, ledger);
        let progress = self.progress.entry(xid).or_default();
        if progress.conclusion.is_some() {
            return;
        }
        let fence = now >= deadline || progress.saga.cancelled.is_some() || progress.saga.sender_is_done;
        let is_parked_unsent = !needs_operator && Parking::of(ledger, branch).is_some();
        if !fence && (is_parked_unsent || open.saga.as_ref().is_some_and(|saga| saga.sender_commits)) {
            self.set_timer(xid, deadline);
            return;
        }
        let call = progress.prepare_calls.get_or_default(delegate);
        if call.due.is_none() && !needs_operator && call.start(now, branch, &record.resource, &mut self.timers) {
            effects.push(Effect::RequestDecision {
                branch,
                resource: record.resource.clone(),
                payload: record.payload.clone(),
                fence,
                results: open.results().collect(),
            });
        }
    }

    /// The first answer is final: later answers of the delegate are ignored.
    pub(super) fn handle_conclusion(
        &mut self,
        branch: BranchId,
        conclusion: Conclusion,
        ledger: &Ledger,
        effects: &mut Vec<Effect>,
    ) {
        let Some(progress) = self.progress.get_mut(&branch.xid) else { return };
        let Some(call) = progress.prepare_calls.get_mut(&branch.number) else { return };
        call.in_flight = false;
        call.last_error = None;
        call.cancel_retry(branch, &mut self.timers);
        progress.conclusion.get_or_insert(conclusion);
        self.propose_conclusion(branch.xid, ledger, effects);
    }

    pub(super) fn propose_conclusion(&mut self, xid: Xid, ledger: &Ledger, effects: &mut Vec<Effect>) {
        let Some(Phase::Delegated { delegate, .. }) = ledger.transaction(xid).map(|open| &open.phase) else { return };
        let Some(progress) = self.progress.get_mut(&xid) else { return };
        let Some(conclusion) = progress.conclusion.clone().filter(|_| !progress.votes_proposed) else { return };
        progress.votes_proposed = true;
        // The pivot knows only that it must not commit any more.
        let conclusion = match (conclusion, &progress.saga.cancelled) {
            (Conclusion::Fenced(Some(Reason { source_code, .. })), Some(reason)) if source_code == NEVER_SENT => {
                Conclusion::Fenced(Some(Reason { source_code, ..reason.clone() }))
            }
            (Conclusion::Fenced(_), Some(reason)) => Conclusion::Fenced(Some(reason.clone())),
            (conclusion, _) => conclusion,
        };
        let command = Command::Conclude { branch: BranchId { xid, number: *delegate }, conclusion };
        self.propose(Pending::Votes { xid }, vec![command], effects);
    }
}
