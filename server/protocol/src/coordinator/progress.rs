//! What the leader knows about one open transaction beyond the ledger. All of it may be lost.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    backoff::Backoff,
    message::{CallToken, Effect},
    scheduler::Place,
    timers::Timers,
};
use crate::{
    BranchId, BranchNumber, CallFailure, Conclusion, LogTime, Reason, ResourceName, RetryPolicy, StepOutput,
    StepResult, Vote, Xid, branch_map::BranchMap,
};

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct TxnProgress {
    /// Calls that wait for the outcome.
    pub(crate) callers: Vec<CallToken>,
    /// Calls that wait until every branch is settled.
    pub(super) end_callers: Vec<CallToken>,
    /// When voting ends, according to this leader.
    pub(super) deadline: LogTime,
    /// When the transaction's own timer fires.
    pub(crate) timer: Option<LogTime>,
    /// Calls that ask a branch to prepare, or the delegate to decide.
    pub(crate) prepare_calls: BranchMap<ParticipantCall>,
    /// Calls that send a branch its outcome.
    pub(crate) outcome_calls: BranchMap<ParticipantCall>,
    /// Branches that were asked to prepare before their list was in the log.
    pub(super) early_prepares: BranchMap<(ResourceName, Bytes)>,
    /// Answers to prepare that are not in the log yet.
    pub(crate) votes: BranchMap<BranchVote>,
    /// What the delegate has decided.
    pub(super) conclusion: Option<Conclusion>,
    pub(super) votes_proposed: bool,
    /// Whether votes are proposed as they arrive. Otherwise they are proposed together, once they decide.
    pub(crate) propose_partial: bool,
    pub(crate) abort_proposed: bool,
    /// Only for a saga.
    pub(crate) saga: SagaProgress,
}

/// A participant's answer to prepare.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct BranchVote {
    pub(crate) vote: Vote,
    pub(crate) reason: Option<Reason>,
    pub(crate) output: StepOutput,
}

/// What the leader knows about a saga beyond the ledger.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct SagaProgress {
    /// Since when each step could run.
    pub(crate) ready_since: BranchMap<LogTime>,
    /// This leader logged the list, so no other one has called a step.
    pub(crate) knows_all_calls: bool,
    /// The turn of a pivot at a web service came under this leader, so no other one has sent it.
    pub(crate) has_own_web_pivot: bool,
    /// Why the client cancelled while the pivot was deciding.
    pub(crate) cancelled: Option<Reason>,
    /// The client has committed the pivot itself, or never will.
    pub(crate) sender_is_done: bool,
    /// A proposed signal has an unknown result, so the ledger is polled for it.
    pub(crate) looks_for_signals: bool,
    /// Steps whose acknowledgement is not in the log yet.
    pub(crate) acknowledged: BTreeSet<BranchNumber>,
}

/// A call to one participant, with all its retries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ParticipantCall {
    pub(crate) in_flight: bool,
    pub(crate) attempt: u32,
    /// When the next attempt is due, if one is scheduled.
    pub(crate) due: Option<LogTime>,
    pub(crate) last_error: Option<CallFailure>,
    /// Where the scheduler lets this call wait.
    pub(crate) waits_for: Option<Place>,
    /// For a step of a saga: the results of the steps before it.
    pub(crate) results: Option<Vec<StepResult>>,
    pub(crate) retry: RetryPolicy,
    /// For a step of a saga: the last call told that people have done or undone it.
    pub(crate) by_hand: bool,
    /// It carries the outcome of a two-phase commit.
    pub(crate) holds_locks: bool,
}

impl ParticipantCall {
    /// Begins an attempt. Returns false if one is under way, or if the scheduler delays it.
    pub(crate) fn start(
        &mut self,
        now: LogTime,
        branch: BranchId,
        resource: &ResourceName,
        timers: &mut Timers,
    ) -> bool {
        let starts = !self.in_flight && timers.scheduler.admit(now, resource, branch, self);
        self.in_flight |= starts;
        starts
    }

    /// Cancels the next attempt.
    pub(crate) fn cancel_retry(&mut self, branch: BranchId, timers: &mut Timers) {
        timers.clear(branch.xid, Some(branch.number), &mut self.due);
        timers.scheduler.stop_waiting(branch, self);
    }

