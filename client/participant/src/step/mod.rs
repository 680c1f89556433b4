//! Typed steps of sagas: what a step's code receives and returns, for all databases.

use serde::{Serialize, de::DeserializeOwned};
use thiserror::Error;
use verdict_types::{BranchId, BranchNumber, Reason, StepOutput, StepResult, check_finite};

use crate::Reservation;

/// A call of a saga's step.
#[derive(Clone, Debug)]
pub struct StepCall<I> {
    /// The step: its saga, and its number there.
    pub branch: BranchId,
    /// What the client asked for.
    pub input: I,
    results: Vec<StepResult>,
    own_result: Vec<u8>,
}

/// What a step returns when it is done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Done {
    /// JSON, or why the value has no such form.
    result: Option<Result<Vec<u8>, String>>,
    confirm: bool,
}

/// Why a step is not done.
#[derive(Debug, Error)]
pub enum StepError<E> {
    /// For a business reason, so the saga is aborted. A retriable step cannot refuse: it is repeated.
    #[error("refused: {}", .0.text)]
    Refused(Reason),
    /// It is not possible now, for example because a provider does not reply. The step is repeated.
    #[error("{0}")]
    Unavailable(String),
    /// The database's error. The step is repeated, unless the database has rejected the work, for example because of a
    /// constraint.
    #[error(transparent)]
    Database(E),
}

impl<E> StepError<E> {
    /// Refuses for a business reason: a text for people, and a code for programs.
    pub fn refused(text: impl Into<String>, code: impl Into<String>) -> Self {
        Self::Refused(Reason::refused(text, code, false))
    }
}

impl<E> From<E> for StepError<E> {
    fn from(error: E) -> Self {
        Self::Database(error)
    }
}

impl Done {
    /// Without a result.
    #[must_use]
    pub fn nothing() -> Self {
        Self::default()
    }

    /// With a result for later steps and the client. It is written as JSON, at most [`StepOutput::MAX_RESULT`] bytes.
    ///
    /// A value that JSON cannot hold, such as NaN or a map with composite keys, refuses the step with `RESULT_NOT_JSON`.
    pub fn with(result: &impl Serialize) -> Self {
        let json = check_finite(result).and_then(|()| serde_json::to_vec(result));
        Self { result: Some(json.map_err(|error| error.to_string())), confirm: false }
    }

    /// Asks for `confirm` after the saga has committed, to clear a pending mark.
    #[must_use]
    pub fn and_confirm(self) -> Self {
        Self { confirm: true, ..self }
    }
}

impl<I: DeserializeOwned> StepCall<I> {
    /// Reads the input. One that cannot be read is refused: a newer client may ask for what this service does not know.
    pub(crate) fn parse(branch: BranchId, payload: &[u8], results: &[StepResult]) -> Result<Self, Reason> {
        match serde_json::from_slice(payload) {
            Ok(input) => Ok(Self { branch, input, results: results.to_vec(), own_result: Vec::new() }),
            Err(error) => {
                let text = format!("the service does not know the step's input: {error}");
                Err(Reason::refused(text, "UNKNOWN_INPUT", false))
            }
        }
    }
}

impl<I: DeserializeOwned> StepCall<I> {
    /// For a step that is done, so its input was readable before.
    ///
    /// # Panics
    /// If it is not any more: the service has to keep reading the inputs of steps that are not settled yet. The branch table
    /// then answers nothing, and the call is repeated.
    pub(crate) fn of_done_step(branch: BranchId, payload: &[u8], result: &[u8]) -> Self {
        let call = Self::parse(branch, payload, &[])
            .unwrap_or_else(|reason| panic!("step {branch} was done before, but now {}", reason.text));
        Self { own_result: result.to_vec(), ..call }
    }
}

impl<I> StepCall<I> {
    /// The same for every call of this step: hand it to other services and providers as their idempotency key.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{}/{}", self.branch.xid, self.branch.number)
    }

    /// The same for the compensation.
    #[must_use]
    pub fn undo_key(&self) -> String {
        format!("{}/undo", self.key())
    }

    /// The result of an earlier step, if it returned one of this type. None in `undo` and `confirm`.
    #[must_use]
    pub fn result<T: DeserializeOwned>(&self, step: BranchNumber) -> Option<T> {
        serde_json::from_slice(self.raw_result(step)?).ok()
    }

    /// The exact bytes of [`StepCall::result`], JSON or not.
    #[must_use]
    pub fn raw_result(&self, step: BranchNumber) -> Option<&[u8]> {
        self.results.iter().find(|result| result.number == step).map(|result| result.value.as_slice())
    }

    /// In `undo` and `confirm`: the result of this step, if it returned one of this type.
    #[must_use]
    pub fn own_result<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_slice(self.raw_own_result()?).ok()
    }

    /// The exact bytes of [`StepCall::own_result`].
    #[must_use]
    pub fn raw_own_result(&self) -> Option<&[u8]> {
        Some(self.own_result.as_slice()).filter(|result| !result.is_empty())
    }
}

/// Turns the answer of a step's code into the branch table's.
pub(crate) fn reservation<E>(result: Result<Done, StepError<E>>) -> Result<Reservation, E> {
    match result {
        Ok(Done { result, confirm }) => {
            let result = match result.transpose() {
                Ok(result) => result.unwrap_or_default(),
                Err(why) => {
                    let text = format!("its result cannot be written as JSON: {why}");
                    return Ok(Reservation::Refused(Reason::refused(text, "RESULT_NOT_JSON", false)));
                }
            };
            if result.len() > StepOutput::MAX_RESULT {
                let text =
                    format!("its result has {} bytes, at most {} are kept", result.len(), StepOutput::MAX_RESULT);
                return Ok(Reservation::Refused(Reason::refused(text, "RESULT_TOO_LONG", false)));
            }
            Ok(Reservation::Done(StepOutput { result, no_confirm: !confirm }))
        }
        Err(StepError::Refused(reason)) => Ok(Reservation::Refused(reason)),
        Err(StepError::Unavailable(why)) => Ok(Reservation::Unavailable(why)),
        Err(StepError::Database(error)) => Err(error),
    }
}
