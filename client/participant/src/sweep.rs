//! [`Sweep`], which finds the branches in doubt of one resource manager and settles them.
//!
//! ```text
//!   Recover ──▶ prepared branches ── after inquire_after ──▶ Inquirer ── instruction ──▶ settle
//!                 ▲                                             │
//!                 └───────── no outcome yet: ask later ─────────┘
//! ```
//!
//! The caller decides when to sweep and how to ask. Participants ask over the network, and a node of the cluster asks
//! its own ledger for the databases that it manages. This module spawns no tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use thiserror::Error;
use tokio::time::{Instant, timeout};
use verdict_client::{CallError, Instruction, with_causes};
use verdict_types::{BranchId, Outcome, ResourceName, Settlement, Xid};

use super::{InquiryOptions, NotAnswered, ResourceManager, Settle, Settled};

/// If the cluster refuses to answer about a branch, it is asked again after this many sweeps. A branch that cannot
/// apply its outcome is tried again at the next sweep, and then after a pause that doubles up to the same number of
/// sweeps.
const MAX_PAUSE_SWEEPS: u32 = 8;

/// Asks the cluster about branches in doubt, and settles them.
#[tonic::async_trait]
pub trait Inquirer: Send + Sync {
    /// Asks what to do with a branch that has been prepared for `held`.
    ///
    /// # Errors
    /// [`InquiryError`] if there is no answer. The branch must stay prepared.
    async fn inquire(&self, branch: BranchId, held: Duration) -> Result<Instruction, InquiryError>;

    /// Whether the cluster has recorded an outcome for the transaction.
    ///
    /// # Errors
    /// [`InquiryError`] if there is no answer.
    async fn is_decided(&self, xid: Xid) -> Result<bool, InquiryError>;

    /// As [`inquire`](Self::inquire), for a resource that may hold a branch of a forgotten commit. `None` if the branch must
    /// wait, because no outcome is recorded.
    #[doc(hidden)]
    async fn inquire_recorded(&self, branch: BranchId, held: Duration) -> Result<Option<Instruction>, InquiryError> {
        if self.is_decided(branch.xid).await? { self.inquire(branch, held).await.map(Some) } else { Ok(None) }
    }

    /// Whether the branch's outcome is already known here and nothing else will send it to the branch. The branch is
    /// then settled without waiting for `inquire_after`. The default is false, for inquirers that would have to make a
    /// call.
    fn is_left_over(&self, _: BranchId) -> bool {
        false
    }

    /// Whether to ask now about a branch that waits for its outcome. Each sweep calls this for each such branch.
    #[doc(hidden)]
    fn is_urgent(&self, _: BranchId) -> bool {
        false
    }

    /// Settles a branch with [`settle`]. This must complete even if the future is dropped.
    ///
    /// # Errors
    /// The reason, as text, if the branch is not settled yet.
    async fn settle(
        &self,
        manager: &Arc<dyn ResourceManager>,
        request: Settle,
        outcome: Outcome,
    ) -> Result<Settled, String>;

    /// Adds jitter to a pause.
    fn jitter(&self, pause: Duration) -> Duration;
}

/// Why there is no answer about a branch in doubt. It stays prepared.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InquiryError {
    /// The cluster is unreachable, so that asking about other branches would fail as well.
    #[error("cannot reach the cluster: {0}")]
    Unreachable(String),
    /// The cluster refuses to answer about this branch.
    #[error("the cluster refuses to answer: {0}")]
    Refused(String),
}

impl From<CallError> for InquiryError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Unknown { .. } => Self::Unreachable(error.to_string()),
            CallError::Refused { .. } => Self::Refused(error.to_string()),
        }
    }
}

/// Commits or rolls back a branch, as `outcome` says.
///
/// # Errors
/// [`NotAnswered`] if the branch is not settled yet.
pub async fn settle(manager: &dyn ResourceManager, request: Settle, outcome: Outcome) -> Result<Settled, NotAnswered> {
    match outcome {
        Outcome::Committed => manager.commit(request).await,
        Outcome::Aborted => manager.rollback(request).await,
    }
}

/// Finds the branches in doubt of one resource manager and settles them.
#[derive(Debug)]
pub struct Sweep {
    resource: ResourceName,
    manager: Arc<dyn ResourceManager>,
    options: InquiryOptions,
    limit: usize,
    prepared: BTreeMap<BranchId, TrackedBranch>,
    /// Why the manager could not list its branches the last time.
    error: Option<String>,
    listed: Vec<BranchId>,
}

#[derive(Debug)]
struct TrackedBranch {
    first_seen: Instant,
    next_inquiry: Instant,
    /// Whether the last inquiry had another result than "wait".
    backs_off: bool,
    /// How many times in a row it could not apply its outcome.
    failures: u32,
}

/// The result of asking about one branch.
enum InquiryResult {
    Settled,
    Wait(Duration),
    RetryAfter(Duration),
    NotSettled,
    Unreachable,
}

