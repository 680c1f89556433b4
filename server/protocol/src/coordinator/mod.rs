//! The coordinator: what the leader does about the transactions in the ledger. It takes events and returns effects.
//!
//! It keeps only state that may be lost: waiting calls, calls to participants, and votes that are not proposed yet. All
//! else is read from the ledger, so a new leader, a restart and a retry run the same code.
//!
//! ```text
//!   Commit ─▶ propose Prepare ─────────────▶ Closed ─┐
//!        └──▶ ask every branch ─▶ votes ─────────────┴─▶ propose votes in one entry ─▶ Decided ─┬─▶ reply
//!                                                                                               └─▶ send ─▶ Settled
//! ```

pub(crate) mod backoff;
mod callers;
mod delegation;
mod message;
pub(crate) mod outcomes;
pub(crate) mod progress;
pub(crate) mod proposals;
pub(crate) mod retries;
pub(crate) mod scheduler;
mod stats;
pub(crate) mod timers;
pub(crate) mod voting;

use std::collections::{BTreeMap, BTreeSet};

pub use message::{Anomaly, CallFailure, CallToken, Effect, Event, ProposalId, Reply, ReplyWhen, Request};
pub use stats::{Blocker, CoordinatorStats};

use callers::SessionRequest;
use progress::{BranchVote, TxnProgress};
use proposals::Pending;
use timers::Timers;
use voting::CommitList;

use crate::{
    BranchId, Change, Claim, ClusterVersion, Command, Instruction, Ledger, LogTime, Outcome, Phase, Refusal, Remark,
    State, Xid,
};

/// How long the answers to early prepares are kept if their list did not get into the log, in milliseconds. Clients of
/// the SDK retry within this time. After it the branches are asked again.
pub const KEEP_EARLY_VOTES_MS: u64 = 1_000;
/// A call's timer runs by another clock than the log's, so it may end this much before the deadline.
const AT_DEADLINE_MS: u64 = 10;

/// The state of the leader's coordinator. It is deterministic: equal coordinators with equal ledgers return the same
/// effects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Coordinator {
    leads: bool,
    /// Boxed, because a map moves its values and leaves half of its room unused.
    pub(crate) progress: BTreeMap<Xid, Box<TxnProgress>>,
    pub(crate) timers: Timers,
    /// The time of the last [`Effect::WakeAt`].
    wake_at: Option<LogTime>,
    pending: BTreeMap<ProposalId, Pending>,
    /// Instances that wait until all transactions of their predecessors are decided.
    session_requests: Vec<SessionRequest>,
    /// Callers that disconnected before their proposal was answered.
    disconnected: BTreeSet<CallToken>,
    last_proposal: u64,
    /// When each frozen branch inquired last.
    pub(crate) frozen_inquiries: BTreeMap<BranchId, LogTime>,
    /// Includes all parked steps.
    pub(crate) parked: BTreeSet<BranchId>,
    /// See [`Self::record_lock_waits`].
    lock_waits: BTreeMap<Xid, String>,
}

impl Coordinator {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Replaces what is known of the transactions that wait for a lock in a database. The reason of a timeout has that text.
    pub fn record_lock_waits(&mut self, waits: BTreeMap<Xid, String>) {
        self.lock_waits = waits;
    }

    #[must_use]
    pub fn lock_wait(&self, xid: Xid) -> Option<&str> {
        self.lock_waits.get(&xid).map(String::as_str)
    }

