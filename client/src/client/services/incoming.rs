//! The service's side of one call.

use std::{sync::Arc, time::Duration};

use http::{HeaderMap, HeaderValue};
use tokio::time::timeout;

use super::votes::{CALLER, Failure, Votes, refusal_header};
use crate::{
    Transaction, Verdict,
    client::{
        scope::{Caller, Scope},
        with_causes,
    },
    context::TransactionContext,
};

/// Why a request cannot join its caller's transaction. Reply with an error, and do no work.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    #[error("{0}")]
    Malformed(String),
    #[error("{0}")]
    Refused(String),
}

impl JoinError {
    /// The reply's [`VOTES`](super::VOTES).
    #[must_use]
    pub fn votes(&self) -> HeaderValue {
        refusal_header(&Failure::refused(self.to_string()))
    }
}

/// A request that works in its caller's transaction: [`run`](Self::run) its handler, [`prepare`](Self::prepare), and only
/// then reply. If it is dropped, its work is rolled back.
#[derive(Debug)]
#[must_use]
pub struct IncomingCall {
    context: TransactionContext,
    scope: Arc<Scope>,
}

impl Verdict {
    /// Reads the headers of a request. `None` if it belongs to no transaction.
    ///
    /// # Errors
    /// [`JoinError`]
    pub async fn join(&self, headers: &HeaderMap) -> Result<Option<IncomingCall>, JoinError> {
        let context = TransactionContext::extract(headers).map_err(|error| JoinError::Malformed(error.to_string()))?;
        let callers: Vec<_> = headers.get_all(CALLER).iter().collect();
        let (context, time_left) = match (context, callers.as_slice()) {
            (None, []) => return Ok(None),
            (Some(context), []) => (context, None),
            (Some(context), [caller]) => (context, Some(self.read_caller(caller).await?)),
            _ => return Err(JoinError::Malformed(format!("{CALLER} appears twice, or without a context"))),
        };
        let caller = Caller { context, reads_votes: time_left.is_some() };
        Ok(Some(IncomingCall { context, scope: Scope::called(self.clone(), caller, time_left) }))
    }

    /// Returns the rest of the timeout.
    async fn read_caller(&self, header: &HeaderValue) -> Result<Duration, JoinError> {
        let parse = || {
            let (cluster, millis) = header.to_str().ok()?.split_once(' ')?;
            Some((<[u8; 16]>::try_from(hex::decode(cluster).ok()?).ok()?, millis.parse::<u32>().ok()?))
        };
        let malformed = || JoinError::Malformed(format!("{CALLER} is not a cluster's id and a timeout"));
        let (cluster, millis) = parse().ok_or_else(malformed)?;
        let own = self.cluster_id().await.map_err(|error| JoinError::Refused(with_causes(&error)))?;
        if own.0 != cluster {
            return Err(JoinError::Refused("the service uses another cluster than its caller".to_owned()));
        }
        Ok(Duration::from_millis(millis.into()))
    }
}

impl IncomingCall {
    #[must_use]
    pub fn context(&self) -> TransactionContext {
        self.context
    }

    /// Runs the handler, in which [`Verdict::atomic`] joins. `None` if the caller's timeout has passed.
    pub async fn run<T>(&self, handler: impl Future<Output = T>) -> Option<T> {
        let result = timeout(self.scope.time_left(), self.scope.enter(handler)).await;
        if result.is_err() {
            self.fail("the caller's timeout has passed");
        }
        result.ok()
    }

    /// Makes [`Self::prepare`] roll back. The caller receives the first reason.
    pub fn fail(&self, reason: &str) {
        drop(self.scope.fail(Failure::refused(reason)));
    }

    /// Whether the request has a branch, of its own or of a service that it has called.
    #[must_use]
    pub fn has_work(&self) -> bool {
        let state = self.scope.state.lock();
        state.has_enlisted || !state.parts.is_empty() || !state.calls.prepared.branches.is_empty()
    }

    /// Prepares the work, frees its connections, and returns the reply's [`VOTES`](super::VOTES).
    ///
    /// # Errors
    /// The same header if the work is rolled back. The reply must then be an error.
    pub async fn prepare(self) -> Result<HeaderValue, HeaderValue> {
        match Transaction::part_of(Arc::clone(&self.scope)).prepare_for_caller().await {
            Ok(prepared) => Ok(Votes::Prepared(prepared).to_header(self.context.branch())),
            Err(failure) => Err(refusal_header(&failure)),
        }
    }
}

impl Drop for IncomingCall {
    /// A task that the handler has left behind may keep the scope, but must not keep the connections.
    fn drop(&mut self) {
        let mut state = self.scope.state.lock();
        state.calls.close();
        state.parts.clear();
        state.sessions.clear();
    }
}
