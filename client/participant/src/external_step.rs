//! [`ExternalStep`]: a step whose effect is outside the database, at a provider that supports idempotency keys.
//!
//! ```text
//!   do     record the intention ─▶ call the provider with the step's key ─▶ record its answer
//!   undo   record "cancelled" instead of the intention ── too late? ─▶ get the answer as above ─▶ undo it ─▶ record that
//! ```
//!
//! The records are branches of an ordinary branch table, where the first value that is written stands. The intention has the
//! step's number with bit 31 set.

use std::{fmt, time::Duration};

use bytes::Bytes;
use prost::Message as _;
use serde::de::DeserializeOwned;
use verdict_client::{
    wire::{FromWire as _, ToWire},
    with_causes,
};
use verdict_proto::v1;
use verdict_types::{BranchId, Conclusion, Reason, StepOutput, StepResult, Vote};

use crate::{
    Done, NotAnswered, OnePhase, Prepare, Reservation, ResourceManager, Settle, Settled, StepCall, StepContext,
    StepError, Voted, step::reservation,
};

const INTENTION: u32 = 1 << 31;
/// What [`Journal`] records for a value with this number.
const DONE: u32 = 0;
const REFUSED: u32 = 1;
const NO_RECORD: &str = "the provider's answer is not recorded";

/// Why a provider has not answered. The call is repeated with the same key.
pub type ProviderError = Box<dyn std::error::Error + Send + Sync>;

/// The two calls to a provider. Both can be repeated and can overlap, so the provider must recognize their keys.
#[tonic::async_trait]
pub trait ExternalHandler: Send + Sync + 'static {
    /// What the client asks for, as JSON.
    type Input: DeserializeOwned + Send + Sync;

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

/// The handler of the branch table of an [`ExternalStep`]. It only records.
#[derive(Clone, Copy, Debug, Default)]
pub struct Journal;

impl Journal {
    /// The value to record comes in the place of the results of earlier steps. Without one, the call only reads.
    pub(crate) fn record(values: &[StepResult]) -> Reservation {
        match values {
            [StepResult { number: DONE, value, .. }] => {
                Reservation::Done(StepOutput { result: value.clone(), no_confirm: true })
            }
            [StepResult { value, .. }] => {
                let reason = v1::Reason::decode(value.as_slice()).ok().and_then(|it| Reason::from_wire(it).ok());
                Reservation::Refused(reason.unwrap_or_else(cancelled))
            }
            _ => Reservation::Unavailable(NO_RECORD.to_owned()),
        }
    }
}

/// A participant for steps, pivots and retriable steps that call a provider, such as a payment service.
///
/// An undo never finds "no such charge" while the charge is still on its way: it repeats the call until the provider answers,
/// and then undoes it. No database transaction is open during a call.
pub struct ExternalStep<T, H> {
    table: T,
    handler: H,
}

/// A message of the cluster. `is_last` for a pivot or retriable step, which cannot be undone.
struct Asked {
    about: Settle,
    is_last: bool,
    is_retriable: bool,
}

type Answer = Result<Vec<u8>, Reason>;

impl<T: ResourceManager, H: ExternalHandler> ExternalStep<T, H> {
    /// `table` is a branch table of any database, opened with [`Journal`] as its handler.
    pub fn new(table: T, handler: H) -> Self {
        Self { table, handler }
    }

