//! Running a saga.

use std::collections::BTreeMap;

use verdict_client::wire::{FromWire as _, ToWire};
use verdict_proto::v1::{self, RunSagaRequest, SagaRequest, TransactionStatus};
use verdict_protocol::{
    self as protocol, NewBranch, PlannedStep, Refusal, ReplyWhen, ResourceKind, ResourceName, RetryPolicy, SagaPlan,
    Settings, StepKind, StepOrder, Xid, format_duration, timer_delay_ms,
};

use super::{call::Call, error::ApiError, routing::LeaderCall, web_plans, wire};

/// The time limit of a saga, unless the call sets one, in milliseconds.
const DEFAULT_TIME_LIMIT_MS: u64 = 60_000;

impl LeaderCall for RunSagaRequest {
    const KIND: u32 = 16;
    const METHOD: &'static str = "Transactions/RunSaga";
    type Reply = TransactionStatus;

    fn named(&self) -> (&[u8], &str) {
        (&self.xid, &self.key)
    }

    async fn serve(self, api: &Call<'_>) -> Result<TransactionStatus, ApiError> {
        run(api, self, false, Vec::new()).await
    }
}

impl LeaderCall for SagaRequest {
    const KIND: u32 = 132;
    const METHOD: &'static str = "Sagas/Run";
    type Reply = TransactionStatus;

    fn named(&self) -> (&[u8], &str) {
        self.saga.as_ref().map(RunSagaRequest::named).unwrap_or_default()
    }

    async fn serve(self, api: &Call<'_>) -> Result<TransactionStatus, ApiError> {
        run(api, self.saga.unwrap_or_default(), self.keep_aborted, Vec::new()).await
    }
}

impl LeaderCall for v1::WebSagaRequest {
    const KIND: u32 = 134;
    const METHOD: &'static str = "WebSteps/RunSaga";
    type Reply = TransactionStatus;

    fn named(&self) -> (&[u8], &str) {
        self.saga.as_ref().map(RunSagaRequest::named).unwrap_or_default()
    }

    async fn serve(self, api: &Call<'_>) -> Result<TransactionStatus, ApiError> {
        run(api, self.saga.unwrap_or_default(), self.keep_aborted, self.references).await
    }
}

async fn run(
    api: &Call<'_>,
    wire: RunSagaRequest,
    keep_aborted: bool,
    references: Vec<v1::StepReferences>,
) -> Result<TransactionStatus, ApiError> {
    if keep_aborted && wire.key.is_empty() {
        return Err(ApiError::Invalid("keep_aborted: needs an idempotency key".to_owned()));
    }
    let xid = api.own_xid(&wire.xid)?;
    let reply_when = match v1::ReplyWhen::try_from(wire.reply_when) {
        Ok(v1::ReplyWhen::Decision) => ReplyWhen::Decided,
        Ok(v1::ReplyWhen::Submitted) => ReplyWhen::Submitted,
        Ok(v1::ReplyWhen::End) => ReplyWhen::Ended,
        Err(_) => return Err(ApiError::Invalid(format!("reply_when: {} is unknown", wire.reply_when))),
    };
    let plan = plan(api, xid, wire).map_err(ApiError::Invalid)?;
    let settings = api.settings();
    let is_built_in =
        |step: &PlannedStep| ResourceKind::of(&step.branch.resource, &settings).is_some_and(ResourceKind::is_built_in);
    let mut notes = Vec::new();
    if plan.steps.iter().any(is_built_in) || !references.is_empty() {
        check_late_steps(api, &plan, &settings).map_err(ApiError::Invalid)?;
        // Sizes first, because the next checks compare each step with all others.
        protocol::check_plan(&plan, api.group.version())?;
        check_built_ins(&plan, &settings).map_err(ApiError::Invalid)?;
        // A repeat must get the saga's status, even if the configuration has changed since.
        let is_repeat = api.group.read(|ledger, _| {
            let has_holder = plan.key.as_ref().is_some_and(|key| ledger.key_holder(key).is_some());
            has_holder || ledger.transaction(xid).is_some() || ledger.outcome(xid).is_some()
        });
        let references = web_plans::read_references(&plan, references).map_err(ApiError::Invalid)?;
        notes = web_plans::notes(api, &plan, references, is_repeat)?;
    }
    api.check_postdating(xid)?;
    let key = plan.key.clone();
    let tenant = api.tenant.clone();
    let submitted = api.change(xid, protocol::Request::Submit { xid, plan, tenant, keep_aborted, notes, reply_when });
    let submitted = submitted.await.map_err(|error| match error {
        ApiError::Refused(Refusal::KeyMismatch { holder })
            if api.group.read(|ledger, _| protocol::is_thawed_without_list(ledger, holder)) =>
        {
            Refusal::KeyTaken { holder }.into()
        }
        ApiError::Refused(Refusal::KeyMismatch { holder }) => api.key_mismatch(key.as_ref(), holder),
        error => error,
    });
    match submitted {
        // The same saga, submitted earlier under another xid.
        Err(ApiError::Refused(Refusal::KeyTaken { holder })) => {
            match api.request(protocol::Request::Await { xid: holder, reply_when }).await {
                // The key is kept longer than the outcome.
                Ok(_) | Err(ApiError::Refused(Refusal::Expired)) => {
                    Ok(with_long_results(api, holder, api.status_of_key(key.as_ref(), holder)))
                }
                Err(error) => Err(error),
            }
        }
        // Another tenant may have taken the xid while this call waited.
        Ok(status) => api.check_transaction(xid).map(|()| with_long_results(api, xid, status)),
        Err(error) => Err(error),
    }
}

