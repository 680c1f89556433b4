//! [`Saga`]: steps that take effect at once, in an order. If one fails, those before it are undone.

mod message;

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use thiserror::Error;
use verdict_proto::v1::{
    self, sagas_client::SagasClient, step_references::Reference, transactions_client::TransactionsClient,
    web_steps_client::WebStepsClient,
};
use verdict_types::{BranchNumber, Outcome, Reason, ResourceName, RetryPolicy, State, StepKind, Xid};

pub use self::message::Message;
use super::{CallError, RefusalCode, StartedSaga, TransactionStatus, Verdict, call::NoAnswer, handle::expired};
use crate::wire::{FromWire, ToWire, millis};

/// The time limit of a saga that sets none.
const DEFAULT_TIME_LIMIT: Duration = Duration::from_secs(60);

/// A saga: add its steps in the order in which they run, then [run](Saga::run) it.
///
/// Each step takes effect at once. If a later one refuses, or the time limit passes, the steps before it are undone, the
/// last one first. A [pivot](Saga::pivot) cannot be undone: it runs after all steps, and decides. Steps after it are
/// [retriable](Saga::retriable): they are repeated until they are done.
///
/// The cluster runs the saga to its end, whatever happens to this client.
#[derive(Clone, Debug)]
pub struct Saga {
    verdict: Verdict,
    xid: Xid,
    key: String,
    steps: Vec<v1::SagaStep>,
    references: Vec<v1::StepReferences>,
    time_limit: Duration,
    undo_at_once: bool,
    sender_commits: bool,
    keep_aborted: bool,
    /// Whether the cluster may know the xid, which clones share.
    is_sent: Arc<AtomicBool>,
    /// Takes the place of an xid that a restored cluster has refused.
    successor: OnceLock<Xid>,
}

/// A step of a [`Saga`].
#[derive(Clone, Debug)]
pub struct SagaStep {
    resource: String,
    payload: Result<Bytes, String>,
    after: Option<Vec<BranchNumber>>,
    retry: RetryPolicy,
    references: Option<Vec<Reference>>,
}

/// How a saga ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SagaOutcome {
    /// Every step took effect, and every retriable step will.
    Committed(SagaResults),
    /// The steps that took effect are undone, or will be soon.
    Aborted(Reason),
}

/// What the steps of a saga have returned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SagaResults {
    values: Vec<(BranchNumber, Vec<u8>)>,
    dropped: bool,
}

/// The result of a step cannot be read.
#[derive(Debug, Error)]
pub enum ResultError {
    #[error(
        "step {0} has returned nothing, or its result is not kept: after a saga has ended, results are kept if they have at \
         most 256 bytes together"
    )]
    Missing(BranchNumber),
    #[error("the result of step {0} has another type")]
    Type(BranchNumber, #[source] serde_json::Error),
}

impl SagaResults {
    /// The result of a step, by the number that [`Saga::step`] returned.
    ///
    /// # Errors
    /// [`ResultError`] if there is none, or if it has another type.
    pub fn get<T: DeserializeOwned>(&self, step: BranchNumber) -> Result<T, ResultError> {
        let result = self.raw(step).ok_or(ResultError::Missing(step))?;
        serde_json::from_slice(result).map_err(|error| ResultError::Type(step, error))
    }

    /// The exact bytes that a step has returned, JSON or not.
    #[must_use]
    pub fn raw(&self, step: BranchNumber) -> Option<&[u8]> {
        self.values.iter().find(|(number, _)| *number == step).map(|(_, value)| value.as_slice())
    }

    /// Whether there were results that were too long to keep. Only the call that waited for the saga got them.
    #[must_use]
    pub fn are_dropped(&self) -> bool {
        self.dropped
    }
}

impl SagaStep {
    /// The step that the participant `resource` carries out. It receives `input` as JSON.
    pub fn new(resource: impl Into<String>, input: &impl Serialize) -> Self {
        let json = verdict_types::check_finite(input).and_then(|()| serde_json::to_vec(input));
        let payload = json.map(Bytes::from).map_err(|error| error.to_string());
        Self { resource: resource.into(), payload, after: None, retry: RetryPolicy::default(), references: None }
    }

