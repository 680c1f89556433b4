//! Proposals to the log: who waits for their answers, and what follows from them.

use super::{
    CallToken, Coordinator, Effect, KEEP_EARLY_VOTES_MS, ProposalId, Reply, ReplyWhen, backoff, callers::SessionRequest,
};
use crate::{Answer, BranchId, Command, Instruction, Ledger, LogTime, Xid};

/// Who waits for the answer to a proposal, and for what.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Pending {
    Commit { token: CallToken, xid: Xid },
    Saga { token: CallToken, xid: Xid, reply_when: ReplyWhen },
    Change { token: CallToken, xid: Xid },
    Instruction { token: CallToken, branch: BranchId },
    Session(SessionRequest),
    Record { token: CallToken },
    Votes { xid: Xid },
    Abort { xid: Xid },
}

impl Coordinator {
    pub(super) fn handle_answers(
        &mut self,
        now: LogTime,
        proposal: ProposalId,
        answers: Vec<Answer>,
        ledger: &Ledger,
        effects: &mut Vec<Effect>,
    ) {
        let Some(pending) = self.pending.remove(&proposal) else { return };
        let disconnected = pending.token().is_some_and(|token| self.disconnected.remove(&token));
        if let Pending::Commit { xid, .. } = pending
            && let Some(outcome) = ledger.outcome(xid)
        {
            self.abort_early_prepares(xid, outcome, ledger, effects);
        }
        let refusal = answers.into_iter().find_map(Result::err);
        match (pending, refusal) {
            (Pending::Commit { token, xid }, Some(refusal)) => {
                // The list was refused, so the answers to its early prepares are useless.
                if ledger.transaction(xid).is_none() {
                    self.forget_transaction(xid);
                }
                effects.push(Effect::Reply { token, reply: Reply::Refused(refusal) });
            }
            (
                Pending::Change { token, .. }
                | Pending::Saga { token, .. }
                | Pending::Session(SessionRequest { token, .. })
                | Pending::Record { token },
                Some(refusal),
            ) => {
                effects.push(Effect::Reply { token, reply: Reply::Refused(refusal) });
            }
            (Pending::Commit { .. } | Pending::Saga { .. } | Pending::Session(_), None) if disconnected => {}
            (Pending::Saga { token, xid, reply_when }, None) => {
                self.await_saga(token, xid, reply_when, ledger, effects)
            }
            (Pending::Commit { token, xid }, None) => self.await_outcome(token, xid, ledger, effects),
            (Pending::Session(request), None) => {
                self.session_requests.push(request);
                self.answer_session_requests(ledger, effects);
            }
            (Pending::Change { token, xid }, None) => {
                effects.push(Effect::Reply { token, reply: Reply::Done { xid } });
            }
            (Pending::Record { token }, None) => {
                effects.push(Effect::Reply { token, reply: Reply::Recorded });
            }
            // The command was refused, so nothing is recorded. The reply "wait" would be wrong: the branch would take
            // it as an acknowledgement.
            (Pending::Instruction { token, branch }, Some(refusal))
                if ledger.instruction(branch) == Instruction::Wait =>
            {
                effects.push(Effect::Reply { token, reply: Reply::Refused(refusal) });
            }
            (Pending::Instruction { token, branch }, _) => {
                Self::reply_instruction(token, branch, ledger, effects);
                // The branch's own vote may have been the last one missing.
                self.run_steps(now, branch.xid, ledger, effects);
                self.propose_votes(branch.xid, ledger, effects);
            }
            // If a vote is refused, the transaction was decided and has ended in the meantime.
            (Pending::Votes { xid }, _) => self.handle_votes_recorded(now, xid, ledger, effects),
            (Pending::Abort { xid }, _) => {
                if let Some(progress) = self.progress.get_mut(&xid) {
                    progress.abort_proposed = false;
                }
            }
        }
    }

    pub(super) fn handle_interrupted(
        &mut self,
        now: LogTime,
        proposal: ProposalId,
        ledger: &Ledger,
        effects: &mut Vec<Effect>,
    ) {
        let pending = self.pending.remove(&proposal);
        if let Some(token) = pending.as_ref().and_then(Pending::token) {
            self.disconnected.remove(&token);
        }
        match pending {
            Some(Pending::Votes { xid }) => {
                if let Some(progress) = self.progress.get_mut(&xid) {
                    progress.votes_proposed = false;
                    self.set_timer(xid, now.plus(backoff::FIRST_RETRY_MS));
                }
            }
            Some(Pending::Abort { xid }) if ledger.transaction(xid).is_some() => {
                self.progress.entry(xid).or_default().abort_proposed = false;
                self.set_timer(xid, now.plus(backoff::FIRST_RETRY_MS));
            }
            Some(Pending::Commit { token, xid }) => {
                // The client will retry, and should then find the branches' answers.
                if self.progress.contains_key(&xid) && ledger.transaction(xid).is_none() {
                    self.set_timer(xid, now.plus(KEEP_EARLY_VOTES_MS));
                }
                effects.push(Effect::Reply { token, reply: Reply::Interrupted });
            }
            Some(Pending::Instruction { token, branch }) => {
                self.expect_lost_signal(now, branch.xid, ledger, effects);
                effects.push(Effect::Reply { token, reply: Reply::Interrupted });
            }
            Some(
                Pending::Change { token, .. }
                | Pending::Saga { token, .. }
                | Pending::Session(SessionRequest { token, .. })
                | Pending::Record { token },
            ) => {
                effects.push(Effect::Reply { token, reply: Reply::Interrupted });
            }
            Some(Pending::Abort { .. }) | None => {}
        }
    }

    pub(crate) fn propose(&mut self, pending: Pending, commands: Vec<Command>, effects: &mut Vec<Effect>) {
        self.last_proposal += 1;
        let proposal = ProposalId(self.last_proposal);
        self.pending.insert(proposal, pending);
        effects.push(Effect::Propose { proposal, commands });
    }
}

impl Pending {
    pub(super) fn token(&self) -> Option<CallToken> {
        match self {
            Self::Commit { token, .. }
            | Self::Saga { token, .. }
            | Self::Change { token, .. }
            | Self::Instruction { token, .. }
            | Self::Session(SessionRequest { token, .. })
            | Self::Record { token } => Some(*token),
            Self::Votes { .. } | Self::Abort { .. } => None,
        }
    }
}
