//! Sagas with the inputs and results of their steps.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Value, value::RawValue};
use verdict_client::{CallError, HistoryQuery, RefusalCode, SagaStatus, Verdict};

use super::transaction::{BranchView, ReasonView, TransactionView, view};

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Saga")]
pub(crate) struct SagaView {
    xid: String,
    /// Null once the saga has ended, unless it was found by its key.
    key: Option<String>,
    /// `VOTING` while its steps run, `DELEGATED` while its pivot does, then `DECIDED`, and `ENDED` when nothing is left to do.
    state: &'static str,
    outcome: Option<&'static str>,
    reason: Option<ReasonView>,
    age_ms: u64,
    /// Empty once the saga has ended.
    steps: Vec<StepView>,
    /// What the steps have returned, by their number.
    results: BTreeMap<u32, Data>,
    /// The saga has ended, and its results were too long to keep.
    results_dropped: bool,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "SagaStep")]
struct StepView {
    #[serde(flatten)]
    status: BranchView,
    /// Null if it is empty, or the caller is a reader.
    payload: Option<Data>,
}

/// JSON as it was sent. Anything else is a string.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(untagged)]
enum Data {
    Json(#[schemars(with = "Value")] Box<RawValue>),
    Text(String),
}

impl Data {
    fn of(bytes: &[u8]) -> Self {
        serde_json::from_slice(bytes).map_or_else(|_| Self::Text(String::from_utf8_lossy(bytes).into()), Self::Json)
    }
}

impl From<SagaStatus> for SagaView {
    fn from(SagaStatus { transaction, key, inputs, results_dropped, .. }: SagaStatus) -> Self {
        let results = transaction.results.iter().map(|(number, value)| (*number, Data::of(value))).collect();
        let TransactionView { xid, state, outcome, reason, age_ms, branches, .. } = view(transaction);
        let step = |status: BranchView| {
            let input = inputs.iter().find(|(number, payload)| *number == status.number && !payload.is_empty());
            StepView { status, payload: input.map(|(_, payload)| Data::of(payload)) }
        };
        let steps = branches.into_iter().map(step).collect();
        Self { xid, key, state, outcome, reason, age_ms, steps, results, results_dropped }
    }
}

/// Finds the latest saga with this key.
pub(crate) async fn find_by_key(cluster: &Verdict, key: &str) -> Result<SagaStatus, CallError> {
    let mut saga = search(cluster, key).await?;
    saga.key = Some(key.to_owned());
    Ok(saga)
}

/// An aborted saga frees its key when it ends, so then only the history knows it.
async fn search(cluster: &Verdict, key: &str) -> Result<SagaStatus, CallError> {
    match cluster.find_saga(key).await {
        Err(error) if error.code() == Some(RefusalCode::UnknownTransaction) => {}
        found => return found,
    }
    let query = HistoryQuery { text: Some(key.to_owned()), sagas: true, limit: 1_000, ..HistoryQuery::default() };
    let (ended, which) = match cluster.history(query).await {
        Err(error) if error.code() == Some(RefusalCode::Forbidden) => (Vec::new(), "open or committed saga"),
        page => (page?.transactions, "saga"),
    };
    match ended.iter().find(|saga| saga.key.as_ref().is_some_and(|its| its.as_str() == key)) {
        Some(saga) => cluster.saga_status(saga.xid).await,
        None => {
            Err(CallError::Refused { code: RefusalCode::UnknownTransaction, text: format!("no {which} has this key") })
        }
    }
}
