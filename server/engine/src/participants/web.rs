//! Steps at HTTP services that know nothing of Verdict, and remember only idempotency keys.
//!
//! Such a service cannot be told that a step must never run. So an undo first repeats the step with its key until it
//! answers: after that, a late copy is a duplicate. It is not repeated if it was never sent, has no undo, or has a safe one.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use verdict_participant::{ErrorReply, NotAnswered, OnePhase, Prepare, ResourceManager, Settle, Settled, Voted};
use verdict_protocol::{
    BranchId, BranchNumber, Conclusion, ErrorKind, Event, NEVER_SENT, Outcome, Reason, ReasonCode, Request, Settlement,
    StepNote, StepNotes, StepOutput, StepResult, name_refusal,
};

use super::{
    contacts::Failure,
    error_kinds::with_kind,
    message::Message,
    web_attempts::{attempt_within_bounds, reason_to_give_up},
};
use crate::{
    group::{
        Group,
        parking::{NEEDS_ANSWER, Park},
        web_requests::{Sending, unwanted},
    },
    web_steps::{Answer, Attempt, Done, Heard, WebRules},
};

const MAX_RESULT: usize = StepOutput::MAX_RESULT;
const PIVOT_REPLY_TOO_LONG: &str = "the pivot has taken effect, but its reply is too long to keep; \
    after a cancel or the time limit the saga commits without this result";

/// The two requests of a web service. Each has the step's idempotency key.
#[tonic::async_trait]
pub trait WebService: fmt::Debug + Send + Sync + 'static {
    /// Looks at a step before its saga is accepted. It will get the results of the `earlier` steps.
    ///
    /// # Errors
    /// Why the payload cannot be sent.
    fn check(&self, _payload: &Bytes, _earlier: &BTreeSet<BranchNumber>) -> Result<(), String> {
        Ok(())
    }

    /// # Errors
    /// [`NotAnswered`] if it is unknown whether the step has taken effect.
    async fn act(&self, step: &WebStep) -> Result<WebReply, NotAnswered>;

    /// Undoes a step that has returned `result`.
    ///
    /// # Errors
    /// [`NotAnswered`] unless it is undone.
    async fn undo(&self, step: &WebStep, result: &[u8]) -> Result<(), NotAnswered>;

    /// # Errors
    /// [`NotAnswered`] if the service accepts no connection.
    async fn probe(&self) -> Result<(), NotAnswered>;

    /// For the services of a node's configuration. It fails while that lacks this one.
    #[doc(hidden)]
    fn rules(&self) -> Result<Option<Arc<WebRules>>, NotAnswered> {
        Ok(None)
    }

    #[doc(hidden)]
    async fn attempt(&self, Attempt { step, undoes, gate, .. }: Attempt<'_>) -> Result<Heard, NotAnswered> {
        gate.enter()?;
        let reply = match undoes {
            Some(done) => self.undo(&step, &done.body.unwrap_or_default()).await.map(|()| WebReply::Done(None)),
            None => self.act(&step).await,
        };
        Ok(Heard::Final(match reply? {
            WebReply::Done(body) => Answer::Done(Done { body, ..Done::default() }),
            WebReply::Refused(reason) => Answer::Refused(reason),
        }))
    }
}

/// What is sent to a [`WebService`]. It is the same for each attempt of each leader.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WebStep {
    pub branch: BranchId,
    pub payload: Bytes,
    /// Of the steps before it.
    pub results: Vec<StepResult>,
}

/// The final answer of a [`WebService`] for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WebReply {
    /// With the body of the reply, unless it was too long to read.
    Done(Option<Vec<u8>>),
    Refused(Reason),
}

/// Makes a web service a participant.
pub(super) struct WebParticipant {
    pub(super) service: Arc<dyn WebService>,
    pub(super) group: Weak<Group>,
}

impl WebParticipant {
    fn sending(&self, step: BranchId, term: u64, after_decision: bool) -> Result<Sending, NotAnswered> {
        let group = self.group.upgrade().ok_or_else(|| NotAnswered::unavailable("this node is stopping"))?;
        Ok(Sending { group, step, term, after_decision, is_undo: false, has_entered: false.into() })
    }

