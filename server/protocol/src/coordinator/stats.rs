//! Gauges of the coordinator, and why a branch makes no progress.

use super::{Coordinator, progress::TxnProgress};
use crate::{BranchId, CallFailure, LogTime};

/// How much state a coordinator keeps. All are zero once every transaction has ended and every proposal is answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CoordinatorStats {
    /// Transactions in progress.
    pub transactions: usize,
    /// Scheduled retries, expiries and deadlines.
    pub timers: usize,
    /// Unanswered proposals.
    pub proposals: usize,
    /// Instances that wait for their predecessors' transactions.
    pub waiting_sessions: usize,
    /// Calls that wait for the outcome of a transaction.
    pub callers: usize,
    /// Callers that disconnected before their proposal was answered.
    pub disconnected: usize,
}

/// Why a branch has not voted or is not settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Blocker<'a> {
    /// The participant's last error.
    pub error: &'a CallFailure,
    /// The number of this leader's failed attempts.
    pub failed: u32,
    /// When the next attempt follows; none if one is under way.
    pub next_attempt_at: Option<LogTime>,
}

impl Coordinator {
    #[must_use]
    pub fn stats(&self) -> CoordinatorStats {
        CoordinatorStats {
            transactions: self.progress.len(),
            timers: self.timers.len(),
            proposals: self.pending.len(),
            waiting_sessions: self.session_requests.len(),
            callers: self.progress.values().map(|progress| progress.callers.len() + progress.end_callers.len()).sum(),
            disconnected: self.disconnected.len(),
        }
    }

    /// Whether a call to the branch is under way, or will be repeated.
    #[must_use]
    pub fn is_called(&self, branch: BranchId) -> bool {
        let settles = |progress: &TxnProgress| progress.outcome_calls.contains_key(&branch.number);
        self.awaits_vote(branch) || self.progress.get(&branch.xid).map(Box::as_ref).is_some_and(settles)
    }

    /// Whether the branch was asked to vote or to decide, and its reply is still needed.
    #[must_use]
    pub fn awaits_vote(&self, branch: BranchId) -> bool {
        self.progress.get(&branch.xid).is_some_and(|progress| {
            progress.prepare_calls.contains_key(&branch.number) && !progress.votes.contains_key(&branch.number)
        })
    }

    /// Why a branch has not voted or is not settled yet; none if no attempt has failed.
    #[must_use]
    pub fn blocker(&self, branch: BranchId) -> Option<Blocker<'_>> {
        let progress = self.progress.get(&branch.xid)?;
        let call = progress.outcome_calls.get(&branch.number).or_else(|| progress.prepare_calls.get(&branch.number))?;
        let scheduler = &self.timers.scheduler;
        let place = call.waits_for.as_ref();
        let participant_error = place.and_then(|place| scheduler.last_error(&place.resource));
        let probe_at = place.and_then(|place| scheduler.earliest_start(place));
        let error = call.last_error.as_ref().or(participant_error)?;
        Some(Blocker {
            error,
            failed: call.attempt,
            next_attempt_at: call.due.or(probe_at).filter(|_| !call.in_flight),
        })
    }
}
