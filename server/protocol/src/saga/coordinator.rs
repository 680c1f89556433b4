//! Sagas: which step to call next, and which one to undo.
//!
//! ```text
//!   Submit ─▶ propose ─▶ ListClosed ─▶ call the steps that can run ─▶ done ─┬─▶ call the next ones
//!                                                                          └─▶ all: propose their votes in one entry
//!   Decided ABORTED ─▶ undo the last steps ─▶ acknowledged ─▶ undo those before them
//!   Decided COMMITTED ─▶ confirm; run the retriable steps in order
//! ```

use super::built_in::settlement_without_call;
use crate::{
    BranchId, BranchNumber, CallToken, Command, Coordinator, Effect, Ledger, LogTime, OpenTransaction, Outcome,
    Parking, Phase, Reason, Recorded, Refusal, Reply, ReplyWhen, RetryPolicy, SagaPlan, SettledItem, Settlement,
    StepKind, StepNote, StepResult, TenantName, Vote, Xid,
    coordinator::{outcomes::RESEND_OUTCOME_MS, progress::ParticipantCall, proposals::Pending},
    resource::ResourceKind,
};

impl Coordinator {
    pub(crate) fn submit(
        &mut self,
        now: LogTime,
        (token, reply_when): (CallToken, ReplyWhen),
        (xid, notes): (Xid, Vec<(BranchNumber, StepNote)>),
        (plan, tenant, keep_aborted): (SagaPlan, Option<TenantName>, bool),
        ledger: &Ledger,
        effects: &mut Vec<Effect>,
    ) {
        if let Err(refusal) = plan.check(ledger.version()) {
            effects.push(Effect::Reply { token, reply: Reply::Refused(refusal) });
            return;
        }
        if ledger.has_submitted(xid, &plan) {
            if plan.sender_commits && reply_when != ReplyWhen::Submitted && ledger.transaction(xid).is_some() {
                self.progress.entry(xid).or_default().saga.sender_is_done = true;
                self.ask_delegate(now, xid, ledger, effects);
            }
            return self.await_saga(token, xid, reply_when, ledger, effects);
        }
        // A retriable step can wait for its participant: it does not delay the outcome.
        let needed = plan.steps.iter().filter(|step| step.order.kind != StepKind::Retriable);
        if let Some(refusal) =
            needed.map(|step| &step.branch.resource).find_map(|name| self.timers.scheduler.overload_refusal(now, name))
        {
            effects.push(Effect::Reply { token, reply: Reply::Refused(refusal) });
            return;
        }
        let mut commands = vec![Command::Submit { xid, plan, tenant, keep_aborted }];
        commands.extend(notes.into_iter().map(|(number, note)| note.command(BranchId { xid, number })));
        self.propose(Pending::Saga { token, xid, reply_when }, commands, effects);
    }

    /// Calls the steps that can run now. The steps before them are done, but that need not be in the log yet: a new
    /// leader gets the same replies by calling them again. Only a built-in step waits for the log.
    pub(crate) fn run_steps(&mut self, now: LogTime, xid: Xid, ledger: &Ledger, effects: &mut Vec<Effect>) {
        let Some(open) = ledger.transaction(xid) else { return };
        let (Some(saga), Phase::Voting { .. }) = (&open.saga, &open.phase) else { return };
        if ledger.has_lost_step(xid) {
            return;
        }
        let progress = self.progress.entry(xid).or_default();
        if progress.abort_proposed || progress.votes.values().any(|answer| answer.vote == Vote::Refused) {
            return;
        }
        let is_recorded = |number| open.branches.get(&number).is_some_and(|branch| branch.vote.is_some());
        let mut has_timer_voted = false;
        for number in
            saga.runnable(StepKind::Step, |number| is_recorded(number) || progress.votes.contains_key(&number))
        {
            let Some(branch) = open.branches.get(&number) else { continue };
            let id = BranchId { xid, number };
            let kind = ResourceKind::of(&branch.resource, ledger.settings());
            let since = match kind {
                Some(kind) if kind.is_built_in() => saga.recorded_since(number, open.began_at),
                Some(_) | None => saga.recorded_since(number, open.began_at).or(Some(now)),
            };
            let Some(since) = since else {
                progress.propose_partial = true;
                continue;
            };
            let since = *progress.saga.ready_since.get_or_insert_with(number, || since);
            match kind {
                Some(ResourceKind::Signal) => {
                    progress.await_signal(now, id, &mut self.timers);
                    continue;
                }
                Some(ResourceKind::Timer) => {
                    has_timer_voted |= progress.await_timer((now, since), id, &branch.payload, &mut self.timers);
                    continue;
                }
                Some(
                    ResourceKind::Endpoint
                    | ResourceKind::Stream
                    | ResourceKind::Xa { .. }
                    | ResourceKind::Database { .. }
                    | ResourceKind::Web,
                )
                | None => {}
            }
            progress.prepare_calls.get_or_insert_with(number, || {
                let results = saga.before(number).into_iter().filter_map(|number| {
                    let unrecorded = || progress.votes.get(&number).map(|answer| &answer.output);
                    let value = saga.output(number).or_else(unrecorded)?.result.clone();
                    let resource = open.branches.get(&number)?.resource.clone();
                    (!value.is_empty()).then_some(StepResult { number, resource, value })
                });
                let retry = saga.order(number).retry;
                ParticipantCall { results: Some(results.collect()), retry, ..ParticipantCall::default() }
            });
            if Parking::of(ledger, id).is_none() {
                progress.prepare(now, id, &branch.resource, &branch.payload, &mut self.timers, effects);
            }
        }
        if has_timer_voted {
            return self.run_steps(now, xid, ledger, effects);
        }
        let timer = progress.timer;
        if let Some((at, _)) = self.next_to_give_up(xid, open).filter(|(at, _)| timer.is_none_or(|timer| *at < timer)) {
            self.set_timer(xid, at);
        }
    }

