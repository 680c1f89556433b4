//! Timers: retries of calls, expired transactions and vote deadlines. A timer never decides, it only leads to
//! proposals.

use std::collections::BTreeSet;

use super::{CallToken, Coordinator, Effect, Pending, Reply, progress::TxnProgress, scheduler::Scheduler};
use crate::{
    BranchId, BranchNumber, Command, Ledger, LogTime, OpenTransaction, Parking, Phase, Reason, ReasonCode,
    ResourceName, Xid, resource::ResourceKind,
};

/// How long the coordinator waits for a proposed decision before it proposes again, in milliseconds.
const PROPOSE_AGAIN_MS: u64 = 1_000;
/// The maximum number of branches, and of participants' errors, in the reason of an abort.
const MAX_NAMED: usize = 4;
/// The maximum length of an error in the reason of an abort, in characters.
const MAX_ERROR_CHARS: usize = 200;
const LOST_STEP: &str = "a service has lost a step in a failover or restore, and it was not repeated in time";

impl Coordinator {
    pub(super) fn handle_timers(&mut self, now: LogTime, ledger: &Ledger, effects: &mut Vec<Effect>) {
        self.wake_at = None;
        while let Some((at, xid, number)) = self.timers.pop_due(now) {
            if let Some(progress) = self.progress.get_mut(&xid) {
                progress.clear_fired_timer(at, number);
            }
            match number {
                Some(number) => self.retry_branch(now, BranchId { xid, number }, ledger, effects),
                None => self.check_deadline(now, xid, ledger, effects),
            }
        }
    }

    /// Repeats failed calls to this participant now, instead of at their scheduled time.
    pub(super) fn handle_reachable(
        &mut self,
        now: LogTime,
        resource: &ResourceName,
        ledger: &Ledger,
        effects: &mut Vec<Effect>,
    ) {
        self.record_sign_of_life(resource);
        let mut branches = Vec::new();
        for (xid, progress) in &mut self.progress {
            let Some(open) = ledger.transaction(*xid) else { continue };
            for (number, _) in open.branches.iter().filter(|(_, branch)| branch.resource == *resource) {
                branches.extend(progress.take_retry(BranchId { xid: *xid, number: *number }, &mut self.timers));
            }
        }
        self.retry_branches(now, branches, ledger, effects);
    }

    /// Repeats the failed calls of this transaction now, instead of at their scheduled time.
    pub(super) fn retry_now(
        &mut self,
        now: LogTime,
        token: CallToken,
        xid: Xid,
        ledger: &Ledger,
        effects: &mut Vec<Effect>,
    ) {
        let numbers: Vec<BranchNumber> =
            ledger.transaction(xid).into_iter().flat_map(|open| open.branches.keys().copied()).collect();
        let mut branches = Vec::new();
        if let Some(progress) = self.progress.get_mut(&xid) {
            for number in numbers {
                branches.extend(progress.take_retry(BranchId { xid, number }, &mut self.timers));
            }
        }
        self.retry_branches(now, branches, ledger, effects);
        effects.push(Effect::Reply { token, reply: Reply::Done { xid } });
    }

    fn retry_branches(&mut self, now: LogTime, branches: Vec<BranchId>, ledger: &Ledger, effects: &mut Vec<Effect>) {
        for branch in branches {
            self.retry_branch(now, branch, ledger, effects);
        }
    }

    /// Nothing is repeated before the list is closed: `handle_list_closed` does that.
    pub(crate) fn retry_branch(&mut self, now: LogTime, branch: BranchId, ledger: &Ledger, effects: &mut Vec<Effect>) {
        let Some(open) = ledger.transaction(branch.xid) else { return };
        let Some(record) = open.branches.get(&branch.number) else { return };
        let Some(progress) = self.progress.get_mut(&branch.xid) else { return };
        match &open.phase {
            Phase::Active { .. } => {}
            Phase::Delegated { .. } => self.ask_delegate(now, branch.xid, ledger, effects),
            Phase::Voting { .. }
                if ResourceKind::of(&record.resource, ledger.settings()).is_some_and(ResourceKind::only_waits) =>
            {
                self.resume_built_ins(now, branch.xid, ledger, effects);
            }
            Phase::Voting { .. } if ledger.has_lost_step(branch.xid) => {}
            Phase::Voting { .. } => {
                if record.vote.is_none() && Parking::of(ledger, branch).is_none() {
                    progress.resend_prepare(now, branch, &record.resource, &record.payload, &mut self.timers, effects);
                }
            }
            Phase::Decided { .. } => {
                if record.settlement.is_some() {
                    progress.finish_outcome_call(branch, &mut self.timers);
                } else if progress.outcome_calls.get(&branch.number).is_some_and(|call| !call.in_flight) {
                    self.send_outcome(now, branch, ledger, effects);
                }
            }
        }
    }

