//! What each step of a saga was given, did and returned: for the API, and in a shortened form for the history.

use bytes::Bytes;
use prost::Message;
use verdict_client::wire::ToWire as _;
use verdict_proto::v1::{self, StepDetails};
use verdict_protocol::{
    Branch, BranchNumber, ErrorKind, SagaRecord, Settlement, Skip, StepCall, StepKind, StepNotes, Vote,
};

use crate::{group::parking, web_steps::resolve_declared};

/// The bytes of inputs and results that the history keeps of one saga.
const KEPT_BYTES: usize = 8 << 10;
/// References are filled in only within this size, because the log waits while an ended saga is recorded.
const RESOLVED_BYTES: usize = 16 << 10;

/// What the history keeps of a saga besides its outcome.
#[derive(Message)]
pub(crate) struct KeptSaga {
    /// Empty if it has none.
    #[prost(string, tag = "1")]
    pub(crate) tenant: String,
    #[prost(message, repeated, tag = "2")]
    pub(crate) steps: Vec<StepDetails>,
    /// The steps that have changed nothing.
    #[prost(uint32, repeated, tag = "4")]
    pub(crate) read_only: Vec<BranchNumber>,
}

impl KeptSaga {
    /// Rows that releases up to 0.1.5 have stored have no kinds of errors, and name a skipped undo only in its text.
    pub(crate) fn read(row: &[u8]) -> Self {
        let mut saga = Self::decode(row).unwrap_or_default();
        let undos = saga.steps.iter_mut().filter_map(|step| step.settle.as_mut());
        for undo in undos.filter(|undo| undo.error_kind == 0) {
            if let Some(skip) = Skip::ALL.into_iter().find(|skip| skip.name() == undo.last_error) {
                undo.set_error_kind(skip.error_kind().to_wire());
            }
        }
        saga
    }
}

pub(crate) fn steps(record: &SagaRecord) -> Vec<StepDetails> {
    record.transaction.branches.iter().map(|(number, branch)| step(record, *number, branch)).collect()
}

/// An encoded [`KeptSaga`].
pub(crate) fn for_history(record: &SagaRecord) -> Vec<u8> {
    let mut steps = steps(record);
    let mut values: Vec<&mut Bytes> = steps.iter_mut().flat_map(|step| [&mut step.input, &mut step.result]).collect();
    values.sort_by_key(|value| value.len());
    // Each gets an equal share of what the shorter ones have left.
    let mut left = KEPT_BYTES;
    for (sharing, value) in (1..=values.len()).rev().zip(values) {
        value.truncate(left / sharing);
        left -= value.len();
    }
    let tenant = record.transaction.tenant.as_ref().map(ToString::to_string).unwrap_or_default();
    let read_only = record.transaction.branches.iter().filter(|(_, step)| step.vote == Some(Vote::ReadOnly));
    KeptSaga { tenant, steps, read_only: read_only.map(|(number, _)| *number).collect() }.encode_to_vec()
}

fn step(record: &SagaRecord, number: BranchNumber, branch: &Branch) -> StepDetails {
    let saga = record.transaction.saga.as_ref();
    let kind = saga.map_or(StepKind::Step, |saga| saga.kind(number));
    let mut run = record.call(number, false).map(call);
    let (result, result_bytes) = record.result(number);
    let length = |bytes: usize| u32::try_from(bytes).unwrap_or(u32::MAX);
    let has_refused = branch.vote == Some(Vote::Refused);
    let notes = StepNotes::of(record, number);
    let mut settle = record.call(number, true).map(call);
    if let Some(skip) = notes.skip {
        let started_ms = record.transaction.began_at.as_millis();
        let call = settle.get_or_insert(v1::StepCall { started_ms, ..v1::StepCall::default() });
        (call.attempts, call.last_error) = (0, skip.name().into());
        call.set_error_kind(skip.error_kind().to_wire());
    } else if let Some(parked) = notes.parking.filter(|it| it.holds(&record.transaction, number)) {
        let call = if parked.after_decision && kind == StepKind::Step { &mut settle } else { &mut run };
        let call = call.get_or_insert(v1::StepCall {
            started_ms: parked.at.as_millis(),
            attempts: 1,
            ..v1::StepCall::default()
        });
        call.last_error = parking::describe(parked);
        call.set_error_kind(ErrorKind::Parked.to_wire());
    }
    let input = resolved_input(record, number, &branch.payload).unwrap_or_else(|| branch.payload.clone());
    StepDetails {
        number,
        resource: branch.resource.to_string(),
        kind: kind.to_wire().into(),
        input_bytes: length(input.len()),
        input,
        result: Bytes::copy_from_slice(result),
        result_bytes: length(result_bytes),
        // The votes before a refusal need not be in the log.
        done: !has_refused
            && (branch.vote.is_some() || run.as_ref().is_some_and(|run| run.attempts > 0 && run.ended_ms > 0)),
        run,
        settle,
        refusal: has_refused.then(|| branch.reason.clone().map(|reason| reason.to_wire()).unwrap_or_default()),
        settlement: branch.settlement.map_or(v1::Settlement::Unspecified, Settlement::to_wire).into(),
        by_hand: saga.is_some_and(|saga| saga.is_by_hand(number)),
    }
}

/// The payload with the values of its declared references, once they are known.
fn resolved_input(record: &SagaRecord, number: BranchNumber, payload: &Bytes) -> Option<Bytes> {
    let references = StepNotes::of(record, number).references?;
    let bytes = payload.len() + record.transaction.branches.keys().map(|step| record.result(*step).1).sum::<usize>();
    let results = (bytes <= RESOLVED_BYTES).then(|| record.transaction.results_before(number))?;
    resolve_declared(payload, references, &results).ok().filter(|input| input.len() <= RESOLVED_BYTES)
}

fn call(StepCall { started_at, ended_at, attempts, last_error }: StepCall) -> v1::StepCall {
    let ended_ms = ended_at.unwrap_or_default().as_millis();
    let error_kind = if last_error.is_empty() { 0 } else { ErrorKind::Other.to_wire().into() };
    v1::StepCall { started_ms: started_at.as_millis(), ended_ms, attempts, last_error: last_error.into(), error_kind }
}
