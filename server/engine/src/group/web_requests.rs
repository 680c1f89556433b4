//! What this leader has sent to web services. Each request passes a gate under the group's lock before its first byte, so the
//! leader knows at an abort which steps were never sent.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use http::{Method, Uri, uri::Authority};
use tracing::warn;
use verdict_participant::NotAnswered;
use verdict_proto::v1::UndoRequest;
use verdict_protocol::{
    BranchId, BranchNumber, LogTime, Parking, Phase, Reason, ResourceName, Skip, StepNote, StepNotes, Xid,
    callable_since, shorten,
};

use super::{Group, GroupState};
use crate::web_steps::{Answer, Gate, WebRules};

/// A leader sends requests for this long after it has proposed an entry that was applied. One that is cut off would not see
/// an abort.
const LEASE_MS: u64 = 250;
/// For how long `doctor` shows that an undo could not be sent.
const PROBLEM_SHOWN_MS: u64 = 3_600_000;
/// How much is kept of the URL of an undo, and of its body.
const SHOWN_BYTES: usize = 1_024;

#[derive(Debug, Default)]
pub(super) struct WebRequests {
    /// Another leader may have sent the steps whose turn had come by this time.
    inherited_until: LogTime,
    steps: BTreeMap<Xid, BTreeMap<BranchNumber, Box<Sent>>>,
    undo_problems: BTreeMap<ResourceName, (LogTime, String)>,
}

#[derive(Debug, Default)]
pub(crate) struct Sent {
    /// Requests for the action, unless they were turned away. Those of earlier leaders count as one.
    pub(crate) actions: u32,
    /// Those of them that may still be running.
    pub(crate) unanswered: u32,
    /// The serial of the step's parking. The following counts start anew when it changes.
    pub(crate) serial: u32,
    /// Of the action, and of the undo.
    pub(crate) attempts: [u32; 2],
    pub(crate) doubted_refusals: u32,
    /// Attempts of the action that have failed, also for lack of a connection.
    pub(crate) failures: u32,
    /// The running attempt has come to the gate. One that ends in a pause for `Retry-After` has not.
    pub(crate) has_tried: bool,
    /// Why a pivot is fenced before its time limit.
    pub(crate) given_up: Option<Reason>,
    /// The action's final answer, if its vote may miss the log.
    pub(crate) answer: Option<Answer>,
    undo: Option<Box<UndoRequest>>,
    is_skipped: bool,
    /// The step is being parked as never sent, so an attempt that still waits for its connection must not send it.
    pub(crate) is_parked_unsent: bool,
}

/// A request of one leader for one step.
#[derive(Debug)]
pub(crate) struct Sending {
    pub(crate) group: Arc<Group>,
    pub(crate) step: BranchId,
    pub(crate) term: u64,
    pub(crate) after_decision: bool,
    pub(crate) is_undo: bool,
    /// A request enters the gate each time that it looks for a connection, but is one attempt.
    pub(crate) has_entered: AtomicBool,
}

impl WebRequests {
    pub(super) fn after(inherited_until: LogTime) -> Self {
        Self { inherited_until, ..Self::default() }
    }

    pub(super) fn forget(&mut self, xid: Xid) {
        self.steps.remove(&xid);
    }
}

pub(crate) fn unwanted() -> NotAnswered {
    NotAnswered::unavailable("the request is no longer needed")
}

impl GroupState {
    fn sent(&mut self, step: BranchId, term: u64) -> Result<&mut Sent, NotAnswered> {
        let ledger = &self.ledger;
        let WebRequests { inherited_until, steps, .. } = &mut self.web_requests;
        let leads = self.term == term && self.coordinator.leads();
        let saga = ledger.saga_record(step.xid).filter(|_| leads).ok_or_else(unwanted)?;
        Ok(steps.entry(step.xid).or_default().entry(step.number).or_insert_with(|| {
            let is_own = callable_since(&saga, step.number, false).is_some_and(|turn| turn > *inherited_until);
            let is_skipped = StepNotes::of(&saga, step.number).skip.is_some();
            // The turn of a retriable step is an estimate, and a lost cluster may have come further than its backup.
            let may_be_sent = !is_own
                || matches!(saga.transaction.phase, Phase::Decided { at, .. } if at <= *inherited_until)
                || step.xid.begun_at() < ledger.frozen_before();
            Box::new(Sent { actions: may_be_sent.into(), unanswered: (!is_own).into(), is_skipped, ..Sent::default() })
        }))
    }
}

impl Sending {
    /// Fails if the leadership or the saga has ended.
    pub(crate) fn with_sent<T>(&self, change: impl FnOnce(&mut Sent) -> T) -> Result<T, NotAnswered> {
        self.group.lock().sent(self.step, self.term).map(change)
    }

    /// For an answer whose vote may miss the log.
    pub(crate) fn keep(&self, answer: Answer) -> Result<(), NotAnswered> {
        let call = self.group.saga_record(self.step.xid).and_then(|saga| saga.call(self.step.number, false));
        let mut state = self.group.lock();
        let now = state.now();
        let kept = answer.clone();
        state.sent(self.step, self.term)?.answer = Some(kept);
        if let Answer::Done(done) = answer {
            state.remarks.record_late_result(self.step, call, &done.body.unwrap_or_default(), now);
        }
        Ok(())
    }

    fn count(&self, sent: &mut Sent, change: i32) {
        let of_action = [&mut sent.actions, &mut sent.unanswered].into_iter().filter(|_| !self.is_undo);
        for count in of_action.chain([&mut sent.attempts[usize::from(self.is_undo)]]) {
            *count = count.saturating_add_signed(change);
        }
    }
}

