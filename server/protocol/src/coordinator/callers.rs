//! Calls that wait for an outcome or for a session, and calls whose client has disconnected.

use super::{CallToken, Coordinator, Effect, Reply, ReplyWhen};
use crate::{Instance, Ledger, Refusal, SessionName, Xid};

/// An instance that opened a session, and waits until all transactions of its predecessors are decided.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct SessionRequest {
    pub(super) token: CallToken,
    pub(super) name: SessionName,
    pub(super) instance: Instance,
}

impl Coordinator {
    /// The number of disconnected callers whose proposal is not answered yet.
    #[must_use]
    pub fn disconnected_callers(&self) -> usize {
        self.disconnected.len()
    }

    /// Replies with the outcome as soon as the transaction is decided.
    pub(super) fn await_outcome(&mut self, token: CallToken, xid: Xid, ledger: &Ledger, effects: &mut Vec<Effect>) {
        match ledger.outcome(xid) {
            Some(outcome) => effects.push(Effect::Reply { token, reply: Reply::Decided { xid, outcome } }),
            None if ledger.transaction(xid).is_some() => self.progress.entry(xid).or_default().callers.push(token),
            None => effects.push(Effect::Reply { token, reply: Reply::Refused(Refusal::Expired) }),
        }
    }

    /// Replies as the client of a saga has asked for.
    pub(crate) fn await_saga(
        &mut self,
        token: CallToken,
        xid: Xid,
        reply_when: ReplyWhen,
        ledger: &Ledger,
        effects: &mut Vec<Effect>,
    ) {
        let is_open = ledger.transaction(xid).is_some();
        match reply_when {
            ReplyWhen::Submitted if is_open => effects.push(Effect::Reply { token, reply: Reply::Done { xid } }),
            ReplyWhen::Ended if is_open => {
                self.progress.entry(xid).or_default().end_callers.push(token);
                self.answer_end_callers(xid, ledger, effects);
            }
            ReplyWhen::Decided | ReplyWhen::Submitted | ReplyWhen::Ended => {
                self.await_outcome(token, xid, ledger, effects)
            }
        }
    }

    /// Replies to the calls that wait for the end of a transaction, if every branch is settled.
    pub(super) fn answer_end_callers(&mut self, xid: Xid, ledger: &Ledger, effects: &mut Vec<Effect>) {
        let Some(progress) = self.progress.get_mut(&xid).filter(|progress| !progress.end_callers.is_empty()) else {
            return;
        };
        let is_settled = ledger.transaction(xid).is_none_or(|open| open.unsettled().next().is_none());
        if let Some(outcome) = ledger.outcome(xid).filter(|_| is_settled) {
            let callers = std::mem::take(&mut progress.end_callers).into_iter();
            effects.extend(callers.map(|token| Effect::Reply { token, reply: Reply::Decided { xid, outcome } }));
        }
    }

    /// Forgets a call that needs no reply any more. It was waiting for an outcome, for a session, or for its proposal.
    pub(super) fn forget_caller(&mut self, token: CallToken, xid: Option<Xid>) {
        if let Some(progress) = xid.and_then(|xid| self.progress.get_mut(&xid))
            && let Some(callers) =
                [&mut progress.callers, &mut progress.end_callers].into_iter().find(|callers| callers.contains(&token))
        {
            callers.retain(|caller| *caller != token);
        } else if let Some(place) = self.session_requests.iter().position(|request| request.token == token) {
            self.session_requests.remove(place);
        } else {
            self.disconnected.insert(token);
        }
    }

    /// Replies to instances that need not wait any more. One that was replaced in the meantime is refused.
    pub(super) fn answer_session_requests(&mut self, ledger: &Ledger, effects: &mut Vec<Effect>) {
        self.session_requests.retain(|SessionRequest { token, name, instance }| {
            let reply = match ledger.session(name, *instance) {
                Some((_, true)) => return true,
                Some((epoch, false)) => Reply::Session { epoch },
                None => Reply::Refused(Refusal::Fenced),
            };
            effects.push(Effect::Reply { token: *token, reply });
            false
        });
    }
}
