//! Signals, cancels and retries of people, with what each has really changed.
//!
//! The cluster accepts these calls again and again, because a client repeats one whose reply was lost. So its reply alone
//! does not tell whose call took effect. Each function looks at the saga first.

use std::fmt;

use verdict_client::{BranchNumber, CallError, Outcome, SagaStatus, Signal, State, TransactionStatus, Verdict, Xid};

use crate::views::states::PIVOT_IS_DECIDING;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Done,
    Unchanged(Obstacle),
}

/// Why an action has changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    Decided(Outcome),
    PivotIsDeciding,
    ApprovedBefore,
    OtherResult,
    HasEnded,
    NothingFails,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Decided(Outcome::Committed) => "it is committed already",
            Self::Decided(Outcome::Aborted) => "it is aborted already",
            Self::PivotIsDeciding => PIVOT_IS_DECIDING,
            Self::ApprovedBefore => "the step is approved already",
            Self::OtherResult => "the step is approved already with another result, which stays: yours is not recorded",
            Self::HasEnded => "it has ended already",
            Self::NothingFails => "none of its calls has failed, so there is nothing to retry",
        })
    }
}

fn outcome_of(saga: &TransactionStatus) -> Option<Outcome> {
    saga.decision.as_ref().map(|decision| decision.outcome)
}

/// Whether an earlier approval has left another result than this one. Without `step`, any step may have it.
#[must_use]
pub fn has_other_result(saga: &SagaStatus, step: Option<BranchNumber>, result: &[u8]) -> bool {
    let is_comparable = !result.is_empty() && !saga.results_dropped;
    let mut results = saga.transaction.results.iter().filter(|(number, _)| step.is_none_or(|step| step == *number));
    is_comparable && !results.any(|(_, kept)| kept == result)
}

/// `reason` is for the audit.
pub async fn approve(
    cluster: &Verdict,
    xid: Xid,
    step: BranchNumber,
    result: &str,
    reason: &str,
) -> Result<Effect, CallError> {
    let before = cluster.saga_status(xid).await?;
    let is_approved = before.transaction.branches.iter().any(|it| it.number == step && it.vote.is_some());
    let is_late = is_approved || before.transaction.decision.is_some();
    let saga = if is_late {
        before
    } else {
        cluster.signal_by_hand(xid, Some(step), Signal::Approve(result.into()), reason.to_owned()).await?
    };
    Ok(match outcome_of(&saga.transaction) {
        Some(Outcome::Aborted) => Effect::Unchanged(Obstacle::Decided(Outcome::Aborted)),
        _ if has_other_result(&saga, Some(step), result.as_bytes()) => Effect::Unchanged(Obstacle::OtherResult),
        _ if is_late => Effect::Unchanged(Obstacle::ApprovedBefore),
        _ => Effect::Done,
    })
}

pub async fn reject(cluster: &Verdict, xid: Xid, step: BranchNumber, reason: &str) -> Result<Effect, CallError> {
    if let Some(outcome) = outcome_of(&cluster.saga_status(xid).await?.transaction) {
        return Ok(Effect::Unchanged(Obstacle::Decided(outcome)));
    }
    let saga = cluster.signal_by_hand(xid, Some(step), Signal::Reject(reason.to_owned()), reason.to_owned()).await?;
    Ok(effect_of_abort(outcome_of(&saga.transaction)))
}

pub async fn cancel(cluster: &Verdict, xid: Xid, reason: &str) -> Result<Effect, CallError> {
    // This also keeps a rollback from recording an outcome for a mistyped xid.
    if let Some(outcome) = outcome_of(&cluster.saga_status(xid).await?.transaction) {
        return Ok(Effect::Unchanged(Obstacle::Decided(outcome)));
    }
    let error = match cluster.cancel_by_hand(xid, reason.to_owned()).await {
        Err(error @ CallError::Unknown { .. }) => error,
        decided => return Ok(effect_of_abort(Some(decided?.outcome))),
    };
    // A cancel also gets no reply while the cluster waits for a pivot.
    let saga = cluster.saga_status(xid).await?.transaction;
    if saga.decision.is_none() && saga.state != State::Delegated {
        return Err(error);
    }
    Ok(effect_of_abort(outcome_of(&saga)))
}

fn effect_of_abort(outcome: Option<Outcome>) -> Effect {
    match outcome {
        Some(Outcome::Aborted) => Effect::Done,
        Some(Outcome::Committed) => Effect::Unchanged(Obstacle::Decided(Outcome::Committed)),
        None => Effect::Unchanged(Obstacle::PivotIsDeciding),
    }
}

pub async fn retry(cluster: &Verdict, xid: Xid, reason: &str) -> Result<Effect, CallError> {
    let saga = cluster.saga_status(xid).await?.transaction;
    if saga.state == State::Ended {
        return Ok(Effect::Unchanged(Obstacle::HasEnded));
    }
    let mut unsettled = saga.branches.iter().filter(|step| step.settlement.is_none());
    if unsettled.all(|step| step.last_error.is_empty()) {
        return Ok(Effect::Unchanged(Obstacle::NothingFails));
    }
    cluster.retry_with_reason(xid, reason.to_owned()).await?;
    Ok(Effect::Done)
}
