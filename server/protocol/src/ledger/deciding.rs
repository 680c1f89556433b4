//! Closing the list of branches, counting votes, and [`Ledger::decide`], the only place where an outcome is fixed.

use std::sync::Arc;

use super::{
    Change, Ledger, OpenTransaction, Phase, Recorded, Step,
    outcomes::OutcomeRecord,
    transaction::Branch,
    transition::{Action, Input, next_action},
};
use crate::{
    Answer, BranchId, BranchNumber, ClientVote, ClusterVersion, Conclusion, ListedBranch, Outcome, Reason, ReasonCode,
    Refusal, SessionRef, Settlement, StepOutput, Vote, Xid, formats::digest::list_digest,
};

impl Ledger {
    /// Closes the list of branches, records the votes that came with it, and decides if they are complete.
    pub(super) fn close_list(
        &mut self,
        xid: Xid,
        branches: &[ListedBranch],
        vote_timeout_ms: u64,
        delegate: Option<BranchNumber>,
        session: Option<&SessionRef>,
        changes: &mut Vec<Change>,
    ) {
        let list = list_digest(branches, delegate);
        let deadline = self.at.plus(vote_timeout_ms.min(self.settings.rules.max_lifetime_ms));
        let open = self.open.get_mut(&xid).expect("the list of an open transaction is closed");
        let transaction = Arc::make_mut(open);
        let mut broken_promises = Vec::new();
        let mut unanswered = None;
        let was_in_doubt = transaction.is_in_doubt();
        transaction.phase = Phase::Voting { deadline, list, delegate };
        self.active.remove(&xid);
        if let Some(session) = session.filter(|_| self.version.moves_between_sessions()) {
            // Set before the votes are counted, because they may end the transaction at once.
            let previous = transaction.session.replace(session.clone());
            if let Some(known) = previous.and_then(|previous| self.sessions.get_mut(&previous.name)) {
                known.undecided.remove(&xid);
            }
        }
        for listed in branches {
            transaction.register(xid, &listed.branch, &mut self.usage);
            let branch = transaction.branches.get_mut(&listed.branch.number).expect("it was just registered");
            match (&listed.vote, branch.vote) {
                // The client does not know whether the branch is prepared. Without a recorded vote the branch stays
                // unsettled, so it is told to roll back until it acknowledges.
                (Some(ClientVote { vote: Vote::Refused, may_be_prepared: true, reason, .. }), _) => {
                    branch.client_settles = true;
                    branch.reason.clone_from(reason);
                    unanswered = unanswered.or_else(|| Some(refusal_reason(listed.branch.number, branch)));
                }
                (Some(client), None) | (Some(client @ ClientVote { vote: Vote::Refused, .. }), Some(_)) => {
                    if branch.vote.replace(client.vote) == Some(Vote::Prepared) {
                        broken_promises.push(BranchId { xid, number: listed.branch.number });
                    }
                    branch.reason.clone_from(&client.reason);
                    branch.client_settles = true;
                }
                (None, _) | (Some(ClientVote { vote: Vote::Prepared | Vote::ReadOnly, .. }), Some(_)) => {}
            }
        }
        // The reason of a branch that did answer is preferred.
        let unanswered = unanswered.filter(|_| transaction.first_refused().is_none());
        self.update_in_doubt_count(xid, was_in_doubt);
        branches.iter().for_each(|listed| self.release_if_settled(BranchId { xid, number: listed.branch.number }));
        broken_promises.into_iter().for_each(|branch| self.record_broken_promise(branch, changes));
        if unanswered.is_some() {
            self.decide(xid, Outcome::Aborted, unanswered, changes);
        } else if !self.count_votes(xid, changes) {
            changes.push(Change::ListClosed { xid, deadline });
            self.record_step(xid, Step::Voting);
        }
    }

    /// Records ABORTED for a refused Prepare, so that branches which are prepared already find an outcome when they
    /// inquire.
    pub(super) fn abort_refused_prepare(&mut self, xid: Xid, refusal: &Refusal, changes: &mut Vec<Change>) {
        let code = match refusal {
            Refusal::Skewed { .. } => ReasonCode::Skewed,
            Refusal::Fenced => ReasonCode::Fenced,
            Refusal::Limit { .. }
            | Refusal::Closed
            | Refusal::Mismatch
            | Refusal::KeyMismatch { .. }
            | Refusal::Expired
            | Refusal::UnknownTransaction
            | Refusal::UnknownBranch
            | Refusal::NotInitialized
            | Refusal::Frozen
            | Refusal::KeyTaken { .. }
            | Refusal::NotDelegated
            | Refusal::Undecided
            | Refusal::NeedsForce { .. }
            | Refusal::NotPromised
            | Refusal::Forbidden { .. }
            | Refusal::LimitOutOfRange { .. }
            | Refusal::SettingsChanged { .. }
            | Refusal::ResourceInUse { .. }
            | Refusal::NoAnswer { .. }
            | Refusal::InvalidStep { .. }
            | Refusal::SenderNeedsPivot
            | Refusal::SagaTooLarge { .. } => ReasonCode::Limit,
        };
        self.decide(xid, Outcome::Aborted, Some(Reason::new(code, self.version.refusal_text(refusal))), changes);
    }