impl Sweep {
    /// A sweep considers at most `limit` branches, those of the oldest transactions first.
    #[must_use]
    pub fn new(
        resource: ResourceName,
        manager: Arc<dyn ResourceManager>,
        options: InquiryOptions,
        limit: usize,
    ) -> Self {
        Self { resource, manager, options, limit, prepared: BTreeMap::new(), error: None, listed: Vec::new() }
    }

    /// Lists the prepared branches once, and settles those that are due. Returns false if the cluster was unreachable.
    ///
    /// If listing takes long, branches that are already known are settled in the meantime.
    pub async fn once(&mut self, inquirer: &dyn Inquirer) -> bool {
        let manager = Arc::clone(&self.manager);
        let mut listing = manager.recover(self.limit);
        loop {
            if let Ok(listed) = timeout(self.options.sweep_every, &mut listing).await {
                self.update(listed);
                return self.settle_due(inquirer).await;
            }
            self.settle_due(inquirer).await;
        }
    }

    /// Why the manager could not list its prepared branches the last time. `None` if it could.
    #[must_use]
    pub fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// The prepared branches, those of the oldest transactions first, each with the time when it was first seen.
    pub fn held(&self) -> impl ExactSizeIterator<Item = (BranchId, Instant)> {
        self.prepared.iter().map(|(branch, prepared)| (*branch, prepared.first_seen))
    }

    /// The branches of the last list, in their order. Some may have been settled since.
    #[doc(hidden)]
    #[must_use]
    pub fn listed(&self) -> &[BranchId] {
        &self.listed
    }

    /// Updates the known branches with those that the manager listed. If it failed to list them, they stay as they are.
    fn update(&mut self, listed: Result<Vec<BranchId>, NotAnswered>) {
        let resource = &self.resource;
        let listed: BTreeSet<BranchId> = match listed {
            Ok(listed) => listed.into_iter().collect(),
            Err(error) => {
                let error = with_causes(&error);
                if self.error.is_some() {
                    tracing::debug!(%resource, error, "still cannot list prepared branches");
                } else {
                    tracing::warn!(%resource, error, "could not list prepared branches, will retry");
                }
                self.error = Some(error);
                return;
            }
        };
        if self.error.take().is_some() {
            tracing::info!(%resource, prepared = listed.len(), "listed prepared branches again");
        }
        self.prepared.retain(|branch, _| listed.contains(branch));
        self.listed = listed.iter().copied().collect();
        let now = Instant::now();
        for branch in listed {
            self.prepared.entry(branch).or_insert_with(|| TrackedBranch {
                first_seen: now,
                next_inquiry: now + self.options.inquire_after,
                backs_off: false,
                failures: 0,
            });
        }
    }

    /// Asks about the branches that are due, and settles them. Returns false if the cluster was unreachable.
    async fn settle_due(&mut self, inquirer: &dyn Inquirer) -> bool {
        let now = Instant::now();
        let due = self.prepared.iter().filter(|(branch, prepared)| {
            !prepared.backs_off && (inquirer.is_left_over(**branch) || inquirer.is_urgent(**branch))
                || prepared.next_inquiry <= now
        });
        let due: Vec<_> = due.map(|(branch, prepared)| (*branch, now - prepared.first_seen)).collect();
        let sweep = &*self;
        let settle = async |(branch, held)| (branch, sweep.settle_one(inquirer, branch, held).await);
        let mut results = stream::iter(due).map(settle).buffer_unordered(self.options.max_concurrent.max(1));
        let mut inquired = Vec::new();
        let mut reached = true;
        while let Some((branch, result)) = results.next().await {
            // Asking about the others would fail as well: leave them for the next sweep.
            if matches!(result, InquiryResult::Unreachable) {
                reached = false;
                break;
            }
            inquired.push((branch, result));
        }
        drop(results);
        for (branch, result) in inquired {
            let Some(prepared) = self.prepared.get_mut(&branch) else { continue };
            prepared.backs_off = !matches!(result, InquiryResult::Wait(_));
            match result {
                InquiryResult::Settled => drop(self.prepared.remove(&branch)),
                InquiryResult::Wait(pause) | InquiryResult::RetryAfter(pause) => {
                    prepared.next_inquiry = Instant::now() + inquirer.jitter(pause)
                }
                InquiryResult::NotSettled => {
                    let sweeps = (1 << prepared.failures.min(3)).min(MAX_PAUSE_SWEEPS);
                    prepared.failures += 1;
                    prepared.next_inquiry = Instant::now() + inquirer.jitter(self.options.sweep_every * sweeps);
                }
                InquiryResult::Unreachable => {}
            }
        }
        reached
    }