    /// Keeps an answer that the undo would otherwise have to ask for again.
    async fn act(&self, sending: &Sending, step: WebStep) -> Result<Answer, NotAnswered> {
        let answer = attempt_within_bounds(&*self.service, sending, step, None).await?;
        let is_decided = sending.group.read(|ledger, _| ledger.outcome(sending.step.xid).is_some());
        match &answer {
            Answer::Done(Done { body: Some(result), .. }) if !is_decided && result.len() <= MAX_RESULT => {}
            Answer::Done(_) | Answer::Refused(_) => sending.keep(answer.clone())?,
        }
        Ok(answer)
    }
}

/// The step of an open saga, and its answer if that is in the log.
fn find_step(group: &Group, branch: BranchId) -> Option<(WebStep, Option<Answer>)> {
    let saga = group.read(|ledger, _| ledger.saga_record(branch.xid))?;
    let open = &saga.transaction;
    let headers = StepNotes::of(&saga, branch.number).headers.cloned().unwrap_or_default();
    let done = |output: &StepOutput| Done { body: Some(output.result.clone()), headers, undo_problem: None };
    let answer = open.saga.as_ref()?.output(branch.number).map(done).map(Answer::Done);
    let payload = open.branches.get(&branch.number)?.payload.clone();
    Some((WebStep { branch, payload, results: open.results_before(branch.number) }, answer))
}

/// The result of an undo that needs no request. It waits for no connection, and does not count as a reply of the service.
pub(super) async fn settle_without_request(group: &Arc<Group>, message: &Message) -> Option<Event> {
    let Message::Settle { request, outcome, is_step: true } = message else { return None };
    let service = group.dispatcher.directory.web_service(&request.resource)?;
    let rules = service.rules().ok()?.filter(|_| outcome.value() == Outcome::Aborted)?;
    match group.skip_undo(request.branch, request.stamp.term, &rules).await {
        Ok(skips) => skips.then_some(Event::Acknowledged { branch: request.branch, settlement: Settlement::Done }),
        Err(error) => Some(message.failure(Failure::of(&error))),
    }
}

/// The end of a web pivot that no request has reached, after a fence or its last attempt. It is no reply of the service.
pub(super) fn fence_without_request(group: &Group, message: &Message) -> Option<Event> {
    let Message::Decide(OnePhase { fence, branch, resource, stamp, .. }) = message else { return None };
    group.dispatcher.directory.get(resource).filter(|it| it.kind().calls_web_service())?;
    let too_late = || {
        let mut text = format!("step {} ({resource}), the pivot, was not reached within the time limit", branch.number);
        let error = group.saga_record(branch.xid).and_then(|saga| Some(saga.call(branch.number, false)?.last_error));
        text.extend(error.filter(|error| !error.is_empty()).map(|error| format!("; its last error: {error}")));
        Reason::new(ReasonCode::Deadline, text)
    };
    let reason = group.given_up(*branch, stamp.term).or_else(|| fence.then(too_late))?;
    let conclusion = Conclusion::Fenced(Some(Reason { source_code: NEVER_SENT.to_owned(), ..reason }));
    group.bar_unsent(*branch, stamp.term).then_some(Event::Concluded { branch: *branch, conclusion })
}

/// Says why the action is still sent after the abort. The reason of a parked step says so itself.
fn explain_repeat(mut error: NotAnswered) -> NotAnswered {
    if Park::in_error(&error).is_none()
        && let NotAnswered::Unavailable { what, .. } = &mut error
    {
        what.insert_str(0, NEEDS_ANSWER);
        return with_kind(error, ErrorKind::NeedsAnswer);
    }
    error
}

/// Aborts the saga without the step's vote, so that the step is undone. If this fails, the next attempt comes here again.
async fn abort(sending: &Sending, reason: Reason) -> NotAnswered {
    let error = ErrorReply::wrap(reason.text.clone(), "");
    drop(sending.group.request(Request::Rollback { xid: sending.step.xid, reason }).await);
    error
}

/// The resource became a web service after the transaction began.
fn only_in_sagas() -> Reason {
    Reason::refused("a web service can only be a step of a saga", "", false)
}

