//! [`ExternalStep`]: a step whose effect is outside the database, at a provider that supports idempotency keys.
//!
//! ```text
//!   do     record the intention ─▶ call the provider with the step's key ─▶ record its answer
//!   undo   record "cancelled" instead of the intention ── too late? ─▶ get the answer as above ─▶ undo it ─▶ record that
//! ```
//!
//! The records are branches of an ordinary branch table, where the first value that is written stands. The intention has the
//! step's number with bit 31 set. The time of the first undo has a record of its own, and so has that of the first call if
//! the intention lacks it.

mod journal;

use std::{collections::BTreeMap, fmt, iter::successors, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use serde::de::DeserializeOwned;
use verdict_client::{
    Clock as _, SystemClock,
    wire::{FromWire as _, ToWire},
};
use verdict_proto::v1;
use verdict_types::{BranchId, Conclusion, Reason, StepOutput, StepResult, Vote};

pub use self::journal::Journal;
use self::journal::{DONE, REFUSED};
use crate::{
    Done, NotAnswered, OnePhase, Prepare, Reservation, ResourceManager, Settle, Settled, StepCall, StepContext,
    StepError, Voted,
    parking::{MARKER, Parked},
    records::Query,
    reservation::NoRecord,
    step::reservation,
};

// The number of a record is that of its step, with these bits inverted.
const ANSWER: u32 = 0;
const INTENTION: u32 = 1 << 31;
const CALL_TIME: u32 = 0xFE << 24;
const UNDO_TIME: u32 = 0xFF << 24;

const KEY_LIFETIME: Duration = Duration::from_hours(23);
/// Makes the cluster show that the step is not undone.
const NO_UNDO: &str = "VERDICT_NO_UNDO";
/// Makes the cluster repeat the undo if it knows that the step is done.
const NOT_RECORDED: &str = "VERDICT_NO_RECORD";
const MAX_COUNTED: usize = 10_000;

/// Why a provider has not answered. The call is repeated with the same key.
pub type ProviderError = Box<dyn std::error::Error + Send + Sync>;

/// The [`ProviderError`] of a `call` or `undo` that a repeat cannot help. The step is parked, and may have taken effect.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct DoNotRetry(String);

impl DoNotRetry {
    /// The reason is shown to operators.
    pub fn because(reason: impl Into<String>) -> ProviderError {
        Box::new(Self(reason.into()))
    }
}

/// The two calls to a provider. Both can be repeated and can overlap, so the provider must recognize their keys.
#[tonic::async_trait]
pub trait ExternalHandler: Send + Sync + 'static {
    /// What the client asks for, as JSON.
    type Input: DeserializeOwned + Send + Sync;

    /// Runs before the first call, and must have no effect. Not for a pivot or retriable step.
    ///
    /// # Errors
    /// If the provider cannot be reached. The step has then not begun, so an abort calls nothing.
    async fn connect(&self, _step: &StepCall<Self::Input>) -> Result<(), ProviderError> {
        Ok(())
    }

    /// Calls the provider with [`StepCall::key`]. It also runs before an undo, if the answer was lost.
    ///
    /// # Errors
    /// [`StepError::refused`] only if the provider has finally refused this key. After any other error it is repeated.
    async fn call(&self, step: &StepCall<Self::Input>) -> Result<Done, StepError<ProviderError>>;

    /// Cancels the effect with [`StepCall::undo_key`]. [`StepCall::own_result`] is what `call` has returned.
    ///
    /// # Errors
    /// Any. Then it is repeated.
    async fn undo(&self, step: &StepCall<Self::Input>) -> Result<(), ProviderError>;
}

/// A participant for steps, pivots and retriable steps that call a provider, such as a payment service.
///
/// An undo never finds "no such charge" while the charge is still on its way: it repeats the call until the provider answers,
/// and then undoes it. No database transaction is open during a call.
pub struct ExternalStep<T, H> {
    table: T,
    handler: H,
    undo: Undo,
    key_lifetime: Duration,
    attempts: Option<u32>,
    undo_earlier: bool,
    /// By key, so the oldest saga is first.
    failures: Mutex<BTreeMap<String, u32>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Undo {
    NeedsAnswer,
    Safe,
    Never,
}

/// Earlier releases read and write it as a [`v1::StepContext`].
#[derive(prost::Message)]
struct Intention {
    #[prost(message, repeated, tag = "1")]
    results: Vec<v1::StepResult>,
    /// Missing if an earlier release wrote it, or if the results leave no room.
    #[prost(uint64, optional, tag = "15")]
    written_ms: Option<u64>,
}

/// A message of the cluster. `is_last` for a pivot or retriable step, which cannot be undone.
struct Asked {
    about: Settle,
    is_last: bool,
    is_retriable: bool,
    is_rollback: bool,
}

type Answer = Result<Vec<u8>, Reason>;

impl<T: ResourceManager, H: ExternalHandler> ExternalStep<T, H> {
    /// `table` is a branch table of any database, opened with [`Journal`] as its handler.
    pub fn new(table: T, handler: H) -> Self {
        Self {
            table,
            handler,
            undo: Undo::NeedsAnswer,
            key_lifetime: KEY_LIFETIME,
            attempts: None,
            undo_earlier: false,
            failures: Mutex::default(),
        }
    }