#[tonic::async_trait]
impl Gate for Sending {
    fn has_lease(&self) -> bool {
        let mut state = self.group.lock();
        state.now().since(state.ledger.at()) < LEASE_MS
    }

    async fn renew_lease(&self) -> Result<(), NotAnswered> {
        self.group.log_note(self.step, None).await
    }

    fn enter(&self) -> Result<(), NotAnswered> {
        let mut state = self.group.lock();
        let BranchId { xid, number } = self.step;
        let open = state.ledger.transaction(xid).ok_or_else(unwanted)?;
        let is_outdated = matches!(open.phase, Phase::Decided { .. }) != self.after_decision;
        let is_by_hand = open.saga.as_ref().is_some_and(|saga| saga.is_by_hand(number));
        let is_barred = is_outdated || is_by_hand || Parking::of(&state.ledger, self.step).is_some();
        let sent = state.sent(self.step, self.term)?;
        if is_barred || sent.is_skipped || sent.is_parked_unsent {
            return Err(unwanted());
        }
        sent.has_tried = true;
        self.count(sent, 1);
        if !self.has_entered.swap(true, Ordering::Relaxed) {
            state.remarks.record_request(self.step);
        }
        Ok(())
    }

    /// The query and the headers may have secrets.
    fn record_undo(&self, method: &Method, uri: &Uri, body: &[u8]) {
        let server = uri.authority().map_or("", Authority::as_str);
        let query = if uri.query().is_some() { "?…" } else { "" };
        let target = format!("{method} {}://{server}{}{query}", uri.scheme_str().unwrap_or_default(), uri.path());
        let body = String::from_utf8_lossy(&body[..body.len().min(2 * SHOWN_BYTES)]);
        let [target, body] = [&*target, &*body].map(|text| shorten(text, SHOWN_BYTES).into_owned());
        drop(self.with_sent(|sent| sent.undo = Some(Box::new(UndoRequest { step: self.step.number, target, body }))));
    }

    fn withdraw(&self) {
        drop(self.with_sent(|sent| self.count(sent, -1)));
    }
}

impl Group {
    pub(crate) fn undo_requests(&self, xid: Xid) -> Vec<UndoRequest> {
        let state = self.lock();
        let steps = state.web_requests.steps.get(&xid).into_iter().flat_map(BTreeMap::values);
        steps.filter_map(|sent| sent.undo.as_deref().cloned()).collect()
    }

    pub(crate) fn given_up(&self, pivot: BranchId, term: u64) -> Option<Reason> {
        self.lock().sent(pivot, term).ok()?.given_up.clone()
    }

    /// Closes the gate for a pivot, unless it may have been sent. That binds only this term: the next leader sends the
    /// pivot, unless the abort is in its log.
    pub(crate) fn bar_unsent(&self, pivot: BranchId, term: u64) -> bool {
        self.lock().sent(pivot, term).is_ok_and(|sent| {
            sent.is_skipped |= sent.actions == 0;
            sent.is_skipped
        })
    }

    /// Returns whether a web step of an aborted saga ends without a request. That is in the log by then, so no later leader
    /// sends it after the steps before it were undone.
    pub(crate) async fn skip_undo(
        self: &Arc<Self>,
        step: BranchId,
        term: u64,
        rules: &WebRules,
    ) -> Result<bool, NotAnswered> {
        let skip = {
            let mut state = self.lock();
            let saga = state.ledger.saga_record(step.xid).ok_or_else(unwanted)?;
            if StepNotes::of(&saga, step.number).skip.is_some() {
                return Ok(true);
            }
            let only_reads = rules.action.as_ref().is_some_and(|action| action.target.method.is_safe());
            let sent = state.sent(step, term)?;
            let is_done = saga.transaction.branches.get(&step.number).is_some_and(|branch| branch.vote.is_some())
                || sent.answer.is_some();
            let skip = match &rules.undo {
                _ if sent.actions == 0 && !is_done && rules.action.is_some() => Skip::NeverSent,
                None if only_reads => Skip::OnlyRead,
                None if is_done => Skip::NoUndo,
                None => Skip::MayHaveHappened,
                Some(_) if sent.is_skipped => Skip::MayHaveHappened,
                Some(_) => return Ok(false),
            };
            sent.is_skipped = true;
            StepNote::Skipped(skip)
        };
        self.log_note(step, Some(skip)).await.map(|()| true)
    }

    /// For the step of a participant, which would otherwise be shown as undone.
    pub(crate) async fn log_missing_undo(self: &Arc<Self>, step: BranchId) -> Result<(), NotAnswered> {
        let skip = self.read(|ledger, _| {
            let has_voted = ledger.transaction(step.xid)?.branches.get(&step.number)?.vote.is_some();
            Some(if has_voted { Skip::NoUndo } else { Skip::MayHaveHappened })
        });
        let Some(skip) = skip else { return Ok(()) };
        self.log_note(step, Some(StepNote::Skipped(skip))).await
    }

    pub(crate) fn record_undo_problem(&self, step: BranchId, resource: &ResourceName, problem: &str) {
        let mut state = self.lock();
        state.remarks.record_problem(step, problem);
        let latest = (state.now(), format!("step {} of {} is done, but {problem}", step.number, step.xid));
        let is_first = state.web_requests.undo_problems.insert(resource.clone(), latest).is_none();
        drop(state);
        if is_first {
            warn!(%step, %resource, problem, "a step is done that could not be undone");
        }
    }

    pub(crate) fn undo_problem(&self, resource: &ResourceName) -> Option<String> {
        let (at, problem) = self.lock().web_requests.undo_problems.get(resource)?.clone();
        (self.now().since(at) < PROBLEM_SHOWN_MS).then_some(problem)
    }
}