    /// Calls a step again that its service has lost.
    pub(crate) fn repeat_step(&mut self, now: LogTime, step: BranchId, ledger: &Ledger, effects: &mut Vec<Effect>) {
        let progress = self.progress.entry(step.xid).or_default();
        progress.votes.remove(&step.number);
        if let Some(mut call) = progress.prepare_calls.remove(&step.number) {
            call.cancel_retry(step, &mut self.timers);
        }
        // An abort must not take the step for one that was never called, and its own time limit begins anew.
        progress.saga.knows_all_calls = false;
        progress.saga.ready_since.insert(step.number, now);
        self.run_steps(now, step.xid, ledger, effects);
    }

    /// The results of a saga's steps that this leader has, and the log has not.
    pub fn unrecorded_results(&self, xid: Xid) -> impl Iterator<Item = (BranchNumber, &[u8])> {
        let votes = self.progress.get(&xid).into_iter().flat_map(|progress| progress.votes.iter());
        votes.map(|(number, vote)| (*number, &*vote.output.result)).filter(|(_, result)| !result.is_empty())
    }

    /// The running step whose own time ends first, and when.
    pub(crate) fn next_to_give_up(&self, xid: Xid, open: &OpenTransaction) -> Option<(LogTime, BranchNumber)> {
        let saga = open.saga.as_ref()?;
        let progress = self.progress.get(&xid)?;
        let is_running = |number: &BranchNumber| {
            !progress.votes.contains_key(number)
                && open.branches.get(number).is_some_and(|branch| branch.vote.is_none())
        };
        let running = progress.saga.ready_since.iter().filter(|(number, _)| is_running(number));
        let ends = running.filter_map(|(number, since)| match saga.order(*number).retry.give_up_after_ms {
            0 => None,
            after => Some((since.plus(after), *number)),
        });
        ends.min()
    }

    /// The client cancels a saga while its pivot decides: asks the pivot not to commit, and replies with the outcome.
    /// Returns false if the pivot is not deciding.
    pub(crate) fn cancel_pivot(
        &mut self,
        now: LogTime,
        (token, reason): (CallToken, &Reason),
        xid: Xid,
        ledger: &Ledger,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let Some(open) = ledger.transaction(xid).filter(|open| open.saga.is_some()) else { return false };
        let Phase::Delegated { delegate, .. } = open.phase else { return false };
        let needs_operator = self.needs_operator(BranchId { xid, number: delegate }, ledger);
        if let Some(pivot) = open.branches.get(&delegate).filter(|_| needs_operator) {
            let problem =
                "is the pivot, and parked: retry it, or decide with `verdict tx resolve --outcome`".to_owned();
            let refusal = Refusal::InvalidStep { number: delegate, resource: pivot.resource.clone(), problem };
            effects.push(Effect::Reply { token, reply: Reply::Refused(refusal) });
            return true;
        }
        let progress = self.progress.entry(xid).or_default();
        progress.saga.cancelled = Some(reason.clone());
        progress.callers.push(token);
        if let Some(call) = progress.prepare_calls.get_mut(&delegate) {
            call.cancel_retry(BranchId { xid, number: delegate }, &mut self.timers);
        }
        self.ask_delegate(now, xid, ledger, effects);
        true
    }

