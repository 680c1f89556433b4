//! What each step of a saga was given, did and returned.

use bytes::Bytes;
use verdict_proto::v1;
use verdict_types::{BranchNumber, ErrorKind, LogTime, Reason, Settlement, StepKind};

use crate::wire::{FromWire, WireError};

/// A step of a saga, open or ended.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StepDetails {
    pub number: BranchNumber,
    pub resource: String,
    pub kind: StepKind,
    /// Empty for a caller with the role `reader`. The history cuts long inputs and results.
    pub input: Bytes,
    pub result: Bytes,
    /// The length of the whole input.
    pub input_bytes: usize,
    /// The length of the whole result.
    pub result_bytes: usize,
    /// None if the step's turn has not come.
    pub run: Option<StepAttempts>,
    /// The undo, or the confirm if the saga has committed.
    pub settle: Option<StepAttempts>,
    /// Whether it has taken effect, as far as the cluster knows.
    pub done: bool,
    pub refusal: Option<Reason>,
    pub settlement: Option<Settlement>,
    pub by_hand: bool,
}

/// A call of a step with all its attempts, or the wait for a signal or timer.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StepAttempts {
    pub started_at: LogTime,
    /// None if there was no reply.
    pub ended_at: Option<LogTime>,
    /// 0 for a signal or timer. The latest attempts of a leader that died may be missing.
    pub attempts: u32,
    pub last_error: Option<String>,
    /// If there is an error: what it means.
    pub error_kind: ErrorKind,
}

impl FromWire<v1::StepDetails> for StepDetails {
    fn from_wire(wire: v1::StepDetails) -> Result<Self, WireError> {
        let attempts = |call: v1::StepCall| StepAttempts {
            started_at: LogTime::from_millis(call.started_ms),
            ended_at: (call.ended_ms != 0).then(|| LogTime::from_millis(call.ended_ms)),
            attempts: call.attempts,
            error_kind: crate::wire::error_kind(call.error_kind),
            last_error: Some(call.last_error).filter(|error| !error.is_empty()),
        };
        Ok(Self {
            number: wire.number,
            resource: wire.resource,
            kind: StepKind::from_wire(wire.kind)?,
            input: wire.input,
            result: wire.result,
            input_bytes: wire.input_bytes as usize,
            result_bytes: wire.result_bytes as usize,
            run: wire.run.map(attempts),
            settle: wire.settle.map(attempts),
            done: wire.done,
            refusal: wire.refusal.map(Reason::from_wire).transpose()?,
            settlement: (wire.settlement != 0).then(|| Settlement::from_wire(wire.settlement)).transpose()?,
            by_hand: wire.by_hand,
        })
    }
}
