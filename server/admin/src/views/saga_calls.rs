//! What happened in a saga, call by call, in the order in which the calls began.

use schemars::JsonSchema;
use serde::Serialize;
use verdict_client::{ErrorKind, Outcome, Reason, SagaStatus, StepAttempts, StepDetails};
use verdict_protocol::{NEVER_SENT, Skip};

/// The call that does a step, undoes it or confirms it. For a signal or timer: the wait.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[schemars(rename = "SagaCall")]
pub struct CallView {
    pub step: u32,
    pub resource: String,
    /// `run`, `undo`, `confirm`, or `prevent`: the undo of a step without a recorded call, which an earlier leader may have sent.
    pub action: &'static str,
    /// `not started`, `running`, `waiting`, `failing`, `parked`, `done`, `refused`, `given up`, `never sent`,
    /// `may have happened`, `has no undo`, `has only read` or `by hand`.
    pub state: &'static str,
    pub started_ms: Option<u64>,
    pub ended_ms: Option<u64>,
    /// 0 for a signal or timer. The latest attempts of a leader that died may be missing.
    pub attempts: u32,
    /// As text. A reader gets only the length, and the history cuts long values.
    pub input: Option<String>,
    pub result: Option<String>,
    /// Why the step refused, or else the error of the last attempt that failed.
    pub error: Option<String>,
}

/// Empty unless the status has details. Steps that have not started come last.
pub fn calls(saga: &SagaStatus) -> Vec<CallView> {
    let outcome = saga.transaction.decision.as_ref().map(|decision| decision.outcome);
    let settling = if outcome == Some(Outcome::Aborted) { "undo" } else { "confirm" };
    let runs = saga.steps.iter().map(|step| run(step, outcome, rejection(saga, step)));
    // Undos within one millisecond began with the last step.
    let settled = saga.steps.iter().rev().filter(|step| skip(step).is_none()).filter_map(|step| {
        let action = if settling == "undo" && step.run.is_none() && !step.done { "prevent" } else { settling };
        let view = call(step, action, Some(step.settle.as_ref()?));
        Some(CallView { state: if step.by_hand { "by hand" } else { view.state }, ..view })
    });
    let mut calls: Vec<CallView> = runs.chain(settled).collect();
    calls.sort_by_key(|call| call.started_ms.unwrap_or(u64::MAX));
    calls
}

/// Why a web step of an aborted saga got no undo.
fn skip(step: &StepDetails) -> Option<&'static str> {
    Skip::from_error_kind(step.settle.as_ref()?.error_kind).map(Skip::name)
}

/// A signal that is rejected has no vote: only the reason of the abort names it.
fn rejection<'a>(saga: &'a SagaStatus, step: &StepDetails) -> Option<&'a Reason> {
    let reason = saga.transaction.decision.as_ref()?.reason.as_ref()?;
    (reason.source_code == "REJECTED" && reason.text.starts_with(&format!("step {} (", step.number))).then_some(reason)
}

fn run(step: &StepDetails, outcome: Option<Outcome>, rejection: Option<&Reason>) -> CallView {
    let refusal = step.refusal.as_ref().or(rejection);
    let view = call(step, "run", step.run.as_ref());
    let state = match (refusal, &step.run) {
        (Some(reason), _) if reason.source_code == NEVER_SENT => Skip::NeverSent.name(),
        (Some(_), _) => "refused",
        _ if step.done => "done",
        _ if step.by_hand && outcome == Some(Outcome::Committed) && step.settle.is_none() => "by hand",
        (None, Some(_)) if outcome == Some(Outcome::Aborted) || step.by_hand => skip(step).unwrap_or("given up"),
        (None, _) => skip(step).unwrap_or(view.state),
    };
    CallView {
        state,
        input: value(&step.input, step.input_bytes),
        result: value(&step.result, step.result_bytes),
        error: refusal.map(|reason| reason.text.clone()).or(view.error.clone()),
        ..view
    }
}

fn call(step: &StepDetails, action: &'static str, attempts: Option<&StepAttempts>) -> CallView {
    let state = match attempts {
        None => "not started",
        Some(StepAttempts { ended_at: Some(_), .. }) => "done",
        Some(StepAttempts { attempts: 0, .. }) => "waiting",
        Some(StepAttempts { error_kind: ErrorKind::Parked, .. }) => "parked",
        Some(StepAttempts { last_error: Some(_), .. }) => "failing",
        Some(_) => "running",
    };
    CallView {
        step: step.number,
        resource: step.resource.clone(),
        action,
        state,
        started_ms: attempts.map(|call| call.started_at.as_millis()),
        ended_ms: attempts.and_then(|call| Some(call.ended_at?.as_millis())),
        attempts: attempts.map_or(0, |call| call.attempts),
        input: None,
        result: None,
        error: attempts.and_then(|call| call.last_error.clone()),
    }
}

fn value(shown: &[u8], bytes: usize) -> Option<String> {
    let text = String::from_utf8_lossy(shown);
    match shown.len() {
        _ if bytes == 0 => None,
        0 => Some(format!("({bytes} bytes)")),
        length if length < bytes => Some(format!("{text}… ({bytes} bytes)")),
        _ => Some(text.into()),
    }
}