    /// An abort neither undoes nor repeats a call. If it has no answer, a warning says that it may have happened. Not for a
    /// pivot or retriable step.
    #[must_use]
    pub fn without_undo(self) -> Self {
        Self { undo: Undo::Never, ..self }
    }

    /// At an abort, a call without an answer is not repeated, and the undo gets no result. The provider must then ignore a
    /// call that comes late. Not for a pivot or retriable step.
    #[must_use]
    pub fn safe_undo(self) -> Self {
        Self { undo: Undo::Safe, ..self }
    }

    /// The step is parked if its call or undo was first tried longer ago. Default: 23 hours.
    ///
    /// # Panics
    /// If it is zero.
    #[must_use]
    pub fn key_lifetime(self, key_lifetime: Duration) -> Self {
        assert!(!key_lifetime.is_zero(), "key_lifetime must be positive");
        Self { key_lifetime, ..self }
    }

    /// The step is parked when its call or undo has failed this often in this process. Default: no limit.
    ///
    /// # Panics
    /// If it is zero.
    #[must_use]
    pub fn attempts(self, attempts: u32) -> Self {
        assert!(attempts > 0, "attempts must be positive");
        Self { attempts: Some(attempts), ..self }
    }

    /// An abort undoes the earlier steps while this one is parked.
    #[must_use]
    pub fn undo_earlier_when_parked(self) -> Self {
        Self { undo_earlier: true, ..self }
    }

    /// Sends a request to the provider, within the bounds.
    async fn attempt<V>(
        &self,
        key: String,
        since_ms: u64,
        ends_at_abort: bool,
        send: impl Future<Output = Result<V, ProviderError>>,
    ) -> Result<V, NotAnswered> {
        let park = |reason: &str| self.park(reason, ends_at_abort);
        let attempt = self.failures.lock().remove(&key).unwrap_or(0) + 1;
        if Duration::from_millis(now_ms().saturating_sub(since_ms)) > self.key_lifetime {
            let advice = "resolve the step by hand, or raise the key lifetime and retry";
            return Err(park(&format!("the key {key} has expired: {advice}")));
        }
        send.await.map_err(|error| {
            let mut causes = successors(Some(&*error as &dyn std::error::Error), |cause| cause.source());
            if let Some(DoNotRetry(reason)) = causes.find_map(|cause| cause.downcast_ref()) {
                return park(reason);
            }
            if let Some(attempts) = self.attempts {
                if attempt >= attempts {
                    return park(&format!("attempt {attempt} was the last: {error}"));
                }
                let mut failures = self.failures.lock();
                if failures.len() >= MAX_COUNTED {
                    failures.pop_first();
                }
                failures.insert(key, attempt);
            }
            unavailable(error)
        })
    }

    fn park(&self, reason: &str, ends_at_abort: bool) -> NotAnswered {
        let how = match (ends_at_abort, self.undo_earlier) {
            (true, _) => "_UNTIL_ABORT",
            (false, true) => "_AND_UNDO_EARLIER",
            (false, false) => "",
        };
        NotAnswered::Unavailable { what: format!("{MARKER}{how}: {reason}"), source: Some(Box::new(Parked)) }
    }

    async fn first_time(&self, asked: &Asked, record: u32) -> Result<u64, NotAnswered> {
        let now = now_ms();
        match self.write_once(asked, record, Some(Ok(now.to_string().into_bytes()))).await? {
            Ok(time) => String::from_utf8_lossy(&time).parse().map_err(unavailable),
            // Behind the horizon, the table takes no new record.
            Err(_) => Ok(now),
        }
    }