    /// A step whose participant expects `payload` as it is.
    pub fn raw(resource: impl Into<String>, payload: Bytes) -> Self {
        Self {
            resource: resource.into(),
            payload: Ok(payload),
            after: None,
            retry: RetryPolicy::default(),
            references: None,
        }
    }

    /// The steps that have to be done before this one. Without this it follows the step that was added before it. Steps
    /// without an order between them run side by side.
    #[must_use]
    pub fn after(self, steps: impl IntoIterator<Item = BranchNumber>) -> Self {
        Self { after: Some(steps.into_iter().collect()), ..self }
    }

    /// For a web service: puts values of earlier results into the payload. `("charge", "1/id")` sets its field `charge` to the
    /// `id` that step 1 has returned. The payload is then not searched for `$result`.
    #[must_use]
    pub fn references<'a>(self, references: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let references = references.into_iter().map(|(to, source)| Reference { to: to.into(), source: source.into() });
        Self { references: Some(references.collect()), ..self }
    }

    /// Aborts the saga if the step is not done this long after the steps before it.
    #[must_use]
    pub fn give_up_after(mut self, time: Duration) -> Self {
        self.retry.give_up_after_ms = millis(time);
        self
    }

    /// The pauses between attempts after errors: the first one, and the longest.
    #[must_use]
    pub fn pauses(mut self, first: Duration, longest: Duration) -> Self {
        (self.retry.first_pause_ms, self.retry.longest_pause_ms) = (millis(first), millis(longest));
        self
    }
}

impl Verdict {
    /// Makes a saga that runs once for this key: a repeated call, also from another process, gets the outcome of the first
    /// one. After an abort the key is free again as soon as everything is undone, unless [`Saga::keep_aborted`] is set.
    pub fn saga(&self, key: impl Into<String>) -> Saga {
        Saga {
            verdict: self.clone(),
            xid: self.new_xid(),
            key: key.into(),
            steps: Vec::new(),
            references: Vec::new(),
            time_limit: DEFAULT_TIME_LIMIT,
            undo_at_once: false,
            sender_commits: false,
            keep_aborted: false,
            is_sent: Arc::default(),
            successor: OnceLock::new(),
        }
    }

    /// What the steps of a saga have returned, for example after [`Saga::submit`]. It does not wait: [`Verdict::get`] shows
    /// whether the saga is known and has an outcome.
    ///
    /// # Errors
    /// [`CallError`] if the call failed, or if the saga is so old that its outcome is not kept.
    pub async fn results(&self, xid: Xid) -> Result<SagaResults, CallError> {
        self.caller
            .call(
                self.deadline(),
                v1::GetRequest { xid: xid.to_wire() },
                |channel, request| async move { TransactionsClient::new(channel).get(request).await },
                |reply| read_reply(reply).map(|(_, results)| results),
            )
            .await
    }
}

impl Saga {
    /// Aborts the saga if its steps are not done within this time. The default is one minute.
    ///
    /// A limit above one hour [postdates](Xid::postdated) the xid, so read [`Saga::xid`] afterwards.
    #[must_use]
    pub fn time_limit(self, time_limit: Duration) -> Self {
        let xid = if self.is_sent.load(Relaxed) { self.xid } else { self.xid.postdated(millis(time_limit)) };
        Self { time_limit, xid, ..self }
    }

    /// Keeps the key taken after an abort too: a repeated call gets that outcome, instead of running the saga again.
    #[must_use]
    pub fn keep_aborted(self) -> Self {
        Self { keep_aborted: true, ..self }
    }

    /// Undoes all steps side by side, so that a service that is down does not delay the others.
    #[must_use]
    pub fn undo_at_once(self) -> Self {
        Self { undo_at_once: true, ..self }
    }

    /// The id of the saga's transaction. In the minutes after a restore, the saga's first call may replace it.
    #[must_use]
    pub fn xid(&self) -> Xid {
        self.successor.get().copied().unwrap_or(self.xid)
    }

