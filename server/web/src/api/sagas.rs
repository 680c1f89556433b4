//! The operations for sagas.

use std::{collections::BTreeMap, time::Duration};

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, value::RawValue};
use tokio::time::timeout;
use verdict_admin::views::{saga::SagaView, states::PIVOT_IS_DECIDING};
use verdict_client::{CallError, Saga, SagaStatus, SagaStep, Signal, State, Verdict, Xid};

use super::{
    Reply,
    route::{Request, Route},
};
use crate::common::{
    problem::Problem,
    requests::{Nothing, Rollback, Span},
};

const DEFAULT_WAIT: Duration = Duration::from_secs(10);
const MAX_WAIT: Duration = Duration::from_secs(300);
const LARGE_STATUS_TIME: Duration = Duration::from_secs(30);

pub(super) fn routes() -> [Route; 5] {
    [
        Route::post_exact("/v1/sagas", "Start a saga, and wait a while for its outcome.", start).with_key(),
        Route::get("/v1/sagas", "Find the latest saga with an idempotency key.", find),
        Route::get("/v1/sagas/{xid}", "Show a saga.", show),
        Route::post("/v1/sagas/{xid}/cancel", "Abort a saga, unless it has committed.", cancel),
        Route::post_exact("/v1/sagas/{xid}/signal", "Approve or reject a step that is a signal.", signal),
    ]
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewSaga {
    /// Numbered from 1. The steps come first, then the pivot, then the retriable steps.
    steps: Vec<NewStep>,
    /// The saga is aborted if its steps are not done within this time. Default: `1m`.
    time_limit: Option<Span>,
    /// Undo all steps side by side, instead of the last one first.
    undo_at_once: Option<bool>,
    /// The `Idempotency-Key` stays taken after ABORTED too, so a repeated request gets that outcome. By default it runs
    /// the saga again.
    keep_aborted: Option<bool>,
    /// How long the reply waits for the outcome. Default: `10s`; at most `5m`.
    wait: Option<Span>,
}

#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewStep {
    resource: String,
    /// Any JSON. The participant gets it as it is written here.
    #[schemars(with = "Option<Value>")]
    payload: Option<Box<RawValue>>,
    /// Instead of `payload`, for a participant that expects plain text.
    payload_text: Option<String>,
    /// For a web service: values of earlier results that are put into the payload. `{"charge": "1/id"}` sets its field
    /// `charge` to the `id` that step 1 has returned. With this, or as text, a payload is not searched for `$result`.
    references: Option<BTreeMap<String, String>>,
    /// Default: `STEP`.
    kind: Option<Kind>,
    /// The numbers of the steps that it follows. Default: the step before it.
    after: Option<Vec<u32>>,
    /// The saga is aborted if the step is not done this long after its turn has come.
    give_up_after: Option<Span>,
    /// The pause after the first error. Default: `50ms`.
    first_pause: Option<Span>,
    /// Default: `2s`; at most `1m`.
    longest_pause: Option<Span>,
}