    async fn read(&self, asked: &Asked, record: u32) -> Result<Option<Answer>, NotAnswered> {
        match self.write_once(asked, record, None).await {
            Err(error) if std::error::Error::source(&error).is_some_and(|cause| cause.is::<NoRecord>()) => Ok(None),
            recorded => recorded.map(Some),
        }
    }

    /// Records `value` unless there is a record, and returns the record.
    async fn write_once(&self, asked: &Asked, record: u32, value: Option<Answer>) -> Result<Answer, NotAnswered> {
        let Settle { stamp, mut branch, resource, .. } = asked.about.clone();
        branch.number ^= record;
        let results = value.map(|value| {
            let (number, value) = value.map_or_else(|why| (REFUSED, why.to_wire().encode_to_vec()), |it| (DONE, it));
            StepResult { number, resource: resource.clone(), value }
        });
        let step = Some(StepContext { results: results.into_iter().collect(), ..StepContext::default() });
        let payload = Bytes::new();
        if asked.is_last && record == ANSWER {
            let request = OnePhase { stamp, branch, resource, payload, fence: false, step };
            return Ok(match self.table.commit_one_phase(request).await? {
                Conclusion::Committed(result) => Ok(result),
                Conclusion::Fenced(reason) => Err(reason.unwrap_or_else(cancelled)),
            });
        }
        let request =
            Prepare { stamp, branch, resource, payload, vote_timeout: Duration::ZERO, credential: None, step };
        let Voted { vote, reason, output } = self.table.prepare(request).await?;
        Ok(if vote == Vote::Refused { Err(reason.unwrap_or_else(cancelled)) } else { Ok(output.result) })
    }

    /// The step's answer. `intention` is the results of earlier steps, or why a step that has not begun never will.
    async fn answer(&self, asked: &Asked, intention: Answer) -> Result<Answer, NotAnswered> {
        let is_given_up = intention.is_err();
        let earlier = match self.write_once(asked, INTENTION, Some(intention)).await? {
            Ok(earlier) => earlier,
            Err(reason) => return Ok(Err(reason)),
        };
        let Intention { results, written_ms } = Intention::decode(earlier.as_slice()).map_err(unavailable)?;
        let since_ms = match written_ms {
            Some(time) => time,
            None => self.first_time(asked, CALL_TIME).await?,
        };
        // The last wait before the call, because an abort may be answered during any of them.
        if let Some(recorded) = self.read(asked, ANSWER).await? {
            return Ok(recorded);
        }
        if asked.is_rollback && self.undo != Undo::NeedsAnswer {
            if self.undo == Undo::Never {
                let step = asked.about.branch;
                tracing::warn!(%step, "the step may have happened: its saga is aborted, and it has no answer and no undo");
            }
            // The record bars further calls, and gives each attempt of the undo the same arguments.
            return self.write_once(asked, ANSWER, Some(Ok(Vec::new()))).await;
        }
        let earlier: Result<Vec<_>, _> = results.into_iter().map(StepResult::from_wire).collect();
        let step = StepCall::parse(asked.about.branch, &asked.about.payload, &earlier.map_err(unavailable)?);
        // Not a refusal: an earlier version of the service may have made the call.
        let step = step.map_err(|reason| unavailable(reason.text))?;
        let call = async {
            match self.handler.call(&step).await {
                Err(StepError::Refused(reason)) if asked.is_retriable => Err(reason.text.into()),
                Err(StepError::Refused(reason)) => Ok(Err(reason)),
                done => match reservation(done)? {
                    Reservation::Done(output) => Ok(Ok(output.result)),
                    // The call has taken effect, but its result cannot be kept. That is an error until the saga gives up.
                    Reservation::Refused(reason) if !is_given_up => Err(reason.text.into()),
                    Reservation::Unavailable(why) => Err(why.into()),
                    Reservation::NoRecord => Err(NoRecord.into()),
                    Reservation::Refused(_) | Reservation::Reserved | Reservation::ReadOnly => Ok(Ok(Vec::new())),
                },
            }
        };
        let answer = self.attempt(step.key(), since_ms, self.undo != Undo::NeedsAnswer, call).await?;
        self.write_once(asked, ANSWER, Some(answer)).await
    }