    /// After an abort: records the steps that were never called as settled, so that nothing waits for their
    /// participants. Only the leader that logged the list knows them.
    pub(crate) fn skip_uncalled_steps(
        &mut self,
        now: LogTime,
        xid: Xid,
        outcome: Recorded<Outcome>,
        ledger: &Ledger,
        effects: &mut Vec<Effect>,
    ) {
        let Some(open) = ledger.transaction(xid).filter(|open| open.saga.is_some()) else { return };
        let Some(progress) = self.progress.get_mut(&xid) else { return };
        if outcome.value() == Outcome::Committed || !progress.saga.knows_all_calls {
            return;
        }
        for (number, branch) in open.unsettled() {
            // Never skip a web step: the next leader could still call it, after the steps before it were undone.
            let is_built_in = ledger.is_built_in(&branch.resource);
            if branch.vote.is_none() && !progress.prepare_calls.contains_key(&number) && !is_built_in {
                let branch = BranchId { xid, number };
                effects.push(Effect::ProposeLater { item: SettledItem { branch, settlement: Settlement::Done } });
                progress.saga.acknowledged.insert(number);
                let call = progress.outcome_calls.get_or_default(number);
                call.wait_until(branch, now.plus(RESEND_OUTCOME_MS), &mut self.timers);
            }
        }
    }

    /// Sends the outcome to the steps whose turn has come, unless that is under way.
    pub(crate) fn settle_steps(&mut self, now: LogTime, xid: Xid, ledger: &Ledger, effects: &mut Vec<Effect>) {
        if ledger.transaction(xid).is_none() {
            return;
        }
        let progress = self.progress.entry(xid).or_default();
        let mut due = ledger.due_steps(xid, &progress.saga.acknowledged);
        due.retain(|number| !progress.outcome_calls.contains_key(number));
        for number in due {
            self.send_outcome(now, BranchId { xid, number }, ledger, effects);
        }
    }

    /// Undoes, confirms or runs a step of a decided saga, if its turn has come.
    pub(crate) fn settle_step(
        &mut self,
        now: LogTime,
        branch: BranchId,
        outcome: Recorded<Outcome>,
        ledger: &Ledger,
        effects: &mut Vec<Effect>,
    ) {
        let Some(open) = ledger.transaction(branch.xid) else { return };
        let (Some(saga), Some(record)) = (&open.saga, open.branches.get(&branch.number)) else { return };
        let progress = self.progress.entry(branch.xid).or_default();
        // An acknowledged step gets the outcome again if the acknowledgement was lost on its way to the log.
        let mut acknowledged = progress.saga.acknowledged.clone();
        acknowledged.remove(&branch.number);
        if !ledger.due_steps(branch.xid, &acknowledged).contains(&branch.number) {
            return;
        }
        // The pauses that the client has chosen are those between attempts to do the step, not to undo it.
        let is_retriable = saga.kind(branch.number) == StepKind::Retriable;
        let retry = if is_retriable { saga.order(branch.number).retry } else { RetryPolicy::default() };
        let new_call = || ParticipantCall { retry, ..ParticipantCall::default() };
        let call = progress.outcome_calls.get_or_insert_with(branch.number, new_call);
        let settlement = settlement_without_call(branch, outcome.value(), open, ledger);
        if let Some(settlement) = settlement.filter(|_| !call.in_flight) {
            call.by_hand = saga.is_by_hand(branch.number);
            return self.handle_acknowledgement(now, branch, settlement, ledger, effects);
        }
        if Parking::of(ledger, branch).is_some() {
            // A thawed saga's steps are not listed yet.
            self.parked.insert(branch);
            return;
        }
        if !call.start(now, branch, &record.resource, &mut self.timers) {
            return;
        }
        call.by_hand = saga.is_by_hand(branch.number);
        let (resource, payload) = (record.resource.clone(), record.payload.clone());
        effects.push(if call.by_hand {
            Effect::SettleByHand { branch, resource, payload }
        } else if outcome.value() == Outcome::Committed && is_retriable {
            Effect::RunRetriable { branch, resource, payload, results: open.results().collect() }
        } else {
            Effect::SendOutcome { branch, resource, payload, outcome }
        });
    }
}