    pub(super) fn apply_vote(
        &mut self,
        id: BranchId,
        vote: Vote,
        reason: Option<&Reason>,
        output: &StepOutput,
        changes: &mut Vec<Change>,
    ) -> Answer {
        let (is_registered, earlier) = match self.transaction(id.xid) {
            Some(transaction) => {
                let branch = transaction.branches.get(&id.number);
                (branch.is_some(), branch.and_then(|branch| branch.vote))
            }
            None => {
                let record = self.outcomes.get(id.xid, &self.settings.rules);
                let prepared = record.is_some_and(|record| record.prepared.contains(&id.number));
                (prepared, prepared.then_some(Vote::Prepared))
            }
        };
        match next_action(self.txn_state(id.xid), Input::Vote { vote, is_registered, earlier }) {
            Action::RecordVote => {
                let open = self.open.get_mut(&id.xid).expect("votes are recorded only for open transactions");
                let transaction = Arc::make_mut(open);
                let was_in_doubt = transaction.is_in_doubt();
                let branch =
                    transaction.branches.get_mut(&id.number).expect("votes are recorded only for registered branches");
                let breaks_promise = vote == Vote::Refused && branch.vote == Some(Vote::Prepared);
                branch.reason = reason.cloned();
                if breaks_promise && transaction.saga.is_some() {
                    // The step has taken effect: it keeps its vote, because it has to be undone.
                    let reason = refusal_reason(id.number, branch);
                    self.record_broken_promise(id, changes);
                    self.decide(id.xid, Outcome::Aborted, Some(reason), changes);
                    return Ok(());
                }
                branch.vote = Some(vote);
                if let Some(saga) = transaction.saga.as_mut().filter(|_| vote != Vote::Refused) {
                    // A step that was lost and repeated keeps its time, from which later timers run.
                    let lost = saga.outputs.remove(&id.number).filter(|_| self.version >= ClusterVersion::V9);
                    let done_at = lost.as_ref().map_or(self.at, |(at, _)| *at);
                    if let Some((_, lost)) = lost {
                        self.usage.subtract_bytes(id.xid, transaction.tenant.as_ref(), lost.result.len());
                    }
                    saga.outputs.insert(id.number, (done_at, output.clone()));
                    self.usage.add_bytes(id.xid, transaction.tenant.as_ref(), output.result.len());
                }
                self.update_in_doubt_count(id.xid, was_in_doubt);
                self.release_if_settled(id);
                if breaks_promise {
                    self.record_broken_promise(id, changes);
                }
                match self.excess_of_results(id.xid) {
                    Some(reason) => self.decide(id.xid, Outcome::Aborted, Some(reason), changes),
                    None => drop(self.count_votes(id.xid, changes)),
                }
                Ok(())
            }
            Action::ResendOutcome => {
                // If the branch has acknowledged the outcome, this vote only arrived late.
                let settled = self.transaction(id.xid).and_then(|open| open.branches.get(&id.number)?.settlement);
                if settled.is_none() {
                    changes.push(Change::ResendOutcome { branch: id });
                }
                Ok(())
            }
            Action::ReportBrokenPromise => {
                self.record_broken_promise(id, changes);
                Ok(())
            }
            other => other.into_answer(),
        }
    }

    /// Records what the delegate has decided.
    pub(super) fn apply_conclusion(
        &mut self,
        id: BranchId,
        conclusion: &Conclusion,
        changes: &mut Vec<Change>,
    ) -> Answer {
        let is_delegate = self.transaction(id.xid).and_then(OpenTransaction::delegate) == Some(id.number);
        let committed = conclusion.outcome() == Outcome::Committed;
        match next_action(self.txn_state(id.xid), Input::Conclude { committed, is_delegate }) {
            Action::AcceptConclusion => {
                let (outcome, reason) = match conclusion {
                    Conclusion::Committed(_) => (Outcome::Committed, None),
                    Conclusion::Fenced(reason) => {
                        (Outcome::Aborted, Some(reason.clone().unwrap_or_else(|| self.fenced_reason(id))))
                    }
                };
                let open = self.open.get_mut(&id.xid).expect("a delegated transaction is open");
                let transaction = Arc::make_mut(open);
                if let (Some(saga), Conclusion::Committed(result)) = (&mut transaction.saga, conclusion) {
                    let output = StepOutput { result: result.clone(), no_confirm: true };
                    saga.outputs.insert(id.number, (self.at, output));
                    self.usage.add_bytes(id.xid, transaction.tenant.as_ref(), result.len());
                }
                let branch = transaction.branches.get_mut(&id.number).expect("the delegate is registered");
                // The delegate knows the outcome already: it counts as settled.
                branch.vote = Some(if committed { Vote::Prepared } else { Vote::Refused });
                branch.settlement = Some(Settlement::Done);
                branch.reason.clone_from(&reason);
                self.release_if_settled(id);
                self.record_branch_step(id, Step::Settled { branch: id.number, settlement: Settlement::Done });
                self.decide(id.xid, outcome, reason, changes);
                Ok(())
            }
            Action::ReportBrokenPromise => {
                self.record_broken_promise(id, changes);
                Ok(())
            }
            other => other.into_answer(),
        }
    }

