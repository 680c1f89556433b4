//! The caller's side of one call.

use std::{error::Error, io, iter, sync::Arc};

use http::{HeaderMap, HeaderValue};
use verdict_types::BranchNumber;

use super::votes::{CALLER, Failure, FailureKind, Prepared, Votes};
use crate::{
    Transaction,
    client::{scope::Scope, with_causes},
    context::TransactionContext,
};

/// A call that does not count, or was not sent. Its transaction cannot commit.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub struct CallFailed {
    text: String,
    is_conflict: bool,
}

impl CallFailed {
    /// Whether a service has lost a conflict, so that the whole transaction may be repeated.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        self.is_conflict
    }
}

impl From<Failure> for CallFailed {
    fn from(Failure { kind, text }: Failure) -> Self {
        Self { text, is_conflict: kind == FailureKind::Conflict }
    }
}

/// A call to a service that joins the transaction. Send its [`headers`](Self::headers), and end it once its whole reply has
/// arrived. If it is dropped before, as at a timeout, the transaction cannot commit.
#[derive(Debug)]
#[must_use]
pub struct OutgoingCall {
    scope: Arc<Scope>,
    context: TransactionContext,
    caller: HeaderValue,
    target: String,
    request: Option<u64>,
}

impl Transaction {
    /// Begins a call. `target` names the service in errors.
    ///
    /// # Errors
    /// [`CallFailed`] if the transaction cannot commit. Do not send the call then.
    pub async fn call(&self, target: &str) -> Result<OutgoingCall, CallFailed> {
        OutgoingCall::begin_in(Arc::clone(&self.scope), target).await
    }
}

impl OutgoingCall {
    /// As [`Transaction::call`], in the closure of `atomic` or in the request that this task runs. `None` outside of both.
    ///
    /// # Errors
    /// Those of [`Transaction::call`].
    pub async fn begin(target: &str) -> Result<Option<Self>, CallFailed> {
        match Scope::current() {
            Some(scope) => Self::begin_in(scope, target).await.map(Some),
            None => Ok(None),
        }
    }

    pub(super) async fn begin_in(scope: Arc<Scope>, target: &str) -> Result<Self, CallFailed> {
        let not_sent = |why: String| scope.fail(Failure::refused(format!("the call to {target} was not sent: {why}")));
        // Before the xid is fixed: after a restore, this reply has the date for it.
        let cluster = scope.verdict.cluster_id().await.map_err(|error| not_sent(with_causes(&error)))?;
        scope.admit().await?;
        let context = scope.next_context().map_err(|error| not_sent(error.to_string()))?;
        scope.hold().cover_calls();
        scope.state.lock().calls.begin(context.branch().number, target);
        let caller = format!("{} {}", hex::encode(cluster.0), scope.time_left().as_millis().max(1));
        let caller = HeaderValue::try_from(caller).expect("digits are valid in a header");
        Ok(Self { scope, context, caller, target: target.to_owned(), request: None })
    }

    /// Gives the request a digest of its method, URL and body. If it cannot connect, a later one with that digest takes
    /// its place.
    pub fn identified_by(mut self, digest: u64) -> Self {
        self.request = Some(digest);
        self
    }

    /// The headers of the request.
    #[must_use]
    pub fn headers(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        self.context.inject(&mut headers);
        headers.insert(CALLER, self.caller.clone());
        headers
    }

    /// Ends a call whose status is a success, or an answer such as "not found". `votes` is the reply's
    /// [`VOTES`](super::VOTES).
    ///
    /// # Errors
    /// [`CallFailed`] if the call does not count.
    pub async fn end(self, votes: Option<&HeaderValue>) -> Result<(), CallFailed> {
        let prepared = match votes.map(|header| Votes::parse(header, self.context.branch())) {
            Some(Votes::Prepared(prepared)) => prepared,
            Some(Votes::Refused(failure)) => return Err(self.record(None, failure)),
            None if self.has_enlisted().await => Prepared::default(),
            None => {
                let text = "its reply lacks verdict-votes. If the service has not joined, its work may be committed";
                return Err(self.record(None, Failure::refused(text)));
            }
        };
        self.scope.state.lock().calls.succeed(self.path(), self.request, prepared);
        Ok(())
    }

    /// Ends a call whose status says that it has failed, such as 503.
    pub fn end_with_failure(self, status: &str, votes: Option<&HeaderValue>) -> CallFailed {
        match votes.map(|header| Votes::parse(header, self.context.branch())) {
            Some(Votes::Refused(failure)) => self.record(None, failure),
            Some(Votes::Prepared(_)) | None => self.record(None, Failure::refused(format!("its status is {status}"))),
        }
    }

    /// Ends a call without a whole reply.
    pub fn fail(self, error: &(dyn Error + 'static)) -> CallFailed {
        if is_failure_to_connect(error) {
            return self
                .record(self.request, Failure::refused(format!("it could not connect: {}", with_causes(error))));
        }
        self.record(None, Failure::refused(with_causes(error)))
    }

    fn path(&self) -> BranchNumber {
        self.context.branch().number
    }

    /// A service without a middleware may have enlisted a branch with a payload.
    async fn has_enlisted(&self) -> bool {
        let status = self.scope.verdict.get(self.context.xid()).await;
        status.is_ok_and(|status| status.branches.iter().any(|branch| branch.number == self.path()))
    }

    fn record(&self, unsent: Option<u64>, Failure { kind, text }: Failure) -> CallFailed {
        let failure = Failure { kind, text: format!("the call to {} failed: {text}", self.target) };
        self.scope.state.lock().calls.end_without_votes(self.path(), unsent, failure.clone());
        failure.into()
    }
}

impl Drop for OutgoingCall {
    /// This changes nothing if the call has ended.
    fn drop(&mut self) {
        drop(self.record(None, Failure::refused("it was given up before its reply")));
    }
}

fn is_failure_to_connect(error: &(dyn Error + 'static)) -> bool {
    let mut causes = iter::successors(Some(error), |cause| (*cause).source());
    causes
        .any(|cause| cause.downcast_ref::<io::Error>().is_some_and(|it| it.kind() == io::ErrorKind::ConnectionRefused))
}