#[tonic::async_trait]
impl ResourceManager for WebParticipant {
    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        let Prepare { stamp, branch, resource, payload, step, .. } = request;
        let Some(step) = step else { return Ok(Voted::refused(only_in_sagas())) };
        let sending = self.sending(branch, stamp.term, false)?;
        let group = &sending.group;
        let answer = self.act(&sending, WebStep { branch, payload, results: step.results }).await;
        if let Err(error) = &answer
            && let Some(reason) = reason_to_give_up(&*self.service, &sending, &resource, error)
        {
            drop(abort(&sending, reason).await);
        }
        match answer? {
            Answer::Done(Done { body: Some(result), headers, undo_problem }) if result.len() <= MAX_RESULT => {
                if let Some(problem) = undo_problem {
                    group.record_undo_problem(branch, &resource, &problem);
                }
                if !headers.is_empty() {
                    group.log_note(branch, Some(StepNote::Headers(headers))).await?;
                }
                Ok(Voted { output: StepOutput { result, no_confirm: true }, ..Voted::PREPARED })
            }
            // Not a refusal: the step has taken effect, and has to be undone.
            Answer::Done(_) => {
                let problem = format!("the reply of step {} has more than {MAX_RESULT} bytes", branch.number);
                let reason = Reason::refused(problem, "RESULT_TOO_LONG", false);
                Err(abort(&sending, reason).await)
            }
            // Such a service need not remember a refusal, so only the undo bars a late copy.
            Answer::Refused(reason)
                if self.service.rules()?.is_some_and(|rules| rules.is_undo_safe)
                    && sending.with_sent(|sent| sent.unanswered > 0)? =>
            {
                Err(abort(&sending, name_refusal(branch.number, &resource, reason, group.version())).await)
            }
            Answer::Refused(reason) => Ok(Voted::refused(reason)),
        }
    }

    async fn commit(&self, _: Settle) -> Result<Settled, NotAnswered> {
        Ok(Settled::DONE)
    }

    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        let sending = self.sending(request.branch, request.stamp.term, true)?;
        let rules = self.service.rules()?;
        let Some((step, recorded)) = find_step(&sending.group, request.branch) else { return Ok(Settled::DONE) };
        let answer = match (recorded.or(sending.with_sent(|sent| sent.answer.clone())?), rules) {
            // The configuration has just changed.
            (_, Some(rules)) if rules.undo.is_none() => return Err(unwanted()),
            (_, Some(rules)) if rules.is_undo_safe || rules.action.is_none() => Answer::Done(Done::default()),
            (Some(answer), _) => answer,
            (None, _) => self.act(&sending, step.clone()).await.map_err(explain_repeat)?,
        };
        if let Answer::Done(done) = answer {
            attempt_within_bounds(&*self.service, &Sending { is_undo: true, ..sending }, step, Some(done)).await?;
        }
        Ok(Settled::DONE)
    }

    /// A fence that comes here stops nothing: the pivot may have been sent, so only the service's answer tells.
    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        let OnePhase { stamp, branch, resource, payload, step, fence, .. } = request;
        let Some(step) = step else { return Ok(Conclusion::Fenced(Some(only_in_sagas()))) };
        let sending = self.sending(branch, stamp.term, step.retriable)?;
        let sent = WebStep { branch, payload, results: step.results };
        let answer = attempt_within_bounds(&*self.service, &sending, sent, None).await;
        if let Err(error) = &answer
            && let Some(reason) = reason_to_give_up(&*self.service, &sending, &resource, error)
        {
            sending.with_sent(|sent| sent.given_up = Some(reason))?;
        }
        Ok(match answer? {
            Answer::Done(Done { body: result, .. }) => {
                if result.is_none() && !step.retriable {
                    if !fence {
                        return Err(ErrorReply::wrap(PIVOT_REPLY_TOO_LONG.to_owned(), ""));
                    }
                    tracing::warn!(%branch, "dropped the result of a pivot, because it is too long");
                }
                Conclusion::Committed(result.unwrap_or_default())
            }
            Answer::Refused(reason) => Conclusion::Fenced(Some(reason)),
        })
    }

    async fn recover(&self, _: usize) -> Result<Vec<BranchId>, NotAnswered> {
        self.service.probe().await.map(|()| Vec::new())
    }
}

/// The group contains its participants.
impl fmt::Debug for WebParticipant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.service.fmt(f)
    }
}