    /// Records `value` unless there is a record, and returns the record.
    async fn write_once(
        &self,
        asked: &Asked,
        is_intention: bool,
        value: Option<Answer>,
    ) -> Result<Answer, NotAnswered> {
        let Settle { stamp, mut branch, resource, .. } = asked.about.clone();
        branch.number |= if is_intention { INTENTION } else { 0 };
        let results = value.map(|value| {
            let (number, value) = value.map_or_else(|why| (REFUSED, why.to_wire().encode_to_vec()), |it| (DONE, it));
            StepResult { number, resource: resource.clone(), value }
        });
        let (step, payload) =
            (Some(StepContext { results: results.into_iter().collect(), ..StepContext::default() }), Bytes::new());
        if asked.is_last && !is_intention {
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
        let earlier = match self.write_once(asked, true, Some(intention)).await? {
            Ok(earlier) => earlier,
            Err(reason) => return Ok(Err(reason)),
        };
        match self.write_once(asked, false, None).await {
            Err(error) if with_causes(&error).contains(NO_RECORD) => {}
            recorded => return recorded,
        }
        let earlier = v1::StepContext::decode(earlier.as_slice()).map_err(unavailable)?;
        let earlier: Result<Vec<_>, _> = earlier.results.into_iter().map(StepResult::from_wire).collect();
        let step = StepCall::parse(asked.about.branch, &asked.about.payload, &earlier.map_err(unavailable)?);
        // Not a refusal: an earlier version of the service may have made the call.
        let answer = match self.handler.call(&step.map_err(|reason| unavailable(reason.text))?).await {
            Err(StepError::Refused(reason)) if asked.is_retriable => return Err(unavailable(reason.text)),
            Err(StepError::Refused(reason)) => Err(reason),
            done => match reservation(done).map_err(unavailable)? {
                Reservation::Done(output) => Ok(output.result),
                // The call has taken effect, but its result cannot be kept. That is an error until the saga gives up.
                Reservation::Refused(reason) if !is_given_up => return Err(unavailable(reason.text)),
                Reservation::Unavailable(why) => return Err(unavailable(why)),
                Reservation::Refused(_) | Reservation::Reserved | Reservation::ReadOnly => Ok(Vec::new()),
            },
        };
        self.write_once(asked, false, Some(answer)).await
    }

    /// The intention keeps the results of the earlier steps, because the message for an undo lacks them.
    fn intention(asked: &Asked, results: Vec<StepResult>) -> Answer {
        if asked.about.branch.number & INTENTION != 0 {
            return Err(Reason::refused("the number of an external step must be below 2^31", "", false));
        }
        StepCall::<H::Input>::parse(asked.about.branch, &asked.about.payload, &[])?;
        let results = results.into_iter().map(ToWire::to_wire).collect();
        let bytes = v1::StepContext { results, ..v1::StepContext::default() }.encode_to_vec();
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
        let asked = Asked { about: Settle { stamp, branch, resource, payload }, is_last: false, is_retriable: false };
        let answer = self.answer(&asked, Self::intention(&asked, step.results)).await?;
        let done = |result| Voted { output: StepOutput { result, no_confirm: true }, ..Voted::PREPARED };
        Ok(answer.map_or_else(Voted::refused, done))
    }

    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.table.commit(request).await
    }

    async fn rollback(&self, about: Settle) -> Result<Settled, NotAnswered> {
        let asked = Asked { about, is_last: false, is_retriable: false };
        if let Ok(result) = self.answer(&asked, Err(cancelled())).await? {
            let step = StepCall::of_done_step(asked.about.branch, &asked.about.payload, &result);
            self.handler.undo(&step).await.map_err(unavailable)?;
        }
        self.table.rollback(asked.about).await
    }

    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        let OnePhase { stamp, branch, resource, payload, fence, step } = request.clone();
        let StepContext { results, retriable, by_hand } = step.unwrap_or_default();
        let asked =
            Asked { about: Settle { stamp, branch, resource, payload }, is_last: true, is_retriable: retriable };
        if by_hand {
            drop(self.write_once(&asked, true, Some(Err(cancelled()))).await?);
            return self.table.commit_one_phase(request).await;
        }
        let intention = match if fence { Err(cancelled()) } else { Self::intention(&asked, results) } {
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

fn cancelled() -> Reason {
    Reason::refused("the step was cancelled before its provider was called", "", true)
}

fn unavailable(why: impl fmt::Display) -> NotAnswered {
    NotAnswered::unavailable(why.to_string())
}

#[cfg(feature = "sqlite")]
impl crate::sqlite::Handler for Journal {
    fn reserve(&mut self, _: &rusqlite::Connection, _: BranchId, _: &[u8]) -> rusqlite::Result<Reservation> {
        Ok(Self::record(&[]))
    }

    fn run_step(
        &mut self,
        _: &rusqlite::Connection,
        _: BranchId,
        _: &[u8],
        values: &[StepResult],
    ) -> rusqlite::Result<Reservation> {
        Ok(Self::record(values))
    }

    fn confirm(&mut self, _: &rusqlite::Connection, _: BranchId, _: &[u8]) -> rusqlite::Result<()> {
        Ok(())
    }

    fn cancel(&mut self, _: &rusqlite::Connection, _: BranchId, _: &[u8]) -> rusqlite::Result<()> {
        Ok(())
    }
}