    /// Handles an event and returns what to do about it. `now` is the leader's log time.
    ///
    /// `ledger` must contain everything that `event` reports as applied.
    pub fn handle(&mut self, now: LogTime, event: Event, ledger: &Ledger) -> Vec<Effect> {
        let mut effects = Vec::new();
        match event {
            Event::BecameLeader => self.become_leader(now, ledger, &mut effects),
            Event::LostLeadership => self.step_down(&mut effects),
            Event::Request { token, .. } if !self.leads => {
                effects.push(Effect::Reply { token, reply: Reply::NotLeader });
            }
            _ if !self.leads => {}
            Event::Request { token, request } => self.handle_request(now, token, request, ledger, &mut effects),
            Event::CallerDisconnected { token, xid } => self.forget_caller(token, xid),
            Event::Applied { changes } => {
                for change in changes {
                    self.handle_change(now, &change, ledger, &mut effects);
                }
            }
            Event::ProposalApplied { proposal, answers } => {
                self.handle_answers(now, proposal, answers, ledger, &mut effects)
            }
            Event::ProposalInterrupted { proposal } => self.handle_interrupted(now, proposal, ledger, &mut effects),
            Event::Voted { branch, vote, reason, output } => {
                self.record_answer(branch, ledger);
                self.handle_vote(now, branch, BranchVote { vote, reason, output }, ledger, &mut effects);
            }
            Event::PrepareFailed { branch, error } | Event::StillRunning { branch, follows_decision: false, error } => {
                self.record_failure(branch, &error, ledger);
                if let Some(progress) = self.progress.get_mut(&branch.xid)
                    && let Some(call) = progress.prepare_calls.get_mut(&branch.number)
                {
                    // The deadline cuts the last attempt short, so the error before it says more.
                    let is_cut_short = progress.deadline <= now.plus(AT_DEADLINE_MS)
                        && ledger.transaction(branch.xid).is_some_and(|it| matches!(it.phase, Phase::Voting { .. }));
                    let error = call.last_error.take().filter(|_| is_cut_short).unwrap_or(error);
                    call.retry_later(now, branch, error, &mut self.timers);
                }
            }
            Event::Acknowledged { branch, settlement } => {
                self.record_answer(branch, ledger);
                self.handle_acknowledgement(now, branch, settlement, ledger, &mut effects);
            }
            Event::OutcomeNotDelivered { branch, error }
            | Event::StillRunning { branch, follows_decision: true, error } => {
                self.record_failure(branch, &error, ledger);
                if let Some(progress) = self.progress.get_mut(&branch.xid)
                    && let Some(call) = progress.outcome_calls.get_mut(&branch.number)
                {
                    call.retry_later(now, branch, error, &mut self.timers);
                }
            }
            Event::Concluded { branch, conclusion } => {
                self.record_answer(branch, ledger);
                self.handle_conclusion(branch, conclusion, ledger, &mut effects);
            }
            Event::ParticipantConnected { resource } => self.handle_reachable(now, &resource, ledger, &mut effects),
            Event::TimerFired => self.handle_timers(now, ledger, &mut effects),
        }
        self.start_waiting_calls(now, ledger, &mut effects);
        let next = self.timers.first(now);
        if next != self.wake_at {
            self.wake_at = next;
            effects.extend(next.map(Effect::WakeAt));
        }
        effects
    }