/// Adds the results that the ledger has dropped, for a caller that has waited for them.
pub(super) fn with_long_results(api: &Call<'_>, xid: Xid, status: TransactionStatus) -> TransactionStatus {
    let Some(results) = api.group.long_results(xid) else { return status };
    TransactionStatus { results: results.into_iter().map(ToWire::to_wire).collect(), results_dropped: false, ..status }
}

fn plan(api: &Call<'_>, xid: Xid, wire: RunSagaRequest) -> Result<SagaPlan, wire::Invalid> {
    let longest = api.group.read(|ledger, _| ledger.longest_saga_ms());
    let time_limit_ms = if wire.time_limit_ms == 0 { DEFAULT_TIME_LIMIT_MS.min(longest) } else { wire.time_limit_ms };
    if time_limit_ms > longest {
        return Err(format!(
            "time_limit_ms: {time_limit_ms} is above the {longest} allowed: see retention.longest_lifetime"
        ));
    }
    if wire.steps.is_empty() {
        return Err("steps: a saga needs at least one step".to_owned());
    }
    let steps = wire.steps.into_iter().map(|step| {
        let number = step.number;
        planned_step(api, xid, step).map_err(|error| format!("step {number}: {error}"))
    });
    Ok(SagaPlan {
        steps: steps.collect::<Result<_, _>>()?,
        time_limit_ms,
        key: api.key(wire.key)?,
        undo_at_once: wire.undo_at_once,
        sender_commits: wire.sender_commits,
    })
}

/// Refuses a step after the pivot that could not be made retriable either.
fn check_late_steps(api: &Call<'_>, plan: &SagaPlan, settings: &Settings) -> Result<(), wire::Invalid> {
    let lasting = plan.steps.iter().filter(|step| step.order.kind != StepKind::Step);
    let Some(first) = lasting.map(|step| step.branch.number).min() else { return Ok(()) };
    for PlannedStep { branch: NewBranch { number, resource, .. }, order } in &plan.steps {
        let rules = || api.group.dispatcher.directory.web_service(resource)?.rules().ok()?;
        let advice = match ResourceKind::of(resource, settings) {
            _ if *number <= first => continue,
            Some(kind) if kind.only_waits() => {
                "wait in a second saga, as \"Chain two sagas\" in docs/web-sagas.md shows"
            }
            Some(ResourceKind::Web)
                if order.kind == StepKind::Step && rules().is_some_and(|it| it.action.is_none()) =>
            {
                "make a call on abort the first step"
            }
            Some(_) | None => continue,
        };
        return Err(format!("step {number} ({resource}) cannot follow step {first}, which cannot be undone: {advice}"));
    }
    Ok(())
}

/// Refuses steps that a built-in resource cannot carry out, and timers that cannot pass in time.
fn check_built_ins(plan: &SagaPlan, settings: &Settings) -> Result<(), wire::Invalid> {
    let mut steps: Vec<&PlannedStep> = plan.steps.iter().collect();
    steps.sort_by_key(|step| step.branch.number);
    let mut earliest_ends = BTreeMap::new();
    for PlannedStep { branch: NewBranch { number, resource, payload }, order } in steps {
        let invalid = |problem: &str| format!("step {number} ({resource}): {problem}");
        let delay_ms = match (ResourceKind::of(resource, settings), order.kind) {
            (Some(ResourceKind::Timer), StepKind::Step) => timer_delay_ms(payload).map_err(|hint| invalid(&hint))?,
            (Some(kind @ (ResourceKind::Signal | ResourceKind::Timer)), StepKind::Pivot | StepKind::Retriable) => {
                return Err(invalid(&format!("a {} can be neither the pivot nor retriable", kind.name())));
            }
            (Some(ResourceKind::Signal), _) if order.retry.give_up_after_ms > plan.time_limit_ms => {
                let limit = format_duration(plan.time_limit_ms);
                return Err(invalid(&format!(
                    "give_up_after would have no effect: raise the saga's time limit of {limit}"
                )));
            }
            (Some(ResourceKind::Web), StepKind::Pivot) if plan.sender_commits => {
                return Err(invalid("a web service sends no message"));
            }
            (Some(ResourceKind::Web | ResourceKind::Signal), _)
            | (
                Some(
                    ResourceKind::Endpoint
                    | ResourceKind::Stream
                    | ResourceKind::Xa { .. }
                    | ResourceKind::Database { .. },
                )
                | None,
                _,
            ) => 0,
        };
        let start: u64 = order.after.iter().filter_map(|before| earliest_ends.get(before).copied()).max().unwrap_or(0);
        let end = start.saturating_add(delay_ms);
        if delay_ms > 0 && end >= plan.time_limit_ms {
            let (end, limit) = (format_duration(end), format_duration(plan.time_limit_ms));
            return Err(invalid(&format!(
                "it ends after {end} at the earliest: raise the saga's time limit of {limit}"
            )));
        }
        if (1..=delay_ms).contains(&order.retry.give_up_after_ms) {
            return Err(invalid("give_up_after must be longer than the timer"));
        }
        earliest_ends.insert(*number, end);
    }
    Ok(())
}

fn planned_step(api: &Call<'_>, xid: Xid, wire: v1::SagaStep) -> Result<PlannedStep, wire::Invalid> {
    let resource = ResourceName::try_from(wire.resource).map_err(|error| error.to_string())?;
    api.check_use(xid, &resource)?;
    let v1::Retry { first_pause_ms, longest_pause_ms, give_up_after_ms } = wire.retry.unwrap_or_default();
    let order = StepOrder {
        kind: StepKind::from_wire(wire.kind).map_err(|error| error.to_string())?,
        after: wire.after,
        retry: RetryPolicy { first_pause_ms, longest_pause_ms, give_up_after_ms },
    };
    Ok(PlannedStep { branch: NewBranch { number: wire.number, resource, payload: wire.payload }, order })
}