#[derive(Clone, Copy, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "UPPERCASE")]
#[schemars(rename = "StepKind")]
enum Kind {
    #[serde(alias = "step")]
    Step,
    #[serde(alias = "pivot")]
    Pivot,
    #[serde(alias = "retriable")]
    Retriable,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Find {
    /// Required.
    key: String,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Signal")]
struct NewSignal {
    /// False rejects, which aborts the saga.
    approve: bool,
    /// May be left out if the saga has one signal.
    step: Option<u32>,
    /// Of an approval: any JSON, for later steps. At most 65,535 bytes.
    #[schemars(with = "Option<Value>")]
    result: Option<Box<RawValue>>,
    /// Of a rejection.
    reason: Option<String>,
}

impl NewStep {
    fn add_to(self, saga: &mut Saga) -> Result<(), String> {
        let must_stay_text = self.payload_text.as_ref().is_some_and(|text| text.contains("$result"));
        let payload = match (self.payload, self.payload_text) {
            (Some(_), Some(_)) => return Err("has both payload and payload_text".to_owned()),
            (json, text) => json.map(|json| json.get().to_owned()).or(text).unwrap_or_default(),
        };
        let [give_up, first, longest] =
            [self.give_up_after, self.first_pause, self.longest_pause].map(|time| time.unwrap_or_default().0);
        let mut step = SagaStep::raw(self.resource, payload.into()).give_up_after(give_up).pauses(first, longest);
        if let Some(references) = self.references.or(must_stay_text.then(BTreeMap::new)) {
            step = step.references(references.iter().map(|(to, source)| (to.as_str(), source.as_str())));
        }
        if let Some(after) = self.after {
            step = step.after(after);
        }
        let added = match self.kind.unwrap_or(Kind::Step) {
            Kind::Step => saga.step(step),
            Kind::Pivot => saga.pivot(step),
            Kind::Retriable => saga.retriable(step),
        };
        added.map(drop).map_err(|error| error.to_string())
    }
}

fn plan(cluster: &Verdict, key: &str, input: &NewSaga) -> Reply<Saga> {
    let mut saga = cluster.saga(key);
    if let Some(Span(limit)) = input.time_limit {
        if limit.is_zero() {
            return Err(Problem::invalid("time_limit: must be above 0"));
        }
        saga = saga.time_limit(limit);
    }
    if input.undo_at_once == Some(true) {
        saga = saga.undo_at_once();
    }
    if input.keep_aborted == Some(true) {
        saga = saga.keep_aborted();
    }
    for (place, step) in input.steps.iter().cloned().enumerate() {
        step.add_to(&mut saga).map_err(|problem| Problem::invalid(format!("steps[{place}]: {problem}")))?;
    }
    Ok(saga)
}

async fn start(request: Request, input: NewSaga) -> Reply<SagaView> {
    let wait = input.wait.map_or(DEFAULT_WAIT, |wait| wait.0);
    if wait > MAX_WAIT {
        return Err(Problem::invalid("wait: at most 5m. Ask for the outcome later, or follow /v1/watch"));
    }
    let cluster = &request.visitor.cluster;
    let started = loop {
        let saga = plan(cluster, request.key.as_deref().unwrap_or_default(), &input)?;
        match saga.start().await {
            Err(error) if error.is_misdated() => {}
            started => break started.map_err(|error| Problem::from(error).about(saga.xid()))?,
        }
    };
    if !wait.is_zero() {
        // The status shows how far it has come.
        drop(timeout(wait, started.outcome()).await);
    }
    let about = |error: CallError| Problem::from(error).about(started.xid());
    Ok(started.status().await.map_err(about)?.into())
}

async fn find(request: Request, Find { key }: Find) -> Reply<SagaView> {
    let key = key.as_str();
    read_status(request.visitor.cluster, |cluster| async move { cluster.find_saga_details(key).await }).await
}

async fn show(request: Request, _: Nothing) -> Reply<SagaView> {
    let xid = request.xid()?;
    read_status(request.visitor.cluster, |cluster| async move { cluster.saga_details(xid).await }).await
}

/// A status has the saga's payloads, so over a narrow link it may not arrive within a usual attempt. An outage must still be
/// reported soon. So only a cluster that serves is asked again, with more time.
async fn read_status<F>(cluster: Verdict, read: impl Fn(Verdict) -> F) -> Reply<SagaView>
where
    F: Future<Output = Result<SagaStatus, CallError>>,
{
    let status = read(cluster.clone()).await;
    let is_late = status.as_ref().is_err_and(CallError::is_timeout);
    if is_late && cluster.cluster_status().await.is_ok_and(|it| it.not_serving.is_none()) {
        return Ok(read(cluster.with_more_time(LARGE_STATUS_TIME)).await?.into());
    }
    Ok(status?.into())
}

async fn cancel(request: Request, input: Rollback) -> Reply<SagaView> {
    let xid = request.xid()?;
    let saga = cancel_saga(&request.visitor.cluster, xid, &input.reason).await?;
    saga.map(Into::into).ok_or_else(|| Problem::unknown(PIVOT_IS_DECIDING).about(xid))
}

/// Returns the saga with its outcome, or None while its pivot is deciding.
async fn cancel_saga(cluster: &Verdict, xid: Xid, reason: &str) -> Result<Option<SagaStatus>, Problem> {
    // A rollback would record an outcome for a mistyped xid.
    cluster.saga_status(xid).await?;
    let about = |error: CallError| Problem::from(error).about(xid);
    let cancelled = cluster.resume(xid).rollback(reason).await;
    let saga = cluster.saga_status(xid).await.map_err(about)?;
    match cancelled {
        Err(CallError::Unknown { .. }) if saga.transaction.state == State::Delegated => Ok(None),
        Err(CallError::Unknown { .. }) if saga.transaction.decision.is_some() => Ok(Some(saga)),
        cancelled => cancelled.map(|_| Some(saga)).map_err(about),
    }
}

async fn signal(request: Request, input: NewSignal) -> Reply<SagaView> {
    let signal = match (input.approve, input.result, input.reason) {
        (true, result, None) => Signal::Approve(result.map(|json| json.get().into()).unwrap_or_default()),
        (false, None, reason) => Signal::Reject(reason.unwrap_or_default()),
        _ => return Err(Problem::invalid("only an approval has a result, and only a rejection a reason")),
    };
    let xid = request.xid()?;
    let status = request.visitor.cluster.signal(xid, input.step, signal).await;
    Ok(status.map_err(|error| Problem::from(error).about(xid))?.into())
}