    /// Whether this node leads, and has applied all earlier decisions.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.leads
    }

    fn become_leader(&mut self, now: LogTime, ledger: &Ledger, effects: &mut Vec<Effect>) {
        self.leads = true;
        for (xid, _) in ledger.open() {
            if ledger.is_held(xid) {
                continue;
            }
            self.take_over(now, xid, ledger, effects);
        }
    }

    /// Goes on with a transaction that another leader has worked on.
    fn take_over(&mut self, now: LogTime, xid: Xid, ledger: &Ledger, effects: &mut Vec<Effect>) {
        if let Some(transaction) = ledger.transaction(xid) {
            for &number in transaction.saga.iter().flat_map(|_| transaction.branches.keys()) {
                self.follow_parking(now, BranchId { xid, number }, ledger, effects);
            }
            match &transaction.phase {
                Phase::Active { expires_at } => self.set_timer(xid, *expires_at),
                Phase::Voting { deadline, .. } => {
                    let least_ms = ledger.settings().timeouts.least_vote_ms;
                    // If the log went on that long after the deadline, earlier leaders have given the time already.
                    let was_given = ledger.at() > deadline.plus(least_ms);
                    // The time limit of a saga holds whichever node leads.
                    let least_ms = if transaction.saga.is_some() || was_given { 0 } else { least_ms };
                    let deadline = (*deadline).max(now.plus(least_ms));
                    self.handle_list_closed(now, xid, deadline, ledger, effects);
                    // The previous leader did not finish the vote, and this one may not either: its votes go to the log
                    // early.
                    self.set_timer(xid, deadline.min(now.plus(voting::COLLECT_VOTES_AFTER_FAILOVER_MS)));
                }
                Phase::Delegated { .. } => self.ask_delegate(now, xid, ledger, effects),
                Phase::Decided { .. } => self.send_outcomes(now, xid, ledger, effects),
            }
        }
    }

    fn step_down(&mut self, effects: &mut Vec<Effect>) {
        self.leads = false;
        self.timers.clear_all();
        self.disconnected.clear();
        self.parked.clear();
        let for_outcomes = std::mem::take(&mut self.progress)
            .into_values()
            .flat_map(|progress| progress.callers.into_iter().chain(progress.end_callers));
        let for_proposals = std::mem::take(&mut self.pending).into_values().filter_map(|pending| pending.token());
        let for_sessions = std::mem::take(&mut self.session_requests).into_iter().map(|request| request.token);
        let callers = for_outcomes.chain(for_proposals).chain(for_sessions);
        effects.extend(callers.map(|token| Effect::Reply { token, reply: Reply::Interrupted }));
    }

    fn handle_request(
        &mut self,
        now: LogTime,
        token: CallToken,
        request: Request,
        ledger: &Ledger,
        effects: &mut Vec<Effect>,
    ) {
        if let Some(reply) = self.answer_frozen(now, &request, ledger) {
            return effects.push(Effect::Reply { token, reply });
        }
        match request {
            Request::Begin { xid, timeout_ms, key, claim, session, tenant } => {
                let mut commands = vec![Command::Begin { xid, timeout_ms, key, session, tenant }];
                if claim != Claim::default() && ledger.version() >= ClusterVersion::V9 {
                    commands.push(Command::Remark { xid, remark: Remark::Claim(claim) });
                }
                self.propose(Pending::Change { token, xid }, commands, effects);
            }
            Request::Enlist { xid, branches, timeout_ms, tenant } => {
                let command = Command::Enlist { xid, branches, timeout_ms, tenant };
                self.propose(Pending::Change { token, xid }, vec![command], effects);
            }
            Request::Commit { xid, branches, origins, vote_timeout_ms, delegate, session, tenant } => {
                if ledger.has_closed(xid, &branches, delegate) {
                    // A repeated call waits for the same outcome, and appends nothing.
                    self.await_outcome(token, xid, ledger, effects);
                    return;
                }
                let mut commands = Vec::new();
                let refusal = ledger.refuse_origins(xid, &origins);
                if refusal.is_none() && ledger.would_close(xid, &branches, delegate, session.as_ref(), tenant.as_ref())
                {
                    if let Some(refusal) = self.overload_refusal(now, xid, &branches, ledger) {
                        effects.push(Effect::Reply { token, reply: Reply::Refused(refusal) });
                        return;
                    }
                    let deadline = now.plus(vote_timeout_ms);
                    let list = CommitList { branches: &branches, delegate, deadline };
                    self.prepare_early(now, xid, &list, ledger, effects);
                }
                if let Some(reason) = refusal {
                    commands.push(Command::Abort { xid, reason });
                } else if !origins.is_empty() && ledger.version() >= ClusterVersion::V9 {
                    // The record of a new server may be on its way into the log, ahead of this commit.
                    commands.push(Command::CheckOrigins { xid, origins });
                }
                commands.push(Command::Prepare { xid, branches, vote_timeout_ms, delegate, session, tenant });
                self.propose(Pending::Commit { token, xid }, commands, effects);
            }
            Request::Submit { xid, plan, tenant, keep_aborted, notes, reply_when } => {
                self.submit(now, (token, reply_when), (xid, notes), (plan, tenant, keep_aborted), ledger, effects);
            }
            Request::Await { xid, reply_when } => self.await_saga(token, xid, reply_when, ledger, effects),
            Request::Rollback { xid, reason } => {
                let is_handled = self.cancel_pivot(now, (token, &reason), xid, ledger, effects);
                if !is_handled {
                    self.propose(Pending::Change { token, xid }, vec![Command::Abort { xid, reason }], effects);
                }
            }
            Request::Vote { branch, vote, reason, output } => {
                let command = Command::Vote { branch, vote, reason, output };
                self.propose(Pending::Instruction { token, branch }, vec![command], effects);
            }
            Request::OpenSession { name, instance }
                if ledger.session(&name, instance).is_some_and(|(_, waits)| waits) =>
            {
                self.session_requests.push(SessionRequest { token, name, instance });
            }
            Request::OpenSession { name, instance } => {
                let command = Command::OpenSession { name: name.clone(), instance };
                self.propose(Pending::Session(SessionRequest { token, name, instance }), vec![command], effects);
            }
            Request::Resolve { xid, resolution, note, force } => {
                let command = Command::Resolve { xid, resolution, note, force, seen: None };
                self.propose(Pending::Change { token, xid }, vec![command], effects);
            }
            Request::Retry { xid } => self.retry_now(now, token, xid, ledger, effects),
            Request::Forget { xid, note, force } => {
                self.propose(Pending::Change { token, xid }, vec![Command::Forget { xid, note, force }], effects);
            }
            Request::ChangeSettings { based_on, settings, note, summary } => {
                let command = Command::ChangeSettings { based_on, settings: *settings, note, summary };
                self.propose(Pending::Record { token }, vec![command], effects);
            }
            Request::Audit { note, action, fact } => {
                self.propose(Pending::Record { token }, vec![Command::Audit { note, action, fact }], effects);
            }
            Request::Doubt { branch, error } => {
                let command = Command::Remark { xid: branch.xid, remark: Remark::doubt(branch.number, error, now) };
                self.propose(Pending::Record { token }, vec![command], effects);
            }
            Request::Note { xid, notes } => {
                let commands = notes.into_iter().map(|(number, note)| note.command(BranchId { xid, number }));
                self.propose(Pending::Record { token }, commands.collect(), effects);
            }
            Request::ReportSettled { xid, branches } => {
                let reply = match ledger.status(xid).state {
                    State::Decided | State::Ended => Reply::Done { xid },
                    State::Active | State::Voting | State::Delegated => Reply::Refused(Refusal::Undecided),
                    State::Unknown => Reply::Refused(Refusal::UnknownTransaction),
                    State::Expired => Reply::Refused(Refusal::Expired),
                };
                for (number, settlement) in branches {
                    self.handle_acknowledgement(now, BranchId { xid, number }, settlement, ledger, effects);
                }
                effects.push(Effect::Reply { token, reply });
            }
            Request::Inquire { branch, held_ms } => {
                let instruction = ledger.instruction(branch);
                let unknown = ledger.status(branch.xid).state == State::Unknown;
                if instruction == Instruction::Wait && unknown && held_ms >= ledger.settings().timeouts.grace_ms
                    || ledger.has_unrecorded_expiry(branch.xid)
                {
                    let command = Command::PresumeAbort { xid: branch.xid };
                    self.propose(Pending::Instruction { token, branch }, vec![command], effects);
                } else {
                    Self::reply_instruction(token, branch, ledger, effects);
                }
            }
        }
    }

    fn handle_change(&mut self, now: LogTime, change: &Change, ledger: &Ledger, effects: &mut Vec<Effect>) {
        match change {
            Change::Begun { xid, expires_at } => self.set_timer(*xid, *expires_at),
            Change::ListClosed { xid, deadline } => {
                self.progress.entry(*xid).or_default().saga.knows_all_calls = true;
                self.handle_list_closed(now, *xid, *deadline, ledger, effects);
            }
            Change::Delegated { xid } => self.handle_delegated(now, *xid, ledger, effects),
            Change::Decided { xid, outcome } => {
                self.handle_decided(now, *xid, *outcome, ledger, effects);
                self.answer_session_requests(ledger, effects);
            }
            Change::ResendOutcome { branch: BranchId { xid, .. } }
                if !self.progress.contains_key(xid) && ledger.is_continued(*xid) =>
            {
                self.take_over(now, *xid, ledger, effects);
            }
            Change::ResendOutcome { branch } if ledger.is_saga(branch.xid) => {
                self.follow_parking(now, *branch, ledger, effects);
                self.settle_steps(now, branch.xid, ledger, effects);
            }
            Change::ResendOutcome { branch } => self.send_outcome(now, *branch, ledger, effects),
            Change::PromiseBroken { branch } => effects.push(Effect::Report(Anomaly::PromiseBroken(*branch))),
            Change::StepLost { step } => self.repeat_step(now, *step, ledger, effects),
            Change::Settled { branch } => {
                if let Some(progress) = self.progress.get_mut(&branch.xid) {
                    progress.finish_outcome_call(*branch, &mut self.timers);
                }
                self.answer_end_callers(branch.xid, ledger, effects);
                if ledger.is_saga(branch.xid) {
                    self.settle_steps(now, branch.xid, ledger, effects);
                }
            }
            Change::Ended { xid } => {
                self.answer_end_callers(*xid, ledger, effects);
                self.forget_transaction(*xid);
            }
        }
    }

    fn forget_transaction(&mut self, xid: Xid) {
        self.forget_parked(xid);
        if let Some(mut progress) = self.progress.remove(&xid) {
            progress.cancel_all(xid, &mut self.timers);
        }
    }

    fn reply_instruction(token: CallToken, branch: BranchId, ledger: &Ledger, effects: &mut Vec<Effect>) {
        let instruction = ledger.instruction(branch);
        if Self::is_unlisted(branch, instruction, ledger) {
            effects.push(Effect::Report(Anomaly::Unlisted { xid: branch.xid, number: branch.number }));
        }
        effects.push(Effect::Reply { token, reply: Reply::Instruction { branch, order: instruction } });
    }

    /// Whether the branch that inquired is not part of its transaction. For an ended transaction, a branch that voted
    /// READ_ONLY looks the same, but such a branch has no reason to inquire.
    fn is_unlisted(branch: BranchId, instruction: Instruction, ledger: &Ledger) -> bool {
        let open = ledger.transaction(branch.xid);
        match instruction {
            Instruction::Wait | Instruction::Commit(_) => false,
            Instruction::RollbackUnlisted => open.is_some(),
            Instruction::Rollback(outcome) => {
                outcome.value() == Outcome::Committed
                    && open.is_none_or(|open| !open.branches.contains_key(&branch.number))
            }
        }
    }
}