    fn record_broken_promise(&mut self, branch: BranchId, changes: &mut Vec<Change>) {
        changes.push(Change::PromiseBroken { branch });
        self.record_branch_step(branch, Step::PromiseBroken { branch: branch.number });
    }

    fn fenced_reason(&self, id: BranchId) -> Reason {
        let branch = self.transaction(id.xid).and_then(|open| open.branches.get(&id.number));
        let resource = branch.map_or_else(String::new, |branch| format!(" ({})", branch.resource));
        let text = format!("branch {}{resource} {}", id.number, self.version.fenced_delegate_text());
        Reason::new(ReasonCode::Refused, text)
    }

    /// Decides, or delegates the decision, if the votes allow it. Returns whether it did. One refusal aborts at once;
    /// COMMITTED needs a closed list and the vote of every branch in it.
    pub(crate) fn count_votes(&mut self, xid: Xid, changes: &mut Vec<Change>) -> bool {
        let Some(transaction) = self.transaction(xid) else { return false };
        if let Some((number, branch)) = transaction.first_refused() {
            let reason = refusal_reason(number, branch);
            self.decide(xid, Outcome::Aborted, Some(reason), changes);
            return true;
        }
        let Phase::Voting { deadline, list, delegate } = transaction.phase else { return false };
        if transaction.missing_votes().next().is_some() {
            return false;
        }
        if self.has_lost_step(xid) {
            return false;
        }
        match delegate.filter(|number| transaction.branches.get(number).is_some_and(|branch| branch.vote.is_none())) {
            None => self.decide(xid, Outcome::Committed, None, changes),
            Some(delegate) => {
                let open = self.open.get_mut(&xid).expect("it was found above");
                Arc::make_mut(open).phase = Phase::Delegated { deadline, list, delegate };
                changes.push(Change::Delegated { xid });
                self.record_step(xid, Step::Delegated { branch: delegate });
            }
        }
        true
    }

    /// Fixes the outcome.
    pub(crate) fn decide(&mut self, xid: Xid, outcome: Outcome, reason: Option<Reason>, changes: &mut Vec<Change>) {
        let at = self.at;
        let index = self.index;
        let reason = reason.map(|reason| self.reason_for_clients(xid, reason));
        if outcome == Outcome::Aborted {
            self.record_refusals(xid);
            // A step that is lost needs no undo, so the abort makes its saga whole.
            if self.has_lost_step(xid) {
                self.take_lost_steps(xid);
            }
        }
        self.record_step(xid, Step::Decided { outcome: Recorded::new(outcome, index), reason: reason.clone() });
        let list = self.closed_list_digest(xid).unwrap_or(0);
        let extra = self.extra_to_keep(xid);
        // Log time may be far behind the clocks, by which transactions are admitted. What has begun is never kept apart.
        let is_ahead = !self.open.contains_key(&xid) && self.born_ahead_ms(xid) > self.settings.rules.max_skew_ms;
        let (mut prepared, mut others): (Vec<BranchNumber>, Vec<BranchNumber>) = Default::default();
        if let Some(open) = self.open.get_mut(&xid) {
            let transaction = Arc::make_mut(open);
            debug_assert!(!matches!(transaction.phase, Phase::Decided { .. }), "{xid} is decided once");
            let was_delegated = matches!(transaction.phase, Phase::Delegated { .. });
            transaction.phase = Phase::Decided { outcome, reason: reason.clone(), at, index, list };
            self.active.remove(&xid);
            // The key of an aborted saga is free only when everything is undone: the next attempt would meet its effects.
            let key = transaction.key.clone().filter(|_| transaction.saga.is_none() || outcome == Outcome::Committed);
            let session = transaction.session.clone();
            let numbers = transaction.branches.keys();
            (prepared, others) = numbers.partition(|number| transaction.branches[number].vote == Some(Vote::Prepared));
            self.release_key_and_session(xid, key.as_ref(), session.as_ref(), outcome);
            self.release_steps(xid, outcome, was_delegated);
        }
        let record = OutcomeRecord {
            outcome,
            reason: reason.map(Box::new),
            index,
            list,
            prepared: prepared.into(),
            others: others.into(),
            extra,
        };
        if is_ahead && self.version.keeps_future_apart() {
            self.outcomes.insert_ahead(xid, record);
        } else {
            self.outcomes.insert(xid, self.at.max(self.birth(xid)), record, &self.settings.rules);
        }
        changes.push(Change::Decided { xid, outcome: Recorded::new(outcome, index) });
        self.end_if_settled(xid, changes);
    }
}

/// The reason of an abort that is caused by this branch.
fn refusal_reason(number: BranchNumber, branch: &Branch) -> Reason {
    branch
        .reason
        .clone()
        .unwrap_or_else(|| Reason::new(ReasonCode::Refused, format!("branch {number} ({}) refused", branch.resource)))
}