    fn check_deadline(&mut self, now: LogTime, xid: Xid, ledger: &Ledger, effects: &mut Vec<Effect>) {
        let Some(transaction) = ledger.transaction(xid) else {
            self.forget_transaction(xid);
            return;
        };
        self.resume_built_ins(now, xid, ledger, effects);
        let give_up = self.next_to_give_up(xid, transaction);
        let progress = self.progress.entry(xid).or_default();
        let due = match transaction.phase {
            Phase::Active { expires_at } => expires_at,
            Phase::Voting { .. } => {
                // After the deadline only a complete set of votes counts.
                progress.propose_partial = now < progress.deadline;
                give_up.map_or(progress.deadline, |(at, _)| at.min(progress.deadline))
            }
            Phase::Delegated { .. } => {
                self.ask_delegate(now, xid, ledger, effects);
                return self.propose_conclusion(xid, ledger, effects);
            }
            Phase::Decided { .. } => return,
        };
        // If all votes are there and could not be recorded so far, they are proposed before the abort.
        self.propose_votes(xid, ledger, effects);
        if now < due {
            self.set_timer(xid, due);
            return;
        }
        let progress = self.progress.entry(xid).or_default();
        if !progress.votes_proposed && !std::mem::replace(&mut progress.abort_proposed, true) {
            let reason = match give_up.filter(|(at, _)| *at <= now) {
                _ if ledger.has_lost_step(xid) => Reason::new(ReasonCode::Deadline, LOST_STEP),
                Some((_, number)) => give_up_reason(transaction, number, progress, &self.timers.scheduler),
                None if matches!(transaction.phase, Phase::Active { .. }) => work_timeout_reason(self.lock_wait(xid)),
                None => timeout_reason(transaction, progress, &self.timers.scheduler),
            };
            let command = Command::Abort { xid, reason };
            self.propose(Pending::Abort { xid }, vec![command], effects);
        }
        self.set_timer(xid, now.plus(PROPOSE_AGAIN_MS));
    }

    /// Sets the transaction's own timer, and replaces the one that was set before.
    pub(crate) fn set_timer(&mut self, xid: Xid, at: LogTime) {
        let progress = self.progress.entry(xid).or_default();
        self.timers.set(xid, None, &mut progress.timer, at);
    }
}

/// The reason of an abort before the commit was requested.
#[must_use]
pub fn work_timeout_reason(lock_wait: Option<&str>) -> Reason {
    let text = match lock_wait {
        Some(wait) => format!("the transaction's timeout has passed: {wait}"),
        None => "no client asked to commit the transaction within its timeout".to_owned(),
    };
    let advice = "to allow more time, begin it with a longer timeout, or raise timeouts.transaction";
    Reason::new(ReasonCode::Timeout, format!("{text}; {advice}"))
}

/// The reason of an abort at the deadline: which branches have not voted, and the errors of their participants.
fn timeout_reason(transaction: &OpenTransaction, progress: &TxnProgress, scheduler: &Scheduler) -> Reason {
    let is_saga = transaction.saga.is_some();
    // Steps that were not called yet are not to blame.
    let is_late =
        |number| !progress.votes.contains_key(&number) && (!is_saga || progress.prepare_calls.contains_key(&number));
    let missing: Vec<_> = transaction.missing_votes().filter(|(number, _)| is_late(*number)).collect();
    let names = missing.iter().take(MAX_NAMED).map(|(number, branch)| format!("{number} ({})", branch.resource));
    let what = if is_saga { "no reply from step" } else { "no vote from branch" };
    let mut text = format!("{what} {}", names.collect::<Vec<_>>().join(", "));
    if missing.len() > MAX_NAMED {
        text += &format!(" and {} more", missing.len() - MAX_NAMED);
    }
    text += if is_saga { " within the time limit" } else { " before the deadline" };
    let mut explained = BTreeSet::new();
    for (number, branch) in missing {
        let own = progress.prepare_calls.get(&number).and_then(|call| call.last_error.as_ref());
        if let Some(error) = own.or_else(|| scheduler.last_error(&branch.resource))
            && explained.len() < MAX_NAMED
            && explained.insert(&branch.resource)
        {
            let short: String = error.text.chars().take(MAX_ERROR_CHARS).collect();
            text += &format!("; last error of {}: {short}", branch.resource);
        }
    }
    Reason::new(ReasonCode::Deadline, text)
}

/// The reason of an abort because a step was not done within its own time.
fn give_up_reason(
    transaction: &OpenTransaction,
    number: BranchNumber,
    progress: &TxnProgress,
    scheduler: &Scheduler,
) -> Reason {
    let resource = transaction.branches.get(&number).map(|branch| &branch.resource);
    let retry = transaction.saga.as_ref().map(|saga| saga.order(number).retry).unwrap_or_default();
    let name = resource.map_or_else(String::new, |resource| format!(" ({resource})"));
    let mut text = format!("gave up step {number}{name} after {} ms", retry.give_up_after_ms);
    let own = progress.prepare_calls.get(&number).and_then(|call| call.last_error.as_ref());
    if let Some(error) = own.or_else(|| scheduler.last_error(resource?)) {
        text += &format!("; its last error: {}", error.text.chars().take(MAX_ERROR_CHARS).collect::<String>());
    }
    Reason::new(ReasonCode::Deadline, text)
}
