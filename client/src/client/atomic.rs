//! A closure as a transaction: it commits, or rolls back on an error or a panic.

use std::{
    error::Error,
    iter,
    panic::{AssertUnwindSafe, resume_unwind},
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt as _;
use tokio::{runtime::Handle, time::timeout};
use verdict_types::{Outcome, Reason, ReasonCode, Xid};

use super::{
    CallError, Decision, RefusalCode, Transaction, TransactionStatus, Verdict, services::FailureKind, with_causes,
};

pub(super) type WorkError = Box<dyn Error + Send + Sync>;

/// After an error of the application's own, the caller waits only this long for a cluster that does not reply.
const ROLLBACK_PATIENCE: Duration = Duration::from_secs(1);
/// A cluster with tenants replies with this in the place of a rollback's reason.
const CONCEALED: &str = "the transaction was aborted before it had a branch";

/// Why [`Verdict::atomic`] or [`Verdict::retrying`] has no result.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AtomicError {
    /// The closure has returned this error, and the transaction is rolled back.
    #[error(transparent)]
    Work(WorkError),
    /// A branch has refused, a statement has met a conflict, or the cluster has aborted the transaction.
    #[error("transaction {xid} was aborted: {}", reason.text)]
    Aborted {
        xid: Xid,
        reason: Reason,
        /// The closure's error, if it has returned one.
        source: Option<WorkError>,
    },
    /// The transaction may have committed: see the errors of [`Transaction::commit`]. Look it up before you repeat the work.
    #[error("transaction {xid} has failed, and may have committed")]
    Commit { xid: Xid, source: CallError },
    /// The closure was not called for this attempt.
    #[error("the transaction could not begin")]
    Begin(#[source] CallError),
    /// The key of [`Verdict::retrying_once`] has a transaction that is open or committed. This is its status.
    #[error("the key already has transaction {}", .0.xid)]
    Existing(Box<TransactionStatus>),
}

impl Verdict {
    /// Runs the closure in a new transaction, and commits it. An error or a panic of the closure rolls it back.
    ///
    /// Within another such closure, or within a [joined request](crate::services), it joins that transaction and does not
    /// commit. An error of the closure then aborts all of it. [`Self::independent`] does not join.
    ///
    /// ```no_run
    /// # async fn book(verdict: &verdict_client::Verdict) -> Result<(), verdict_client::AtomicError> {
    /// verdict.atomic(async |tx| {
    ///     tx.add("seats".try_into()?, "bus 42, seat 7".into())?;
    ///     tx.add("wallet".try_into()?, "alice, 30.00".into())?;
    ///     Ok(())
    /// }).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`AtomicError`] unless the transaction has committed.
    pub async fn atomic<T>(
        &self,
        work: impl AsyncFnOnce(&mut Transaction) -> Result<T, WorkError>,
    ) -> Result<T, AtomicError> {
        match self.scope_to_join() {
            Some(scope) => self.run_part(scope, None, work).await,
            None => self.transaction().run(work).await,
        }
    }
}

/// Ends the transaction in a task if the future of [`Transaction::run`] is dropped, as when a request's client has gone.
struct Running {
    /// None once it has ended.
    transaction: Option<Transaction>,
    is_committing: bool,
}

impl Drop for Running {
    fn drop(&mut self) {
        let (Some(transaction), Ok(runtime)) = (self.transaction.take(), Handle::try_current()) else { return };
        if self.is_committing {
            // Prepared branches would keep their locks until the cluster misses the holds.
            drop(runtime.spawn(async move { transaction.commit().await }));
        } else {
            // A database does not notice a closed connection while its statement waits for a lock, so abandoned
            // requests would take all its connections. After the abort the agent ends them.
            let dropped = transaction.verdict.without_holds().resume(transaction.id());
            drop(runtime.spawn(async move { dropped.rollback("the application dropped its future").await }));
        }
    }
}

impl Transaction {
    /// As [`Verdict::atomic`], for a transaction that was begun with a key, a timeout or a session.
    ///
    /// If the future is dropped within the closure, the transaction rolls back. If it is dropped later, the commit goes on.
    ///
    /// # Errors
    /// [`AtomicError`] unless the transaction has committed.
    pub async fn run<T>(self, work: impl AsyncFnOnce(&mut Self) -> Result<T, WorkError>) -> Result<T, AtomicError> {
        let mut running = Running { transaction: None, is_committing: false };
        let transaction = running.transaction.insert(self);
        let scope = Arc::clone(&transaction.scope);
        let worked = AssertUnwindSafe(scope.enter(async { work(transaction).await })).catch_unwind().await;
        transaction.take_parts();
        let result = match worked {
            Ok(Ok(value)) => {
                running.is_committing = true;
                transaction.finish().await.map(|()| value)
            }
            Ok(Err(error)) => {
                let own = Reason::new(ReasonCode::Rollback, with_causes(&*error));
                let patience = if transaction.may_be_victim(&*error) { Duration::MAX } else { ROLLBACK_PATIENCE };
                // The guard sends the rollback again.
                let Ok(reply) = timeout(patience, transaction.rollback(own.text.clone())).await else {
                    let heuristic = |source| AtomicError::Commit { xid: transaction.id(), source };
                    return Err(transaction.find_damage().map_or(AtomicError::Work(error), heuristic));
                };
                Err(transaction.explain(error, own, reply))
            }
            Err(panic) => {
                drop(transaction.rollback("the application panicked").await);
                running.transaction = None;
                resume_unwind(panic)
            }
        };
        running.transaction = None;
        result
    }

    async fn finish(&self) -> Result<(), AtomicError> {
        match self.commit().await {
            Ok(decision) if decision.outcome == Outcome::Committed => Ok(()),
            Ok(Decision { reason, .. }) => {
                Err(self.aborted(reason.unwrap_or(Reason::refused("no reason is kept", "", false)), None))
            }
            Err(source) => Err(AtomicError::Commit { xid: self.id(), source }),
        }
    }

    /// Whether the cluster's reply may change what the closure's error means.
    fn may_be_victim(&self, error: &(dyn Error + 'static)) -> bool {
        let is_cancel = |cause| self.driven.values().any(|it| it.branch.is_cancel(cause));
        self.has_requested_commit()
            || self.scope.state.lock().calls.failure().is_some()
            || self.may_be_committed()
            || self.conflict_code(error).is_some()
            || causes(error).any(is_cancel)
    }

    fn conflict_code(&self, error: &(dyn Error + 'static)) -> Option<String> {
        causes(error).flat_map(|cause| self.driven.values().filter_map(move |it| it.branch.conflict_code(cause))).next()
    }

    /// `reply` is that to the rollback with the reason `own`.
    fn explain(&self, error: WorkError, own: Reason, reply: Result<Decision, CallError>) -> AtomicError {
        let recorded = match reply {
            Err(source) if source.is_heuristic() => return AtomicError::Commit { xid: self.id(), source },
            Ok(decision) if decision.outcome == Outcome::Committed => {
                let text = format!("the closure has committed it, and then failed: {}", own.text);
                return AtomicError::Commit {
                    xid: self.id(),
                    source: CallError::Refused { code: RefusalCode::Closed, text },
                };
            }
            Ok(decision) => decision.reason,
            // The application's error matters more than an unreachable cluster.
            Err(_) => None,
        };
        let has_conflict = self.scope.state.lock().calls.failure().is_some_and(|it| it.kind == FailureKind::Conflict);
        match (recorded, self.conflict_code(&*error).or_else(|| has_conflict.then(String::new))) {
            (Some(reason), _) if reason.code != ReasonCode::Rollback || self.may_be_committed() => {
                self.aborted(reason, Some(error))
            }
            (_, Some(source_code)) => self.aborted(Reason { source_code, retryable: true, ..own }, Some(error)),
            (Some(cancel), None)
                if ![own.text.as_str(), CONCEALED].iter().any(|text| cancel.text.starts_with(text)) =>
            {
                self.aborted(cancel, Some(error))
            }
            (_, None) => match self.remedy(&*error) {
                Some(remedy) => self.aborted(Reason { text: format!("{}. {remedy}", own.text), ..own }, Some(error)),
                None => AtomicError::Work(error),
            },
        }
    }

    fn remedy(&self, error: &(dyn Error + 'static)) -> Option<&'static str> {
        causes(error).find_map(|cause| self.driven.values().find_map(|it| it.branch.remedy(cause)))
    }

    fn may_be_committed(&self) -> bool {
        self.driven.values().any(|driven| driven.branch.may_be_committed())
    }

    fn aborted(&self, mut reason: Reason, source: Option<WorkError>) -> AtomicError {
        reason.retryable &= !self.may_be_committed();
        AtomicError::Aborted { xid: self.id(), reason, source }
    }
}

pub(super) fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(Some(error), |cause| (*cause).source())
}