    /// Schedules the next attempt after a failure.
    pub(super) fn retry_later(&mut self, now: LogTime, branch: BranchId, error: CallFailure, timers: &mut Timers) {
        let delay = Backoff::delay_with(self.retry, branch, self.attempt);
        self.attempt = self.attempt.saturating_add(1);
        self.last_error = Some(error);
        self.wait_until(branch, now.plus(delay), timers);
    }

    pub(crate) fn wait_until(&mut self, branch: BranchId, due: LogTime, timers: &mut Timers) {
        self.in_flight = false;
        self.cancel_retry(branch, timers);
        timers.set(branch.xid, Some(branch.number), &mut self.due, due);
    }
}

impl TxnProgress {
    /// Asks the branch to prepare, unless an attempt is under way or scheduled.
    pub(crate) fn prepare(
        &mut self,
        now: LogTime,
        branch: BranchId,
        resource: &ResourceName,
        payload: &Bytes,
        timers: &mut Timers,
        effects: &mut Vec<Effect>,
    ) {
        // Retries that came due before the list was closed were skipped. They have no timer any more, and follow here.
        if self.prepare_calls.get_or_default(branch.number).due.is_none() {
            self.resend_prepare(now, branch, resource, payload, timers, effects);
        }
    }

    /// Asks again, unless an attempt is under way, the vote is there, or the deadline has passed.
    pub(super) fn resend_prepare(
        &mut self,
        now: LogTime,
        branch: BranchId,
        resource: &ResourceName,
        payload: &Bytes,
        timers: &mut Timers,
        effects: &mut Vec<Effect>,
    ) {
        let within_ms = self.deadline.since(now);
        if within_ms == 0 || self.votes.contains_key(&branch.number) {
            return;
        }
        let Some(call) = self.prepare_calls.get_mut(&branch.number) else { return };
        if call.start(now, branch, resource, timers) {
            let resource = resource.clone();
            let payload = payload.clone();
            let results = call.results.clone();
            effects.push(Effect::Prepare { branch, resource, payload, within_ms, results });
        }
    }

    /// Stops asking for votes, because the outcome is known.
    pub(super) fn stop_prepare_calls(&mut self, xid: Xid, timers: &mut Timers) {
        for (number, mut call) in std::mem::take(&mut self.prepare_calls) {
            call.cancel_retry(BranchId { xid, number }, timers);
        }
        self.votes.clear();
        timers.clear(xid, None, &mut self.timer);
    }

    /// Stops sending the outcome to the branch.
    pub(super) fn finish_outcome_call(&mut self, branch: BranchId, timers: &mut Timers) {
        if let Some(mut call) = self.outcome_calls.remove(&branch.number) {
            call.cancel_retry(branch, timers);
        }
    }

    /// The calls to this branch.
    pub(crate) fn calls_mut(&mut self, number: BranchNumber) -> impl Iterator<Item = &mut ParticipantCall> {
        self.prepare_calls.get_mut(&number).into_iter().chain(self.outcome_calls.get_mut(&number))
    }

    /// Cancels the scheduled attempts of failed calls to this branch. Returns the branch if there were any.
    pub(super) fn take_retry(&mut self, branch: BranchId, timers: &mut Timers) -> Option<BranchId> {
        let mut found = None;
        for call in self.calls_mut(branch.number).filter(|call| call.due.is_some() && call.last_error.is_some()) {
            timers.clear(branch.xid, Some(branch.number), &mut call.due);
            found = Some(branch);
        }
        found
    }

    /// Forgets a timer that has fired.
    pub(super) fn clear_fired_timer(&mut self, at: LogTime, number: Option<BranchNumber>) {
        let Some(number) = number else {
            self.timer = None;
            return;
        };
        for call in self.calls_mut(number) {
            if call.due == Some(at) {
                call.due = None;
            }
        }
    }

    /// Cancels all calls and timers.
    pub(super) fn cancel_all(&mut self, xid: Xid, timers: &mut Timers) {
        self.stop_prepare_calls(xid, timers);
        for (number, mut call) in std::mem::take(&mut self.outcome_calls) {
            call.cancel_retry(BranchId { xid, number }, timers);
        }
    }
}
