//! Sagas: transactions whose branches run in an order and take effect at once. If one fails, those before it are undone.

use serde::{Deserialize, Serialize};

use crate::{BranchNumber, ResourceName};

/// What a branch does in a saga.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum StepKind {
    /// Takes effect at once, and is undone if the saga is aborted.
    #[default]
    Step,
    /// Runs after all steps, and decides the saga. It cannot be undone. A saga has at most one.
    Pivot,
    /// Runs after the saga has committed, and is repeated until it is done.
    Retriable,
}

/// How often a step is called again, and for how long. Zero means the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RetryPolicy {
    /// The pause after the first failed attempt, in milliseconds. It doubles with each attempt.
    pub first_pause_ms: u64,
    /// The longest pause, in milliseconds.
    pub longest_pause_ms: u64,
    /// The saga is aborted if the step is not done within this time, in milliseconds. It counts from the end of the steps
    /// before it. Zero means that only the time limit of the saga applies.
    pub give_up_after_ms: u64,
}

/// What a step returns when it is done.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StepOutput {
    /// For later steps and the client. At most [`StepOutput::MAX_RESULT`] bytes.
    pub result: Vec<u8>,
    /// The step needs no message after the saga has committed.
    pub no_confirm: bool,
}

impl StepOutput {
    /// The maximum length of a result, in bytes.
    pub const MAX_RESULT: usize = 65_535;
    /// No result, and a confirm if the saga commits.
    pub const NONE: Self = Self { result: Vec::new(), no_confirm: false };
}

/// What the participant of a step is told about its saga.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct StepContext {
    /// The results of the steps before it.
    pub results: Vec<StepResult>,
    /// The saga has committed, and the step cannot refuse.
    pub retriable: bool,
    /// With a fence: people did or undid the step. It must never run any more, and there is nothing to undo.
    pub by_hand: bool,
}

/// The result of a step, as later steps and the client receive it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct StepResult {
    pub number: BranchNumber,
    pub resource: ResourceName,
    pub value: Vec<u8>,
}
