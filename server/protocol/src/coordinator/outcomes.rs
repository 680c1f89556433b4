//! Sending the outcome to every branch until each has acknowledged it.

use super::{Anomaly, Coordinator, Effect, Reply};
use crate::{BranchId, Ledger, LogTime, Outcome, Phase, Recorded, SettledItem, Settlement, Vote, Xid};

/// If an acknowledgement is not in the log after this time, the outcome is sent again, in milliseconds.
pub(crate) const RESEND_OUTCOME_MS: u64 = 5_000;

impl Coordinator {
    pub(super) fn handle_decided(
        &mut self,
        now: LogTime,
        xid: Xid,
        outcome: Recorded<Outcome>,
        ledger: &Ledger,
        effects: &mut Vec<Effect>,
    ) {
        self.abort_early_prepares(xid, outcome, ledger, effects);
        self.skip_uncalled_steps(now, xid, outcome, ledger, effects);
        let progress = self.progress.entry(xid).or_default();
        for token in std::mem::take(&mut progress.callers) {
            effects.push(Effect::Reply { token, reply: Reply::Decided { xid, outcome } });
        }
        progress.stop_prepare_calls(xid, &mut self.timers);
        self.send_outcomes(now, xid, ledger, effects);
    }

    /// Proposes to record the settlement. If it was proposed before, the log may have lost it, so it is proposed again.
    pub(crate) fn handle_acknowledgement(
        &mut self,
        now: LogTime,
        branch: BranchId,
        mut settlement: Settlement,
        ledger: &Ledger,
        effects: &mut Vec<Effect>,
    ) {
        let Some(progress) = self.progress.get_mut(&branch.xid) else { return };
        let record = ledger.transaction(branch.xid).and_then(|open| open.branches.get(&branch.number));
        if record.is_some_and(|record| record.settlement.is_some()) {
            // The outcome was sent again because the branch had voted again.
            progress.finish_outcome_call(branch, &mut self.timers);
            return;
        }
        let Some(call) = progress.outcome_calls.get_mut(&branch.number) else { return };
        let saga = ledger.transaction(branch.xid).and_then(|open| open.saga.as_ref());
        if !call.by_hand && saga.is_some_and(|saga| saga.is_by_hand(branch.number)) {
            // The service has finished the step after people had. The next call finds that out, if it can be asked.
            if record.is_none_or(|record| !ledger.is_built_in(&record.resource)) {
                call.in_flight = false;
                return self.send_outcome(now, branch, ledger, effects);
            }
            settlement = Settlement::HeuristicMixed;
        }
        if settlement != Settlement::Done {
            effects.push(Effect::Report(Anomaly::Heuristic { branch, settlement }));
        }
        effects.push(Effect::ProposeLater { item: SettledItem { branch, settlement } });
        call.last_error = None;
        call.wait_until(branch, now.plus(RESEND_OUTCOME_MS), &mut self.timers);
        if ledger.transaction(branch.xid).is_some_and(|open| open.saga.is_some()) {
            progress.saga.acknowledged.insert(branch.number);
            self.send_outcomes(now, branch.xid, ledger, effects);
        }
    }

    /// A client that prepared a branch also settles it, so the cluster sends the outcome only if that takes too long.
    /// The time counts from the decision, whichever node leads.
    pub(super) fn send_outcomes(&mut self, now: LogTime, xid: Xid, ledger: &Ledger, effects: &mut Vec<Effect>) {
        let Some(transaction) = ledger.transaction(xid) else { return };
        let Phase::Decided { at, .. } = transaction.phase else { return };
        if transaction.saga.is_some() {
            return self.settle_steps(now, xid, ledger, effects);
        }
        let client_settles_until = at.plus(ledger.settings().timeouts.settle_grace_ms);
        for (number, record) in transaction.unsettled() {
            let branch = BranchId { xid, number };
            if record.client_settles && now < client_settles_until {
                let call = self.progress.entry(xid).or_default().outcome_calls.get_or_default(number);
                call.wait_until(branch, client_settles_until, &mut self.timers);
            } else {
                self.send_outcome(now, branch, ledger, effects);
            }
        }
    }

    /// COMMIT is sent only to branches whose PREPARED counted. A branch that voted READ_ONLY first has nothing to
    /// commit.
    pub(crate) fn send_outcome(&mut self, now: LogTime, branch: BranchId, ledger: &Ledger, effects: &mut Vec<Effect>) {
        let Some(outcome) = ledger.outcome(branch.xid) else { return };
        let Some(open) = ledger.transaction(branch.xid) else { return };
        let Some(record) = open.branches.get(&branch.number) else { return };
        if open.saga.is_some() {
            return self.settle_step(now, branch, outcome, ledger, effects);
        }
        if outcome.value() == Outcome::Committed && record.vote != Some(Vote::Prepared) {
            return;
        }
        let call = self.progress.entry(branch.xid).or_default().outcome_calls.get_or_default(branch.number);
        call.holds_locks = true;
        if call.start(now, branch, &record.resource, &mut self.timers) {
            let (resource, payload) = (record.resource.clone(), record.payload.clone());
            effects.push(Effect::SendOutcome { branch, resource, payload, outcome });
        }
    }
}