    pub(super) fn key(&self) -> &str {
        &self.key
    }

    /// Adds a step. Returns its number, with which later steps and [`SagaResults`] refer to it.
    ///
    /// # Errors
    /// [`RefusalCode::Invalid`] if the input cannot be written as JSON, or the resource's name is invalid.
    pub fn step(&mut self, step: SagaStep) -> Result<BranchNumber, CallError> {
        self.add(step, StepKind::Step)
    }

    /// Adds the step that cannot be undone. It runs after all steps, and the saga commits if it succeeds.
    ///
    /// # Errors
    /// Those of [`Saga::step`].
    pub fn pivot(&mut self, step: SagaStep) -> Result<BranchNumber, CallError> {
        self.add(step, StepKind::Pivot)
    }

    /// Adds a step that runs after the saga has committed, and is repeated until it is done. It cannot refuse.
    ///
    /// # Errors
    /// Those of [`Saga::step`].
    pub fn retriable(&mut self, step: SagaStep) -> Result<BranchNumber, CallError> {
        self.add(step, StepKind::Retriable)
    }

    fn add(&mut self, step: SagaStep, kind: StepKind) -> Result<BranchNumber, CallError> {
        let last = self.steps.last().map(|step| step.number);
        let number = last.unwrap_or(0) + 1;
        let invalid = |error: String| CallError::Refused {
            code: RefusalCode::Invalid,
            text: format!("step {number} ({}): {error}", step.resource),
        };
        let resource = ResourceName::try_from(step.resource.clone()).map_err(|error| invalid(error.to_string()))?;
        let payload = step.payload.clone().map_err(invalid)?;
        let RetryPolicy { first_pause_ms, longest_pause_ms, give_up_after_ms } = step.retry;
        self.references.extend(step.references.map(|values| v1::StepReferences { step: number, values }));
        self.steps.push(v1::SagaStep {
            number,
            resource: resource.into(),
            payload,
            kind: kind.to_wire().into(),
            after: step.after.unwrap_or_else(|| last.into_iter().collect()),
            retry: Some(v1::Retry { first_pause_ms, longest_pause_ms, give_up_after_ms }),
        });
        Ok(number)
    }

    /// Runs the saga, and returns when its outcome is recorded. After an abort, the last steps may still be being undone.
    /// It is safe to call this again.
    ///
    /// # Errors
    /// - [`CallError::Unknown`]: there was no reply in time. Call this again.
    /// - [`CallError::Refused`]: no step has run. [`RefusalCode::Invalid`] if the order of the steps is impossible,
    ///   [`RefusalCode::Mismatch`] if a saga with other steps has the key. After [`RefusalCode::Overloaded`], an earlier
    ///   call with the same key may have run it.
    pub async fn run(&self) -> Result<SagaOutcome, CallError> {
        self.call(v1::ReplyWhen::Decision).await.and_then(outcome)
    }

    /// As [`Saga::run`], but returns when every step is undone, or every retriable step is done.
    ///
    /// # Errors
    /// Those of [`Saga::run`].
    pub async fn run_to_end(&self) -> Result<SagaOutcome, CallError> {
        self.call(v1::ReplyWhen::End).await.and_then(outcome)
    }

    /// Submits the saga, and returns as soon as the cluster will run it to its end. The status contains the xid of the
    /// transaction, which is another one if the key was used before.
    ///
    /// # Errors
    /// Those of [`Saga::run`].
    pub async fn submit(&self) -> Result<TransactionStatus, CallError> {
        self.call(v1::ReplyWhen::Submitted).await.map(|(status, _)| status)
    }

    /// As [`Saga::submit`], and returns a handle. It tries for the client's deadline, whatever the saga's time limit.
    ///
    /// # Errors
    /// Those of [`Saga::run`].
    pub async fn start(&self) -> Result<StartedSaga, CallError> {
        let (TransactionStatus { xid, state, .. }, _) = self.call_for(Duration::ZERO, v1::ReplyWhen::Submitted).await?;
        // Follow an open saga by its xid: if it aborts, its key is free, and a repeat would start a new saga. Follow an
        // ended one by its key, which is kept longer than its outcome.
        let waiting =
            if state == State::Ended { self.clone() } else { Self { xid, successor: OnceLock::new(), ..self.clone() } };
        Ok(StartedSaga { verdict: self.verdict.clone(), xid, waiting })
    }