    /// The intention keeps the results of the earlier steps, because the message for an undo lacks them.
    fn intention(asked: &Asked, results: &[StepResult]) -> Answer {
        if asked.about.branch.number & INTENTION != 0 {
            return Err(Reason::refused("the number of an external step must be below 2^31", "", false));
        }
        StepCall::<H::Input>::parse(asked.about.branch, &asked.about.payload, &[])?;
        let results = results.iter().cloned().map(ToWire::to_wire).collect();
        let mut intention = Intention { results, written_ms: Some(now_ms()) };
        if intention.encoded_len() > StepOutput::MAX_RESULT {
            intention.written_ms = None;
        }
        let bytes = intention.encode_to_vec();
        if bytes.len() > StepOutput::MAX_RESULT {
            let text =
                format!("the results before it have {} bytes, and it keeps {}", bytes.len(), StepOutput::MAX_RESULT);
            return Err(Reason::refused(text, "RESULT_TOO_LONG", false));
        }
        Ok(bytes)
    }
}

#[tonic::async_trait]
impl<T: ResourceManager, H: ExternalHandler> ResourceManager for ExternalStep<T, H> {
    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        let Prepare { stamp, branch, resource, payload, step: Some(step), .. } = request else {
            let text = "it takes effect at once, so it can only be a step of a saga";
            return Ok(Voted::refused(Reason::refused(text, "NO_SAGA", false)));
        };
        let asked = Asked {
            about: Settle { stamp, branch, resource, payload },
            is_last: false,
            is_retriable: false,
            is_rollback: false,
        };
        let intention = Self::intention(&asked, &step.results);
        if intention.is_ok() && self.read(&asked, INTENTION).await?.is_none() {
            let call = StepCall::parse(branch, &asked.about.payload, &step.results);
            self.handler.connect(&call.map_err(|reason| unavailable(reason.text))?).await.map_err(unavailable)?;
        }
        let answer = self.answer(&asked, intention).await?;
        let done = |result| Voted { output: StepOutput { result, no_confirm: true }, ..Voted::PREPARED };
        Ok(answer.map_or_else(Voted::refused, done))
    }

    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.table.commit(request).await
    }

    async fn rollback(&self, about: Settle) -> Result<Settled, NotAnswered> {
        let asked = Asked { about, is_last: false, is_retriable: false, is_rollback: true };
        let answer = self.answer(&asked, Err(cancelled())).await?;
        if let Ok(result) = &answer
            && self.undo != Undo::Never
        {
            let step = StepCall::of_done_step(asked.about.branch, &asked.about.payload, result);
            let since_ms = self.first_time(&asked, UNDO_TIME).await?;
            self.attempt(step.undo_key(), since_ms, false, async { self.handler.undo(&step).await }).await?;
        }
        // A step that is undone has no answer any more, but keeps its intention.
        let has_begun = answer.is_ok() || matches!(self.read(&asked, INTENTION).await?, Some(Ok(_)));
        let settled = self.table.rollback(asked.about).await?;
        let remark = if has_begun { (self.undo == Undo::Never).then_some(NO_UNDO) } else { Some(NOT_RECORDED) };
        Ok(Settled { reason: settled.reason.or(remark.map(|text| Reason::refused(text, "", false))), ..settled })
    }

    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        if let Some(query) = Query::of(&request)? {
            return journal::list(&self.table, request, query).await;
        }
        let OnePhase { stamp, branch, resource, payload, fence, step } = request.clone();
        let StepContext { results, retriable, by_hand } = step.unwrap_or_default();
        let asked = Asked {
            about: Settle { stamp, branch, resource, payload },
            is_last: true,
            is_retriable: retriable,
            is_rollback: false,
        };
        if by_hand {
            drop(self.write_once(&asked, INTENTION, Some(Err(cancelled()))).await?);
            return self.table.commit_one_phase(request).await;
        }
        let intention = match if fence { Err(cancelled()) } else { Self::intention(&asked, &results) } {
            Err(reason) if retriable => return Err(unavailable(reason.text)),
            intention => intention,
        };
        let answer = self.answer(&asked, intention).await?;
        Ok(answer.map_or_else(|reason| Conclusion::Fenced(Some(reason)), Conclusion::Committed))
    }

    async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        self.table.recover(limit).await
    }
}

impl<T: fmt::Debug, H> fmt::Debug for ExternalStep<T, H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExternalStep").field("table", &self.table).finish_non_exhaustive()
    }
}

fn now_ms() -> u64 {
    SystemClock.now().as_millis()
}

fn cancelled() -> Reason {
    Reason::refused("the step was cancelled before its provider was called", "", true)
}

fn unavailable(why: impl fmt::Display) -> NotAnswered {
    NotAnswered::unavailable(why.to_string())
}