    async fn settle_one(&self, inquirer: &dyn Inquirer, branch: BranchId, held: Duration) -> InquiryResult {
        let resource = &self.resource;
        let later = InquiryResult::RetryAfter(self.options.sweep_every * MAX_PAUSE_SWEEPS);
        let instruction = if self.manager.allows_presumed_abort() {
            inquirer.inquire(branch, held).await.map(Some)
        } else {
            inquirer.inquire_recorded(branch, held).await
        };
        let (stamp, outcome) = match instruction {
            Ok(None) => {
                tracing::warn!(
                    %resource, %branch, ?held,
                    "branch in doubt, and this resource does not allow presumed abort: it waits for an outcome, or for an operator"
                );
                return later;
            }
            Ok(Some(Instruction::Wait { retry_after })) => return InquiryResult::Wait(retry_after),
            Ok(Some(Instruction::Commit(stamp))) => (stamp, Outcome::Committed),
            Ok(Some(Instruction::Rollback(stamp))) => (stamp, Outcome::Aborted),
            Err(error @ InquiryError::Unreachable(_)) => {
                tracing::warn!(%resource, %branch, ?held, %error, "branch in doubt, cluster unreachable");
                return InquiryResult::Unreachable;
            }
            Err(error @ InquiryError::Refused(_)) => {
                tracing::warn!(%resource, %branch, ?held, %error, "branch in doubt, cluster refuses to answer");
                return later;
            }
        };
        let request = Settle { stamp, branch, resource: resource.clone(), payload: Bytes::new() };
        match inquirer.settle(&self.manager, request, outcome).await {
            // Under load, a listing often shows a branch that its application is just ending.
            Ok(Settled { settlement: Settlement::Done, .. }) if held < self.options.inquire_after / 2 => {
                tracing::debug!(%resource, %branch, ?held, %outcome, "settled a branch");
                InquiryResult::Settled
            }
            Ok(Settled { settlement: Settlement::Done, .. }) => {
                tracing::info!(%resource, %branch, ?held, %outcome, "settled a branch in doubt");
                InquiryResult::Settled
            }
            Ok(Settled { settlement, reason }) => {
                tracing::error!(%resource, %branch, %outcome, ?settlement, ?reason, "branch did not end as decided");
                InquiryResult::Settled
            }
            Err(error) => {
                tracing::warn!(%resource, %branch, %outcome, error, "branch could not apply its outcome, will retry");
                InquiryResult::NotSettled
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use tokio::sync::Notify;
    use verdict_types::{ClusterId, Conclusion, LogTime};

    use super::*;
    use crate::{OnePhase, Prepare, Stamp, Voted};

    /// Lists one branch at first. The second listing takes until that branch is committed.
    #[derive(Debug, Default)]
    struct SlowManager {
        listings: Mutex<u32>,
        committed: Notify,
    }

    #[tonic::async_trait]
    impl ResourceManager for SlowManager {
        async fn prepare(&self, _: Prepare) -> Result<Voted, NotAnswered> {
            unreachable!("not called in this test")
        }

        async fn commit(&self, _: Settle) -> Result<Settled, NotAnswered> {
            self.committed.notify_one();
            Ok(Settled::DONE)
        }

        async fn rollback(&self, _: Settle) -> Result<Settled, NotAnswered> {
            unreachable!("not called in this test")
        }

        async fn commit_one_phase(&self, _: OnePhase) -> Result<Conclusion, NotAnswered> {
            unreachable!("not called in this test")
        }

        async fn recover(&self, _: usize) -> Result<Vec<BranchId>, NotAnswered> {
            let first = {
                let mut listings = self.listings.lock().expect("the lock is not poisoned");
                *listings += 1;
                *listings == 1
            };
            if first {
                return Ok(vec![BranchId { xid: Xid::new(LogTime::from_millis(1_700_000_000_000), 7, 9), number: 1 }]);
            }
            self.committed.notified().await;
            Ok(Vec::new())
        }
    }

    /// Answers that every transaction was committed.
    struct AllCommitted;

    #[tonic::async_trait]
    impl Inquirer for AllCommitted {
        async fn inquire(&self, _: BranchId, _: Duration) -> Result<Instruction, InquiryError> {
            let cluster = ClusterId([7; 16]);
            Ok(Instruction::Commit(Stamp { cluster, incarnation: 1, term: 1, horizon: LogTime::from_millis(0) }))
        }

        async fn is_decided(&self, _: Xid) -> Result<bool, InquiryError> {
            Ok(true)
        }

        async fn settle(
            &self,
            manager: &Arc<dyn ResourceManager>,
            request: Settle,
            outcome: Outcome,
        ) -> Result<Settled, String> {
            settle(&**manager, request, outcome).await.map_err(|error| error.to_string())
        }

        fn jitter(&self, pause: Duration) -> Duration {
            pause
        }
    }

    #[tokio::test]
    async fn known_branches_are_settled_while_listing_is_slow() {
        let manager = Arc::new(SlowManager::default());
        let (inquire_after, sweep_every) = (Duration::from_millis(200), Duration::from_millis(1));
        let options = InquiryOptions { inquire_after, sweep_every, ..InquiryOptions::default() };
        let resource = ResourceName::try_from("slow").expect("a name");
        let mut sweep = Sweep::new(resource, Arc::clone(&manager) as _, options, 10);
        assert!(sweep.once(&AllCommitted).await);
        assert_eq!(sweep.prepared.len(), 1, "it is not due yet");
        assert!(sweep.once(&AllCommitted).await);
        assert_eq!((sweep.prepared.len(), *manager.listings.lock().expect("the lock is not poisoned")), (0, 2));
    }
}