    async fn call(&self, reply_when: v1::ReplyWhen) -> Result<(TransactionStatus, SagaResults), CallError> {
        self.call_for(self.time_limit, reply_when).await
    }

    /// Repeats the call for the client's deadline and `longer`.
    async fn call_for(
        &self,
        longer: Duration,
        reply_when: v1::ReplyWhen,
    ) -> Result<(TransactionStatus, SagaResults), CallError> {
        match self.send(longer, reply_when).await {
            Err(error) if error.is_misdated() && !self.key.is_empty() && !self.sender_commits => {
                self.successor.get_or_init(|| self.verdict.new_xid().postdated(millis(self.time_limit)));
                Box::pin(self.send(longer, reply_when)).await
            }
            result => result,
        }
    }

    async fn send(
        &self,
        longer: Duration,
        reply_when: v1::ReplyWhen,
    ) -> Result<(TransactionStatus, SagaResults), CallError> {
        let request = v1::RunSagaRequest {
            xid: self.xid().to_wire(),
            steps: self.steps.clone(),
            time_limit_ms: millis(self.time_limit),
            key: self.key.clone(),
            reply_when: reply_when.into(),
            undo_at_once: self.undo_at_once,
            sender_commits: self.sender_commits,
        };
        let is_complete = |status: &TransactionStatus| match status.state {
            State::Unknown => false,
            State::Active | State::Voting | State::Delegated => reply_when == v1::ReplyWhen::Submitted,
            State::Decided | State::Ended | State::Expired => true,
        };
        let deadline = self.verdict.deadline().saturating_add(longer);
        let read = |reply| match read_reply(reply)? {
            (status, results) if is_complete(&status) => Ok((status, results)),
            (status, _) => {
                Err(NoAnswer::Retry(format!("the saga has no outcome yet, its state is {:?}", status.state)))
            }
        };
        if !self.keep_aborted && self.references.is_empty() {
            return self
                .verdict
                .caller
                .call_multiplexed(deadline, request, (Some(self.xid()), &self.is_sent), read)
                .await;
        }
        let unsent = (!self.is_sent.swap(true, Relaxed)).then(|| self.xid());
        if !self.references.is_empty() {
            let send = |channel, request| async move { WebStepsClient::new(channel).run_saga(request).await };
            let keep_aborted = self.keep_aborted;
            let references = self.references.clone();
            let request = v1::WebSagaRequest { saga: Some(request), keep_aborted, references };
            return Box::pin(self.verdict.caller.call_about(unsent, deadline, request, send, read)).await;
        }
        let send = |channel, request| async move { SagasClient::new(channel).run(request).await };
        let request = v1::SagaRequest { saga: Some(request), keep_aborted: true };
        Box::pin(self.verdict.caller.call_about(unsent, deadline, request, send, read)).await
    }
}

fn read_reply(reply: v1::TransactionStatus) -> Result<(TransactionStatus, SagaResults), NoAnswer> {
    let dropped = reply.results_dropped;
    let status = TransactionStatus::from_wire(reply)?;
    if status.state == State::Expired {
        return Err(expired());
    }
    let results = SagaResults { values: status.results.clone(), dropped };
    Ok((status, results))
}

fn outcome((status, results): (TransactionStatus, SagaResults)) -> Result<SagaOutcome, CallError> {
    let decision = status.decision.ok_or_else(|| CallError::Refused {
        code: RefusalCode::Undecided,
        text: "the reply contains no outcome".to_owned(),
    })?;
    Ok(match decision.outcome {
        Outcome::Committed => SagaOutcome::Committed(results),
        Outcome::Aborted => {
            let unknown = || Reason::refused("the reason is not kept any more", "", false);
            SagaOutcome::Aborted(decision.reason.unwrap_or_else(unknown))
        }
    })
}
