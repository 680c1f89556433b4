//! A closure as a transaction: it commits, or rolls back on an error or a panic.

use std::{
    error::Error,
    iter,
    panic::{AssertUnwindSafe, resume_unwind},
    time::Duration,
};

use futures_util::FutureExt as _;
use tokio::{runtime::Handle, time::sleep};
use verdict_types::{Outcome, Reason, ReasonCode, Xid};

use super::{CallError, Decision, RefusalCode, Transaction, Verdict, with_causes};

type WorkError = Box<dyn Error + Send + Sync>;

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
}

/// The options of [`Verdict::retrying_with`].
#[derive(Clone, Copy, Debug)]
pub struct Retries {
    attempts: u32,
    timeout: Option<Duration>,
}

impl Default for Retries {
    fn default() -> Self {
        Self { attempts: 10, timeout: None }
    }
}

impl Retries {
    /// How often the work runs at most. The default is 10.
    #[must_use]
    pub fn attempts(self, attempts: u32) -> Self {
        Self { attempts, ..self }
    }

    /// The time for each attempt, as in [`Verdict::begin`]. By default there is no limit.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }
}

impl Verdict {
    /// Runs the closure in a new transaction, and commits it. An error or a panic of the closure rolls it back.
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
        self.transaction().run(work).await
    }

    /// As [`Self::atomic`], but runs the closure again in a new transaction after a retryable abort, such as a deadlock or
    /// a serialization failure. It never does after an unknown or a heuristic outcome. Each attempt has a clone of the
    /// closure.
    ///
    /// # Errors
    /// The [`AtomicError`] of the last attempt.
    pub async fn retrying<T>(
        &self,
        work: impl AsyncFnOnce(&mut Transaction) -> Result<T, WorkError> + Clone,
    ) -> Result<T, AtomicError> {
        self.retrying_with(Retries::default(), work).await
    }

    /// As [`Self::retrying`], with options.
    ///
    /// # Errors
    /// The [`AtomicError`] of the last attempt.
    pub async fn retrying_with<T>(
        &self,
        Retries { attempts, timeout }: Retries,
        work: impl AsyncFnOnce(&mut Transaction) -> Result<T, WorkError> + Clone,
    ) -> Result<T, AtomicError> {
        for attempt in 1..=attempts {
            let transaction = match timeout {
                Some(timeout) => self.begin(timeout).await.map_err(AtomicError::Begin)?,
                None => self.transaction(),
            };
            match transaction.run(work.clone()).await {
                Err(AtomicError::Aborted { reason, .. }) if reason.retryable && attempt < attempts => {}
                result => return result,
            }
            let longest_ms = (10 << attempt.min(7)).min(1_000);
            sleep(Duration::from_millis(self.caller.random() % longest_ms)).await;
        }
        let text = "attempts must be at least 1".to_owned();
        Err(AtomicError::Begin(CallError::Refused { code: RefusalCode::Invalid, text }))
    }
}

/// Rolls back if the future is dropped within the closure. A database does not notice a closed connection while its
/// statement waits for a lock, so abandoned requests would take all its connections. After the abort the agent ends them.
struct Working<'a> {
    transaction: &'a mut Transaction,
    has_returned: bool,
}

impl Drop for Working<'_> {
    fn drop(&mut self) {
        if !self.has_returned
            && let Ok(runtime) = Handle::try_current()
        {
            let dropped = self.transaction.verdict.without_holds().resume(self.transaction.id());
            drop(runtime.spawn(async move { dropped.rollback("the application dropped its future").await }));
        }
    }
}

impl Transaction {
    /// As [`Verdict::atomic`], for a transaction that was begun with a key, a timeout or a session.
    ///
    /// # Errors
    /// [`AtomicError`] unless the transaction has committed.
    pub async fn run<T>(mut self, work: impl AsyncFnOnce(&mut Self) -> Result<T, WorkError>) -> Result<T, AtomicError> {
        let result = {
            let mut working = Working { transaction: &mut self, has_returned: false };
            let result = AssertUnwindSafe(async { work(working.transaction).await }).catch_unwind().await;
            working.has_returned = true;
            result
        };
        let value = match result {
            Ok(Ok(value)) => value,
            Ok(Err(error)) => return Err(self.fail(error).await),
            Err(panic) => {
                drop(self.rollback("the application panicked").await);
                resume_unwind(panic)
            }
        };
        match self.commit().await {
            Ok(decision) if decision.outcome == Outcome::Committed => Ok(value),
            Ok(Decision { reason, .. }) => {
                Err(self.aborted(reason.unwrap_or(Reason::refused("no reason is kept", "", false)), None))
            }
            Err(source) => Err(AtomicError::Commit { xid: self.id(), source }),
        }
    }

    async fn fail(&self, error: WorkError) -> AtomicError {
        let own = Reason::new(ReasonCode::Rollback, with_causes(&*error));
        let recorded = match self.rollback(own.text.clone()).await {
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
        let causes = iter::successors(Some(&*error as &(dyn Error + 'static)), |cause| (*cause).source());
        let conflict =
            causes.flat_map(|cause| self.driven.values().filter_map(move |it| it.branch.conflict_code(cause))).next();
        match (recorded, conflict) {
            (Some(reason), _) if reason.code != ReasonCode::Rollback || self.may_be_committed() => {
                self.aborted(reason, Some(error))
            }
            (_, Some(source_code)) => self.aborted(Reason { source_code, retryable: true, ..own }, Some(error)),
            (Some(cancel), None)
                if ![own.text.as_str(), CONCEALED].iter().any(|text| cancel.text.starts_with(text)) =>
            {
                self.aborted(cancel, Some(error))
            }
            (_, None) => AtomicError::Work(error),
        }
    }

    fn may_be_committed(&self) -> bool {
        self.driven.values().any(|driven| driven.branch.may_be_committed())
    }

    fn aborted(&self, mut reason: Reason, source: Option<WorkError>) -> AtomicError {
        reason.retryable &= !self.may_be_committed();
        AtomicError::Aborted { xid: self.id(), reason, source }
    }
}
