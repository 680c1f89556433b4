//! An `atomic` within another one, or within a joined request.

use std::{any::Any, collections::BTreeMap, mem, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::timeout;
use verdict_types::{Reason, ReasonCode, ResourceName};

use super::{
    AtomicError, CallError, Enlisted, LocalBranch, RefusalCode, Transaction, Verdict,
    atomic::{WorkError, causes},
    scope::{Part, Scope, SharedSession},
    services::{Failure, FailureKind},
    with_causes,
};
use crate::context::TransactionContext;

/// Calls that wait for a prepared row can fill a pool, while that row's transaction needs another call.
const POOL_WAIT: Duration = Duration::from_secs(3);
const INDEPENDENT: &str = "for a transaction of its own, use Verdict::independent";

impl Verdict {
    /// A clone whose transactions commit by themselves, also within [`Self::atomic`] or a joined request.
    #[must_use]
    pub fn independent(&self) -> Self {
        let mut verdict = self.clone();
        verdict.joins = false;
        verdict
    }

    pub(super) fn scope_to_join(&self) -> Option<Arc<Scope>> {
        Scope::current().filter(|_| self.joins)
    }

    /// Runs the closure once, as a part of the current transaction.
    pub(super) async fn run_part<T>(
        &self,
        scope: Arc<Scope>,
        key: Option<&str>,
        work: impl AsyncFnOnce(&mut Transaction) -> Result<T, WorkError>,
    ) -> Result<T, AtomicError> {
        if let Err(failure) = self.admit_part(&scope, key).await {
            return Err(AtomicError::Begin(refusal(scope.fail(failure).text)));
        }
        let mut running = RunningPart { part: Transaction::part_of(scope), has_ended: false };
        let result = work(&mut running.part).await;
        running.has_ended = true;
        let part = &running.part;
        let error = match result {
            Ok(value) => return part.check_part().map(|()| value),
            Err(error) => error,
        };
        let sessions: Vec<_> = part.scope.state.lock().sessions.values().map(|it| Arc::clone(&it.branch)).collect();
        let is_conflict = causes(&*error).any(|cause| sessions.iter().any(|it| it.conflict_code(cause).is_some()));
        let kind = if is_conflict { FailureKind::Conflict } else { FailureKind::Refused };
        part.scope.fail(Failure { kind, text: with_causes(&*error) });
        Err(AtomicError::Work(error))
    }

    async fn admit_part(&self, scope: &Scope, key: Option<&str>) -> Result<(), Failure> {
        if key.is_some() {
            return Err(Failure::refused(format!("work that joins a transaction cannot have a key: {INDEPENDENT}")));
        }
        if !Arc::ptr_eq(&self.caller, &scope.verdict.caller) {
            let unknown = |error: CallError| Failure::refused(with_causes(&error));
            if self.cluster_id().await.map_err(unknown)? != scope.verdict.cluster_id().await.map_err(unknown)? {
                return Err(Failure::refused(format!("the current transaction is of another cluster: {INDEPENDENT}")));
            }
        }
        scope.admit().await
    }

    /// Gives each further enlistment of a request a number of its own. With one number it would count as a repeat.
    pub(crate) async fn enlist_for_call(
        &self,
        context: TransactionContext,
        resource: ResourceName,
        payload: Bytes,
    ) -> Result<Enlisted, CallError> {
        let scope = Scope::current().filter(|scope| scope.caller.is_some_and(|caller| caller.context == context));
        let mut branch = context.branch();
        if let Some(scope) = &scope {
            let has_enlisted = mem::replace(&mut scope.state.lock().has_enlisted, true);
            if has_enlisted {
                branch = scope.next_context().map_err(|error| refusal(error.to_string()))?.branch();
            }
        }
        let enlisted = self.resume(branch.xid).enlist_as(branch.number, resource, payload).await;
        if let (Some(scope), Err(error)) = (&scope, &enlisted) {
            scope.fail(Failure::refused(with_causes(error)));
        }
        enlisted
    }
}

/// Hands the branches to the scope. Those of a closure that has panicked or was dropped must not commit.
struct RunningPart {
    part: Transaction,
    has_ended: bool,
}

impl Drop for RunningPart {
    fn drop(&mut self) {
        let mut driven = mem::take(&mut self.part.driven);
        let branches = mem::take(&mut self.part.branches).into_values();
        let state = &mut *self.part.scope.state.lock();
        state.parts.extend(branches.map(|branch| Part { driven: driven.remove(&branch.number), branch }));
        if !self.has_ended {
            state.calls.fail(Failure::refused("an inner atomic was dropped before its end"));
        }
    }
}

impl Transaction {
    /// Refuses what only the owner of a transaction can do.
    fn check_part(&self) -> Result<(), AtomicError> {
        let failure = if self.last_resource.is_some() {
            Failure::refused(format!("work that joins a transaction cannot have a last resource: {INDEPENDENT}"))
        } else if self.scope.caller.is_some() && self.branches.len() > self.driven.len() {
            Failure::refused("a called service adds a branch with a payload by TransactionContext::enlist")
        } else {
            return Ok(());
        };
        let reason = Reason::new(ReasonCode::Rollback, self.scope.fail(failure).text);
        Err(AtomicError::Aborted { xid: self.id(), reason, source: None })
    }

    /// Refuses a commit or a registration that would take effect without the caller's.
    pub(super) fn check_is_owner(&self) -> Result<(), CallError> {
        if self.is_part {
            return Err(refusal(format!("this work has joined a transaction, which commits it: {INDEPENDENT}")));
        }
        Ok(())
    }

    /// In a joined request, a transaction of the service's own would commit although its caller rolls back.
    pub(super) fn check_may_commit(&self) -> Result<(), CallError> {
        self.check_is_owner()?;
        let Some(request) = self.verdict.scope_to_join().filter(|scope| scope.caller.is_some()) else { return Ok(()) };
        let text = format!("this request has joined its caller's transaction: use Verdict::atomic, or {INDEPENDENT}");
        Err(refusal(request.fail(Failure::refused(text)).text))
    }

    /// Makes the branches of the parts those of this handle.
    pub(super) fn take_parts(&mut self) {
        let parts = mem::take(&mut self.scope.state.lock().parts);
        let mut driven = BTreeMap::new();
        for part in parts {
            driven.extend(part.driven.map(|it| (part.branch.number, it)));
            self.branches.insert(part.branch.number, part.branch);
        }
        self.driven.extend(driven);
    }

    /// The session in which this work continues that of another part. Two enlistments of the owner are two branches.
    #[doc(hidden)]
    #[must_use]
    pub fn shared_session<S: Any + Send + Sync>(&self, resource: &ResourceName) -> Option<Arc<S>> {
        let state = self.scope.state.lock();
        let shared = state.sessions.get(resource).filter(|shared| self.is_part || shared.is_of_part)?;
        Arc::clone(&shared.session).downcast().ok()
    }

    #[doc(hidden)]
    pub fn share_session<S: LocalBranch>(&self, resource: &ResourceName, session: &Arc<S>) {
        self.scope.start_look_up();
        let shared = SharedSession { session: session.clone(), branch: session.clone(), is_of_part: self.is_part };
        self.scope.state.lock().sessions.insert(resource.clone(), shared);
    }

    /// Whether its branches are prepared and then left to the cluster.
    #[doc(hidden)]
    #[must_use]
    pub fn is_called(&self) -> bool {
        self.scope.caller.is_some()
    }

    /// Waits for a connection of a pool. In a called service, a long wait ends as a conflict.
    #[doc(hidden)]
    pub async fn wait_for_pool<T>(&self, take: impl Future<Output = T>) -> Result<T, CallError> {
        if !self.is_called() {
            return Ok(take.await);
        }
        timeout(POOL_WAIT, take).await.map_err(|_| {
            let text = format!("the pool had no free connection for {POOL_WAIT:?}");
            let text = self.scope.fail(Failure { kind: FailureKind::Conflict, text }).text;
            CallError::Refused { code: RefusalCode::Overloaded, text }
        })
    }
}

fn refusal(text: String) -> CallError {
    CallError::Refused { code: RefusalCode::Invalid, text }
}
