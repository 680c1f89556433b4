//! Running a saga.

use verdict_client::wire::{FromWire as _, ToWire};
use verdict_proto::v1::{self, RunSagaRequest, TransactionStatus};
use verdict_protocol::{
    self as protocol, NewBranch, PlannedStep, Refusal, ReplyWhen, ResourceName, RetryPolicy, SagaPlan, StepKind,
    StepOrder, Xid,
};

use super::{call::Call, error::ApiError, routing::LeaderCall, wire};

/// The time limit of a saga, unless the call sets one, in milliseconds.
const DEFAULT_TIME_LIMIT_MS: u64 = 60_000;

impl LeaderCall for RunSagaRequest {
    const KIND: u32 = 16;
    const METHOD: &'static str = "Transactions/RunSaga";
    type Reply = TransactionStatus;

    async fn serve(self, api: &Call<'_>) -> Result<TransactionStatus, ApiError> {
        let xid = wire::xid(&self.xid).map_err(ApiError::Invalid)?;
        let reply_when = match v1::ReplyWhen::try_from(self.reply_when) {
            Ok(v1::ReplyWhen::Decision) => ReplyWhen::Decided,
            Ok(v1::ReplyWhen::Submitted) => ReplyWhen::Submitted,
            Ok(v1::ReplyWhen::End) => ReplyWhen::Ended,
            Err(_) => return Err(ApiError::Invalid(format!("reply_when: {} is unknown", self.reply_when))),
        };
        let plan = plan(api, xid, self).map_err(ApiError::Invalid)?;
        let key = plan.key.clone();
        let tenant = api.tenant.clone();
        match api.change(xid, protocol::Request::Submit { xid, plan, tenant, reply_when }).await {
            // The same saga, submitted earlier under another xid.
            Err(ApiError::Refused(Refusal::KeyTaken { holder })) => {
                let waits = api.group.read(|ledger, _| ledger.transaction(holder).is_some());
                match api.request(protocol::Request::Await { xid: holder, reply_when }).await {
                    Ok(_) if waits => Ok(with_long_results(api, holder, api.status_of_key(key.as_ref(), holder))),
                    // The key is kept longer than the outcome.
                    Ok(_) | Err(ApiError::Refused(Refusal::Expired)) => Ok(api.status_of_key(key.as_ref(), holder)),
                    Err(error) => Err(error),
                }
            }
            result => result.map(|status| with_long_results(api, xid, status)),
        }
    }
}

/// Adds the results that the ledger has dropped, for a caller that has waited for them.
fn with_long_results(api: &Call<'_>, xid: Xid, status: TransactionStatus) -> TransactionStatus {
    let Some(results) = api.group.long_results(xid) else { return status };
    TransactionStatus { results: results.into_iter().map(ToWire::to_wire).collect(), results_dropped: false, ..status }
}

fn plan(api: &Call<'_>, xid: Xid, wire: RunSagaRequest) -> Result<SagaPlan, wire::Invalid> {
    let longest = api.group.read(|ledger, _| ledger.rules().max_lifetime_ms);
    let time_limit_ms = if wire.time_limit_ms == 0 { DEFAULT_TIME_LIMIT_MS.min(longest) } else { wire.time_limit_ms };
    if time_limit_ms > longest {
        return Err(format!("time_limit_ms: {time_limit_ms} is above the {longest} allowed: see retention.lifetime"));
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
