//! Requests to the cluster. The history records each request and its answer.

use std::time::Duration;

use rand::RngExt as _;
use tokio::time::sleep;
use verdict_client::{Branch, CallError, Decision, Enlisted, RefusalCode, Transaction, TransactionStatus, Verdict};
use verdict_protocol::{State, Xid};

use super::Worker;
use crate::{
    addresses::participant_of,
    history::{Answer, EventKind, Request},
    participant::Operation,
};

impl Worker {
    /// Registers the branches, or only some of them.
    pub(super) async fn enlist(&self, transaction: &Transaction, all: bool) {
        let branches = self.shared.registry.branches(transaction.xid());
        let mut registering = self.verdict.resume(transaction.xid());
        for branch in branches {
            if !all && self.with_probability(0.4) {
                continue;
            }
            // Sometimes a client repeats a request.
            for _ in 0..if self.with_probability(0.2) { 2 } else { 1 } {
                self.enlist_one(&mut registering, &branch).await;
            }
        }
    }

    /// Returns what the cluster assigned, if it acknowledged the registration.
    pub(super) async fn enlist_one(&self, registering: &mut Transaction, branch: &Branch) -> Option<Enlisted> {
        let (xid, request) = (registering.xid(), Request::Enlist(branch.number));
        let Branch { number, resource, payload, .. } = branch.clone();
        let call = self.record_request(xid, request);
        let enlisted = registering.enlist_as(number, resource, payload).await;
        self.record_answer(call, xid, request, enlisted.as_ref().map_or_else(failed, |_| Answer::Done));
        enlisted.ok()
    }

    /// Repeats Commit until there is an answer.
    pub(super) async fn commit(&self, transaction: &Transaction) {
        let xid = transaction.xid();
        loop {
            let call = self.record_request(xid, Request::Commit);
            let done = transaction.commit().await;
            if self.record_decision(call, xid, Request::Commit, done) {
                return;
            }
        }
    }

    pub(super) async fn rollback(&self, transaction: &Transaction) {
        let xid = transaction.xid();
        loop {
            let call = self.record_request(xid, Request::Rollback);
            let done = transaction.rollback("the client changed its mind").await;
            if self.record_decision(call, xid, Request::Rollback, done) {
                return;
            }
        }
    }

    /// Records an answer. Returns false if there was none, so the outcome is unknown.
    pub(super) fn record_decision(
        &self,
        call: u64,
        xid: Xid,
        request: Request,
        done: Result<Decision, CallError>,
    ) -> bool {
        let (answer, is_known) = match done {
            Ok(decision) => (decided(decision), true),
            Err(error @ CallError::Unknown { .. }) => (failed(&error), false),
            // The cluster was overloaded and logged nothing: the request may be repeated.
            Err(error) => (failed(&error), error.code() != Some(RefusalCode::Overloaded)),
        };
        self.record_answer(call, xid, request, answer);
        if is_known {
            self.shared.registry.mark_decided(xid);
            if self.with_probability(0.5) {
                self.read_from_one_node(xid);
            }
        }
        is_known
    }

    pub(super) async fn get(&self, xid: Xid) {
        let call = self.record_request(xid, Request::Get);
        let answer = look_up(&self.verdict, xid).await;
        self.record_answer(call, xid, Request::Get, answer);
    }

    /// The state of the transaction, if there is an answer.
    pub(super) async fn get_state(&self, xid: Xid) -> Option<State> {
        let call = self.record_request(xid, Request::Get);
        let status = self.verdict.get(xid).await;
        let state = status.as_ref().ok().map(|status| status.state);
        self.record_answer(call, xid, Request::Get, self::status(status));
        state
    }

    /// Waits until a transaction has ended, and then reads the lists that its branches have changed.
    pub(super) async fn read_lists(&self, xid: Xid) {
        const ATTEMPTS: u32 = 10;
        for _ in 0..ATTEMPTS {
            if self.get_state(xid).await == Some(State::Ended) {
                return self.read_lists_now(xid);
            }
            let pause = self.random().random_range(20..400);
            sleep(Duration::from_millis(pause)).await;
        }
    }

    fn read_lists_now(&self, xid: Xid) {
        let mut seen = Vec::new();
        for branch in self.shared.registry.branches(xid) {
            if let Some(Operation::Append { list }) = Operation::parse(&branch.payload) {
                let times = self.shared.memories[participant_of(&branch.resource)].service().appended(list, xid);
                seen.push((branch.number, times));
            }
        }
        self.history().record(self.host, EventKind::ListsRead { xid, seen });
    }

    pub(super) fn record_request(&self, xid: Xid, request: Request) -> u64 {
        let call = self.history().next_request();
        self.history().record(self.host, EventKind::Requested { call, xid, request });
        call
    }

    pub(super) fn record_answer(&self, call: u64, xid: Xid, request: Request, answer: Answer) {
        self.history().record(self.host, EventKind::Answered { call, xid, request, answer });
    }
}

/// The status of a transaction.
pub async fn look_up(verdict: &Verdict, xid: Xid) -> Answer {
    status(verdict.get(xid).await)
}

pub(super) fn status(reply: Result<TransactionStatus, CallError>) -> Answer {
    match reply {
        Ok(status) => status.decision.map_or(Answer::Undecided(status.state), decided),
        Err(error) => failed(&error),
    }
}

pub(super) fn decided(decision: Decision) -> Answer {
    let reason = decision.reason.map_or_else(String::new, |reason| format!("{}: {}", reason.code, reason.text));
    Answer::Decided { outcome: decision.outcome, index: decision.log_index, reason }
}

pub(super) fn failed(error: &CallError) -> Answer {
    match error {
        CallError::Unknown { .. } => Answer::Unknown,
        CallError::Refused { code, .. } => Answer::Refused(code.to_string()),
    }
}
