//! Sessions: only the newest instance of a program can work, earlier ones are fenced.

use std::time::Duration;

use verdict_types::SessionRef;

use super::{BeginOnce, CallError, Transaction, Verdict};

/// A session, opened with [`Verdict::open_session`]. Clones share it.
///
/// Once another instance has opened the session, calls that begin or commit transactions in this one fail with
/// [`RefusalCode::Fenced`](super::RefusalCode::Fenced). The instance should then stop working.
#[derive(Clone, Debug)]
pub struct Session {
    verdict: Verdict,
    reference: SessionRef,
}

impl Session {
    pub(super) fn new(verdict: Verdict, reference: SessionRef) -> Self {
        Self { verdict, reference }
    }

    /// The session's name, and its epoch, which grows each time the session is opened.
    #[must_use]
    pub fn reference(&self) -> &SessionRef {
        &self.reference
    }

    /// Starts a transaction in this session, as [`Verdict::transaction`] does.
    #[must_use]
    pub fn transaction(&self) -> Transaction {
        self.verdict.transaction().in_session(self.reference.clone())
    }

    /// Starts a transaction in this session and registers it with the cluster, as [`Verdict::begin`] does.
    ///
    /// # Errors
    /// Those of [`Verdict::begin`].
    pub async fn begin(&self, timeout: Duration) -> Result<Transaction, CallError> {
        let mut transaction = self.transaction();
        self.verdict.register(&mut transaction, timeout, None, Some(&self.reference)).await?;
        Ok(transaction)
    }

    /// Starts a transaction in this session under an idempotency key, as [`Verdict::begin_once`] does.
    ///
    /// # Errors
    /// Those of [`Verdict::begin_once`].
    pub async fn begin_once(&self, key: impl Into<String>, timeout: Duration) -> Result<BeginOnce, CallError> {
        let mut transaction = self.transaction();
        let key = super::handle::parse_key(key.into())?;
        let existing = self.verdict.register(&mut transaction, timeout, Some(key), Some(&self.reference)).await?;
        Ok(existing.map_or(BeginOnce::Started(transaction), BeginOnce::Existing))
    }
}
