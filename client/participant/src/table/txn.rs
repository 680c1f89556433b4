//! One call in one local transaction, from locking the branch to writing its row.

use std::{error::Error, future::Future, panic::AssertUnwindSafe};

use futures_util::FutureExt;
use tokio::time::Instant;
use verdict_types::{BranchId, LogTime, Reason, StepResult};

use super::{VOTE_TOO_LATE, time_limit::TimeLimit};
use crate::{
    Fence, NotAnswered, Reservation,
    call::{Call, Finish, Plan, ReserveResult, Row},
    rules,
};

/// An open transaction, in which the service's code runs.
#[tonic::async_trait]
pub(crate) trait TableTxn: Send {
    /// Locks the branch until the transaction ends, even if it has no row yet. Reads the row and the durable fence.
    ///
    /// Cluster and incarnation can't change until the transaction ends. If a row of this branch was purged before, the
    /// returned horizon is at least the one that allowed it.
    ///
    /// Marks the row as [`RUNNING`](super::RUNNING), and fails if it was so already. Commit only after [`Self::save`].
    async fn lock(&mut self, branch: BranchId) -> Result<(Fence, Option<Row>), TxnError>;

    async fn reserve(
        &mut self,
        branch: BranchId,
        payload: &[u8],
        results: &[StepResult],
    ) -> Result<Reservation, TxnError>;

    async fn finish(&mut self, finish: Finish, branch: BranchId, payload: &[u8], result: &[u8])
    -> Result<(), TxnError>;

    /// Writes the row of the locked branch. Fails if the service's code has ended the transaction.
    async fn save(&mut self, branch: BranchId, row: &Row, keep_until: LogTime) -> Result<(), TxnError>;
}

/// What to do with a transaction in which a call has run.
#[derive(Debug)]
pub(crate) enum TxnResult<A> {
    /// The row is written: commit, then answer.
    Commit(A),
    /// Nothing was changed: roll back and answer.
    Unchanged(A),
    /// Roll back the service's work, then run the call again with this result of its `reserve`.
    Undo(Reservation),
    /// Roll back, make the message's cluster and incarnation durable, then run the call again.
    SaveStamp,
}

/// Whether to commit the transaction; otherwise it is rolled back.
pub(crate) fn should_commit<A>(result: &Result<(TxnResult<A>, Fence), TxnError>) -> bool {
    matches!(result, Ok((TxnResult::Commit(_), _)))
}

/// Why a transaction failed.
#[derive(Debug)]
pub(crate) enum TxnError {
    /// A deadlock or serialization failure: a retry may succeed.
    Conflict {
        reason: Reason,
        error: Box<dyn Error + Send + Sync>,
    },
    /// The database rejected the work itself.
    Rejected {
        reason: Reason,
        error: Box<dyn Error + Send + Sync>,
    },
    NotAnswered(NotAnswered),
}

impl TxnError {
    pub(crate) fn unavailable(what: impl Into<String>) -> Self {
        Self::NotAnswered(NotAnswered::unavailable(what))
    }

    pub(crate) fn unanswered(what: &str, error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::NotAnswered(NotAnswered::Unavailable { what: what.to_owned(), source: Some(error.into()) })
    }

    pub(crate) fn no_connection(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::unanswered("no connection to the participant's database", error)
    }

    /// For statements that are not the service's work: if the database rejects them, the branch is not refused.
    pub(crate) fn rejected_as_unavailable(self) -> Self {
        match self {
            Self::Rejected { reason, error } => {
                Self::NotAnswered(NotAnswered::Unavailable { what: reason.text, source: Some(error) })
            }
            Self::Conflict { .. } | Self::NotAnswered(_) => self,
        }
    }
}

impl From<TxnError> for NotAnswered {
    fn from(error: TxnError) -> Self {
        match error {
            TxnError::Conflict { reason, error } | TxnError::Rejected { reason, error } => {
                Self::Unavailable { what: reason.text, source: Some(error) }
            }
            TxnError::NotAnswered(error) => error,
        }
    }
}

impl From<NotAnswered> for TxnError {
    fn from(error: NotAnswered) -> Self {
        Self::NotAnswered(error)
    }
}

/// One attempt at a call.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    /// The term and horizon that this process has seen.
    pub(crate) seen: Fence,
    /// The result of the service's `reserve`, if an earlier attempt has undone its work.
    pub(crate) reservation: Option<Reservation>,
    /// After this nothing needs to be reserved any more.
    pub(crate) vote_deadline: Option<Instant>,
    pub(crate) limit: TimeLimit,
}

/// Runs a call in an open transaction. The returned fence includes the call's own stamp.
pub(crate) async fn run_call<C: Call>(
    txn: &mut dyn TableTxn,
    call: &C,
    attempt: Attempt,
) -> Result<(TxnResult<C::Answer>, Fence), TxnError> {
    let branch = call.branch();
    let limit = &attempt.limit;
    let (mut fence, known) = txn.lock(branch).await.map_err(TxnError::rejected_as_unavailable)?;
    fence.recall(&attempt.seen);
    if fence.admit(call.stamp(), C::PURPOSE)? {
        return Ok((TxnResult::SaveStamp, fence));
    }
    call.require_owner(known.as_ref())?;
    let (row, answer) = match call.plan(known, fence.expired(branch.xid)) {
        Plan::Answer(answer) => return Ok((TxnResult::Unchanged(answer), fence)),
        Plan::Finish { run, row, answer } => {
            if let Some((finish, Row { payload, result, is_step, .. })) = run {
                limit.run_code(is_step, catch_panic(txn.finish(finish, branch, &payload, &result))).await?;
            }
            (row, answer)
        }
        Plan::Reserve { .. } if attempt.vote_deadline.is_some_and(|at| at <= Instant::now()) => {
            return Err(TxnError::unavailable(VOTE_TOO_LATE));
        }
        Plan::Reserve { payload, results, then } => {
            let was_undone = attempt.reservation.is_some();
            let reservation = match attempt.reservation {
                Some(reservation) => reservation,
                None => limit.run_code(call.is_step(), catch_panic(txn.reserve(branch, &payload, &results))).await?,
            };
            let ReserveResult { undo, confirm, row, answer } = then(payload.clone(), reservation.clone())?;
            if undo && !was_undone {
                return Ok((TxnResult::Undo(reservation), fence));
            }
            if confirm {
                let confirmed = catch_panic(txn.finish(Finish::Confirm, branch, &payload, &row.result));
                limit.run_code(call.is_step(), confirmed).await?;
            }
            (row, answer)
        }
    };
    txn.save(branch, &row.owned_by(call.resource()), rules::keep_until(branch.xid, fence.horizon)).await?;
    Ok((TxnResult::Commit(answer), fence))
}

async fn catch_panic<T>(service_code: impl Future<Output = Result<T, TxnError>>) -> Result<T, TxnError> {
    let panicked = |_| Err(TxnError::unavailable("the service's code panicked: see its log"));
    AssertUnwindSafe(service_code).catch_unwind().await.unwrap_or_else(panicked)
}
