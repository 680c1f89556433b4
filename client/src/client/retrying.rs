//! Runs a closure again in a new transaction after a retryable abort.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{AtomicError, BeginOnce, CallError, RefusalCode, Transaction, Verdict, atomic::WorkError};

/// A timeout of zero would mean the server's default.
const SHORTEST_TIMEOUT: Duration = Duration::from_millis(1);

/// The options of [`Verdict::retrying_with`] and [`Verdict::retrying_once`].
#[derive(Clone, Copy, Debug)]
pub struct Retries {
    attempts: u32,
    timeout: Option<Duration>,
    total_timeout: Option<Duration>,
}

impl Default for Retries {
    fn default() -> Self {
        Self { attempts: 10, timeout: None, total_timeout: None }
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

    /// The time for all attempts together. An attempt times out then at the latest, and none begins later.
    #[must_use]
    pub fn total_timeout(self, total_timeout: Duration) -> Self {
        Self { total_timeout: Some(total_timeout), ..self }
    }

    /// The timeout of an attempt that begins after this time.
    fn timeout_after(self, elapsed: Duration) -> Option<Duration> {
        let Some(total) = self.total_timeout else { return self.timeout };
        let left = total.saturating_sub(elapsed).max(SHORTEST_TIMEOUT);
        Some(self.timeout.filter(|own| !own.is_zero()).map_or(left, |own| own.min(left)))
    }
}

impl Verdict {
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
        retries: Retries,
        work: impl AsyncFnOnce(&mut Transaction) -> Result<T, WorkError> + Clone,
    ) -> Result<T, AtomicError> {
        self.repeat(None, retries, work).await
    }

    /// As [`Self::retrying_with`], under an idempotency key: see [`Self::begin_once`].
    ///
    /// # Errors
    /// [`AtomicError::Existing`] if the key has a transaction that is open or committed. Otherwise the [`AtomicError`] of
    /// the last attempt.
    pub async fn retrying_once<T>(
        &self,
        key: impl Into<String>,
        retries: Retries,
        work: impl AsyncFnOnce(&mut Transaction) -> Result<T, WorkError> + Clone,
    ) -> Result<T, AtomicError> {
        self.repeat(Some(&key.into()), retries, work).await
    }

    async fn repeat<T>(
        &self,
        key: Option<&str>,
        retries: Retries,
        work: impl AsyncFnOnce(&mut Transaction) -> Result<T, WorkError> + Clone,
    ) -> Result<T, AtomicError> {
        if let Some(scope) = self.scope_to_join() {
            return self.run_part(scope, key, work).await;
        }
        let began = Instant::now();
        for attempt in 1..=retries.attempts {
            let transaction = self.begin_attempt(key, retries.timeout_after(began.elapsed())).await?;
            let abort = match transaction.run(work.clone()).await {
                Err(error) if matches!(&error, AtomicError::Aborted { reason, .. } if reason.retryable) => error,
                result => return result,
            };
            let longest_ms = (10 << attempt.min(7)).min(1_000);
            let pause = Duration::from_millis(self.caller.random() % longest_ms);
            let is_late = retries.total_timeout.is_some_and(|total| began.elapsed() + pause >= total);
            if attempt == retries.attempts || is_late {
                return Err(abort);
            }
            sleep(pause).await;
        }
        let text = "attempts must be at least 1".to_owned();
        Err(AtomicError::Begin(CallError::Refused { code: RefusalCode::Invalid, text }))
    }

    async fn begin_attempt(&self, key: Option<&str>, timeout: Option<Duration>) -> Result<Transaction, AtomicError> {
        match (key, timeout) {
            (None, None) => Ok(self.transaction()),
            (None, Some(timeout)) => self.begin(timeout).await.map_err(AtomicError::Begin),
            (Some(key), _) => {
                match self.begin_once(key, timeout.unwrap_or_default()).await.map_err(AtomicError::Begin)? {
                    BeginOnce::Started(transaction) => Ok(transaction),
                    BeginOnce::Existing(status) => Err(AtomicError::Existing(Box::new(status))),
                }
            }
        }
    }
}
