//! What all handles of one transaction share within a process.
//!
//! The closure of `atomic` and a joined request make their scope the current one of their task. An `atomic` in there gets
//! a *part*: a handle whose branches the owner takes over before it prepares.

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{task::JoinHandle, time::Instant};
use verdict_types::{BranchNumber, ResourceName, State, Xid};

use super::{
    Branch, CallError, LocalBranch, TransactionStatus, Verdict,
    holds::Hold,
    local::DrivenBranch,
    services::{Calls, Failure},
    with_causes,
};
use crate::context::{ContextError, TransactionContext};

/// The default of `timeouts.transaction`, for a transaction that has no timeout of its own.
const USUAL_TIMEOUT: Duration = Duration::from_secs(60);
/// The least number of a part's branch. Those below it are the first caller's own, and the paths of its calls.
const FIRST_RANDOM_NUMBER: u64 = 1 << 16;

tokio::task_local! {
    static CURRENT: Arc<Scope>;
}

#[derive(Debug)]
pub(super) struct Scope {
    pub(super) verdict: Verdict,
    /// Replaced at its first use, if the client has learnt by then that a restore has frozen it.
    proposed_xid: Xid,
    /// Whether the cluster may know the transaction.
    pub(super) is_sent: AtomicBool,
    hold: OnceLock<Hold>,
    /// `None` where the transaction has begun.
    pub(super) caller: Option<Caller>,
    deadline: OnceLock<Instant>,
    pub(super) state: Mutex<Shared>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Caller {
    pub(super) context: TransactionContext,
    /// Otherwise nobody would list the branches that are prepared here.
    pub(super) reads_votes: bool,
}

#[derive(Debug, Default)]
pub(super) struct Shared {
    pub(super) calls: Calls,
    pub(super) parts: Vec<Part>,
    /// The parts use these again, so that they see each other's writes.
    pub(super) sessions: BTreeMap<ResourceName, SharedSession>,
    /// The branches that a reply to Commit has shown as settled.
    pub(super) settled: BTreeSet<BranchNumber>,
    /// Whether the request has enlisted a branch under its own path.
    pub(super) has_enlisted: bool,
    look_up: Option<JoinHandle<Result<TransactionStatus, CallError>>>,
}

/// A branch that a part has added.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) branch: Box<Branch>,
    pub(super) driven: Option<DrivenBranch>,
}

#[derive(Debug)]
pub(super) struct SharedSession {
    pub(super) session: Arc<dyn Any + Send + Sync>,
    pub(super) branch: Arc<dyn LocalBranch>,
    pub(super) is_of_part: bool,
}

impl Scope {
    pub(super) fn new(verdict: Verdict, proposed_xid: Xid, is_sent: bool) -> Self {
        let (hold, deadline, state) = Default::default();
        Self { verdict, proposed_xid, is_sent: is_sent.into(), hold, caller: None, deadline, state }
    }

    /// A called service sends no holds, so that the cluster notices if the first caller dies.
    pub(super) fn called(verdict: Verdict, caller: Caller, time_left: Option<Duration>) -> Arc<Self> {
        let mut scope = Self::new(verdict, caller.context.xid(), true);
        scope.verdict.holds = false;
        scope.caller = Some(caller);
        scope.set_timeout(time_left.unwrap_or(USUAL_TIMEOUT));
        Arc::new(scope)
    }

    pub(super) fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    pub(super) fn enter<F: Future>(self: &Arc<Self>, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(Arc::clone(self), work)
    }

    pub(super) fn hold(&self) -> &Hold {
        self.hold.get_or_init(|| {
            let verdict = &self.verdict;
            let xid = self.proposed_xid;
            let is_frozen = verdict.caller.state().xid_date.is_some_and(|date| date.freezes(xid));
            let xid = if is_frozen && !self.is_sent.load(Relaxed) { verdict.new_own_xid() } else { xid };
            Hold::new(Arc::clone(&verdict.caller), xid, verdict.holds && xid.is_marked())
        })
    }

    pub(super) fn set_timeout(&self, timeout: Duration) {
        if let Some(deadline) = Instant::now().checked_add(timeout) {
            self.deadline.get_or_init(|| deadline);
        }
    }

    pub(super) fn time_left(&self) -> Duration {
        self.deadline.get().map_or(USUAL_TIMEOUT, |deadline| deadline.saturating_duration_since(Instant::now()))
    }

    /// From now on the transaction can only roll back.
    pub(super) fn fail(&self, failure: Failure) -> Failure {
        self.state.lock().calls.fail(failure.clone());
        failure
    }

    /// Refuses further work that could not commit with the rest.
    pub(super) async fn admit(&self) -> Result<(), Failure> {
        if let Some(Caller { context, reads_votes: false }) = self.caller {
            let text = "the caller does not read the votes of its services: add the SDK's interceptor to its client";
            // That caller may ignore the error, and commit.
            drop(self.verdict.rollback(context.xid(), true, text.to_owned()).await);
            return Err(self.fail(Failure::refused(text)));
        }
        self.state.lock().calls.admit()
    }

    /// The first caller counts its calls down, because its own branches count up.
    pub(super) fn next_context(&self) -> Result<TransactionContext, ContextError> {
        let step = {
            let calls = &mut self.state.lock().calls;
            calls.count += 1;
            calls.count
        };
        match self.caller {
            Some(caller) => caller.context.call_context(step),
            None if step > TransactionContext::MAX_STEP => Err(ContextError::Step { step }),
            None => TransactionContext::new(self.hold().xid, TransactionContext::MAX_STEP + 1 - step),
        }
    }

    /// A request may run twice, and the cluster commits any prepared branch with a listed number.
    pub(super) fn random_number(&self) -> BranchNumber {
        let number = FIRST_RANDOM_NUMBER + self.verdict.caller.random() % ((1 << 31) - FIRST_RANDOM_NUMBER);
        number.try_into().expect("it is below 2^31")
    }

    /// Lets [`Self::check_is_open`] run beside the request's work.
    pub(super) fn start_look_up(&self) {
        if let Some(Caller { context, .. }) = self.caller {
            let verdict = self.verdict.clone();
            let start = || tokio::spawn(async move { verdict.get(context.xid()).await });
            self.state.lock().look_up.get_or_insert_with(start);
        }
    }

    /// A branch with a frozen xid would keep its locks until an admin thaws it.
    pub(super) async fn check_is_open(&self) -> Result<(), Failure> {
        self.start_look_up();
        let Some(look_up) = self.state.lock().look_up.take() else { return Ok(()) };
        let status = look_up.await.map_err(|error| Failure::refused(error.to_string()))?;
        let TransactionStatus { xid, state, .. } = status.map_err(|error| Failure::refused(with_causes(&error)))?;
        if matches!(state, State::Unknown | State::Active) {
            return Ok(());
        }
        Err(Failure::refused(format!("{xid} is {state:?}: the request is late, or a restore has frozen the xid")))
    }
}
