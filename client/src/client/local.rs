//! Branches that the client drives itself: it prepares them in the database sessions that did the work, sends their
//! votes along with Commit, and settles them.
//!
//! ```text
//!   prepare all branches ─▶ Commit with the votes ─┬─ outcome ─▶ settle all branches ─▶ ReportSettled, in the background
//!                                                  ├─ refused ─▶ Rollback, then Inquire for each branch ─▶ settle
//!                                                  └─ unknown ─▶ change nothing; the application calls commit again
//! ```
//!
//! Once a branch has voted PREPARED, only a recorded outcome ends it. If the client dies, the cluster settles its
//! branches.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    future::{Shared, join, join_all},
};
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use verdict_types::{BranchId, BranchNumber, Outcome, Reason, Settlement, Vote};

use super::{
    CallError, Decision, Enlisted, Instruction, NotAnswered, RefusalCode, Settled, Transaction, Voted,
    options::DEFAULT_DEADLINE, with_causes,
};
use crate::wire;

/// A branch that the client drives itself, in the database session that did its work. Pass it to
/// [`Transaction::drive_locally`].
///
/// The branch's resource must be able to settle the branch as well, in case the client dies.
#[tonic::async_trait]
pub trait LocalBranch: fmt::Debug + Send + Sync + 'static {
    /// Ends the work and prepares the branch. The result must be durable before this returns. After [`Vote::Prepared`]
    /// the branch must be able to commit and to roll back.
    ///
    /// # Errors
    /// [`NotAnswered`] if it is unknown whether the branch is prepared. The transaction is then aborted, and the
    /// cluster tells the resource to roll the branch back until it has acknowledged that.
    async fn prepare(&self, branch: BranchId) -> Result<Voted, NotAnswered>;

    /// A payload that replaces the one the branch was added with. The cluster sends it to the resource with the
    /// outcome, so it can contain evidence by which the resource finds out how the branch ended. Called after
    /// `prepare`.
    ///
    /// For a branch that was enlisted before the commit, it must be the same as the payload it was enlisted with.
    fn payload(&self) -> Option<Bytes> {
        None
    }

    /// Whether the application still uses the branch's database connection. Commit and rollback then fail at once:
    /// waiting for the connection could be a deadlock, because the caller itself may hold it.
    fn is_in_use(&self) -> bool {
        false
    }

    /// Rolls back work that was never prepared, without waiting for the cluster. Returns true if it is rolled back.
    ///
    /// The default returns false: the branch waits for the recorded outcome. That is right for a branch that the
    /// cluster can also ask to prepare.
    async fn abandon(&self, _: BranchId) -> bool {
        false
    }

    /// Ends a branch that voted READ_ONLY and has stayed open, because its end releases locks and may have other
    /// effects. May be called twice, and for a branch with another vote. It is not called while the outcome is unknown.
    async fn end_read_only(&self, _: Outcome) {}

    /// Why an abort may not undo all of the branch's work, as after the application's own commit. The reason of the
    /// abort then says so.
    fn doubt(&self) -> Option<&'static str> {
        None
    }

    /// Whether the application is known to have ended the branch itself. Its work must not be repeated then.
    #[doc(hidden)]
    fn may_be_committed(&self) -> bool {
        false
    }

    /// What the branch's rollback has not undone. The outcome is heuristic then.
    #[doc(hidden)]
    fn damage(&self) -> Option<&'static str> {
        None
    }

    /// The database's code, if this error of its driver is a conflict with another transaction, or a lost connection.
    #[doc(hidden)]
    fn conflict_code(&self, _: &(dyn std::error::Error + 'static)) -> Option<String> {
        None
    }

    /// What to change, if this error of its driver would not occur outside of a branch.
    #[doc(hidden)]
    fn remedy(&self, _: &(dyn std::error::Error + 'static)) -> Option<&'static str> {
        None
    }

    /// Whether this error of its driver is that of a cancelled statement.
    #[doc(hidden)]
    fn is_cancel(&self, _: &(dyn std::error::Error + 'static)) -> bool {
        false
    }

    /// Whether nothing is left to do in the session once the cluster has settled the prepared branch.
    #[doc(hidden)]
    fn frees_connection_at_prepare(&self) -> bool {
        false
    }

    /// Keeps the connection of an ended branch from being used again.
    #[doc(hidden)]
    async fn discard_connection(&self) {}

    /// Commits or rolls back the branch. May be called twice. May be called without `prepare` if the client rolls back.
    ///
    /// # Errors
    /// [`NotAnswered`] if the branch is not settled yet. The client or the cluster tries again.
    async fn settle(&self, branch: BranchId, outcome: Outcome) -> Result<Settled, NotAnswered>;
}

/// A local branch, and how far the client is with it.
#[derive(Debug)]
pub(super) struct DrivenBranch {
    pub(super) branch: Arc<dyn LocalBranch>,
    progress: Mutex<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    /// Set while the branch prepares.
    preparing: Option<PendingVote>,
    voted: Option<Voted>,
    /// The branch has ended and needs no outcome.
    ended: bool,
    /// How it has ended, if not as decided.
    damage: Option<String>,
}

/// A `prepare` that runs in its own task, and the receiver of the vote or error. The task survives if the future of a
/// commit is dropped, and a repeated commit waits for the same vote. Dropping this aborts the task.
#[derive(Debug)]
struct PendingVote {
    vote: Shared<oneshot::Receiver<Result<Voted, String>>>,
    task: JoinHandle<()>,
}

impl PendingVote {
    fn start(local: Arc<dyn LocalBranch>, branch: BranchId) -> Self {
        let (sender, vote) = oneshot::channel();
        let task = tokio::spawn(async move {
            let voted = local.prepare(branch).await;
            drop(sender.send(voted.map_err(|error| with_causes(&error))));
        });
        Self { vote: vote.shared(), task }
    }
}

impl Drop for PendingVote {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// How long a branch may take to prepare, unless the application has set a time: the default of `timeouts.max_vote`.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause before the first retry of settling a branch. It doubles with each retry.
const FIRST_SETTLE_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_SETTLE_PAUSE: Duration = Duration::from_secs(1);

impl DrivenBranch {
    pub(super) fn new(branch: Arc<dyn LocalBranch>) -> Self {
        Self { branch, progress: Mutex::default() }
    }

    pub(super) fn payload(&self) -> Option<Bytes> {
        self.branch.payload()
    }

    pub(super) fn voted(&self) -> Option<Voted> {
        self.progress.lock().voted.clone()
    }

    /// Whether the vote counts as refused only because the answer to PREPARE is missing, and the branch has not been
    /// rolled back since.
    pub(super) fn may_be_prepared(&self) -> bool {
        let progress = self.progress.lock();
        !progress.ended && progress.voted.as_ref().is_some_and(|voted| voted.vote == Vote::Refused)
    }

    /// Behind a full pooler, its own statement would wait for a connection only to find the branch missing.
    pub(super) fn record_settled_by_cluster(&self) {
        let mut progress = self.progress.lock();
        progress.ended |= progress.voted == Some(Voted::PREPARED) && self.branch.frees_connection_at_prepare();
    }

    fn is_in_use(&self) -> bool {
        self.is_untouched() && self.branch.is_in_use()
    }

    /// Whether the branch was neither asked to prepare nor abandoned.
    fn is_untouched(&self) -> bool {
        let progress = self.progress.lock();
        progress.preparing.is_none() && progress.voted.is_none()
    }

    /// Prepares the branch, unless it has voted.
    async fn prepare(&self, branch: BranchId, within: Duration) {
        let vote = {
            let mut progress = self.progress.lock();
            if progress.voted.is_some() {
                return;
            }
            let start = || PendingVote::start(Arc::clone(&self.branch), branch);
            progress.preparing.get_or_insert_with(start).vote.clone()
        };
        let (voted, ended) = match timeout(within, vote).await {
            Ok(Ok(Ok(voted))) => {
                // A branch that refused has rolled back.
                let ended = voted.vote != Vote::Prepared;
                (voted, ended)
            }
            Ok(Ok(Err(error))) => (not_prepared(error), false),
            Ok(Err(_)) => (not_prepared("interrupted".to_owned()), false),
            Err(_) => (not_prepared(format!("no vote within {within:?}")), false),
        };
        let mut progress = self.progress.lock();
        progress.preparing = None;
        if progress.voted.is_none() {
            (progress.voted, progress.ended) = (Some(voted), ended);
        }
    }

    /// Rolls the branch back if it was never prepared and can do that without the cluster.
    async fn abandon(&self, branch: BranchId, within: Duration) -> Option<Settlement> {
        if !self.is_untouched() || timeout(within, self.branch.abandon(branch)).await != Ok(true) {
            return None;
        }
        let refused = Voted::refused(Reason::refused("the application rolled it back", "", true));
        let mut progress = self.progress.lock();
        (progress.voted, progress.ended) = (Some(refused), true);
        Some(Settlement::Done)
    }

    /// Settles the branch, with retries for at most `within`. Returns how it ended, if this call settled it.
    async fn settle(&self, branch: BranchId, outcome: Outcome, within: Duration) -> Option<Settlement> {
        {
            let mut progress = self.progress.lock();
            // A `prepare` that is left over from a commit whose future was dropped may hold the session.
            progress.preparing = None;
            if progress.ended {
                return None;
            }
        }
        let deadline = Instant::now() + within;
        let mut pause = FIRST_SETTLE_PAUSE;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let error = match timeout(left, self.branch.settle(branch, outcome)).await {
                Ok(Ok(Settled { settlement, reason })) => {
                    let mut progress = self.progress.lock();
                    if settlement != Settlement::Done {
                        tracing::error!(%branch, %outcome, ?settlement, ?reason, "branch did not end as decided");
                        progress.damage = Some(reason.map_or_else(|| format!("{settlement:?}"), |reason| reason.text));
                    }
                    progress.ended = true;
                    return Some(settlement);
                }
                Ok(Err(error)) => with_causes(&error),
                Err(_) => "no answer in time".to_owned(),
            };
            if Instant::now() + pause >= deadline {
                tracing::warn!(%branch, %outcome, error, "could not settle the branch, the cluster will");
                return None;
            }
            sleep(pause).await;
            pause = (pause * 2).min(LONGEST_SETTLE_PAUSE);
        }
    }
}

/// The vote to report for a branch that may or may not be prepared.
fn not_prepared(error: String) -> Voted {
    Voted::refused(Reason::refused(format!("could not be prepared: {error}"), "", true))
}

impl Transaction {
    /// Fails if the application still uses the connection of a branch: see [`LocalBranch::is_in_use`].
    pub(super) fn check_connections_are_free(&self) -> Result<(), CallError> {
        let Some((number, _)) = self.driven.iter().find(|(_, driven)| driven.is_in_use()) else { return Ok(()) };
        let text = format!(
            "the connection of branch {number} is still in use: drop what Session::connection returned, then try again; \
             nothing has changed yet"
        );
        Err(CallError::Refused { code: RefusalCode::Invalid, text })
    }

    pub(super) async fn prepare_driven(&self) {
        let within = Some(self.commit_deadline()).filter(|set| *set != DEFAULT_DEADLINE).unwrap_or(PREPARE_TIMEOUT);
        join_all(self.driven.iter().map(|(number, driven)| driven.prepare(self.branch(*number), within))).await;
    }

    /// Only for branches whose votes have not left this process.
    pub(super) async fn roll_back_unlisted(&self) {
        self.end_read_only(Outcome::Aborted).await;
        self.settle_driven(|_| async { Some(Outcome::Aborted) }).await;
    }

    pub(super) async fn commit_driven(&self) -> Result<Decision, CallError> {
        self.prepare_driven().await;
        match self.send_commit().await {
            Ok(decision) => {
                let settled = self.settle_driven(|branch| self.confirm_outcome(decision.outcome, branch));
                let (settled, ()) = join(settled, self.end_read_only(decision.outcome)).await;
                self.report_settled(settled);
                if decision.reason.as_ref().is_some_and(|reason| reason.source_code == wire::FORMER_SERVER) {
                    join_all(self.driven.values().map(|driven| driven.branch.discard_connection())).await;
                }
                self.disclose(decision)
            }
            Err(unknown @ CallError::Unknown { .. }) => Err(unknown),
            // No cluster has been asked to commit it, and this one would record no abort.
            Err(refused) if refused.is_misdated() => {
                self.roll_back_unlisted().await;
                Err(refused)
            }
            Err(refused @ CallError::Refused { .. }) => {
                self.end_read_only(Outcome::Aborted).await;
                // The transaction is not aborted yet. That has to be recorded before a branch rolls back.
                let rolled_back = self.rollback_driven(format!("its commit was refused: {refused}")).await;
                Err(rolled_back.err().filter(CallError::is_heuristic).unwrap_or(refused))
            }
        }
    }

    /// Rolls the transaction back. Branches that were never prepared are rolled back at once, even if the cluster does
    /// not answer. If the transaction is not aborted, the cluster is asked about each of the others: the transaction
    /// may have been committed with another list of branches.
    pub(super) async fn rollback_driven(&self, reason: String) -> Result<Decision, CallError> {
        let within = self.commit_deadline();
        let abandoned = join_all(self.driven.iter().map(|(number, driven)| async {
            let branch = self.branch(*number);
            Some((branch, driven.abandon(branch, within).await?))
        }));
        let (decision, abandoned) = join(self.send_rollback(reason), abandoned).await;
        self.end_read_only(decision.as_ref().map_or(Outcome::Aborted, |decision| decision.outcome)).await;
        match &decision {
            Err(CallError::Unknown { .. }) => {}
            Ok(decision) if decision.outcome == Outcome::Aborted => {
                let settled = self.settle_driven(|_| async { Some(Outcome::Aborted) }).await;
                self.report_settled(abandoned.into_iter().flatten().chain(settled));
            }
            Ok(_) | Err(CallError::Refused { .. }) => {
                let settled = self.settle_driven(|branch| self.inquire(branch)).await;
                self.report_settled(settled);
            }
        }
        self.disclose(decision.map_err(|error| self.find_damage().unwrap_or(error))?)
    }

    pub(super) async fn end_read_only(&self, outcome: Outcome) {
        let read_only = self.driven.iter().filter(|(_, driven)| driven.voted() == Some(Voted::READ_ONLY));
        join_all(read_only.map(|(number, driven)| async move {
            if timeout(self.commit_deadline(), driven.branch.end_read_only(outcome)).await.is_err() {
                tracing::warn!(branch = %self.branch(*number), %outcome, "a read-only branch did not end in time");
            }
        }))
        .await;
    }

    /// The heuristic outcome, if a rollback has left changes. It needs no reply of the cluster.
    pub(super) fn find_damage(&self) -> Option<CallError> {
        let (number, damage) = self.driven.iter().find_map(|(number, it)| Some((number, it.branch.damage()?)))?;
        let xid = self.id();
        Some(CallError::heuristic(&format!(
            "transaction {xid} rolled back, but in branch {number} {damage}. Check the data"
        )))
    }

    /// The cluster's reason is that of one branch, or of the application. It may hide that another one has committed.
    fn disclose(&self, mut decision: Decision) -> Result<Decision, CallError> {
        if let Some(heuristic) = self.find_damage() {
            return Err(heuristic);
        }
        for (number, driven) in &self.driven {
            if let Some(damage) = &driven.progress.lock().damage {
                let xid = self.id();
                let outcome = decision.outcome;
                return Err(CallError::heuristic(&format!(
                    "transaction {xid} is {outcome}, but branch {number} did not end so: {damage}. Check the data"
                )));
            }
            if let (Some(doubt), Some(reason)) = (driven.branch.doubt(), &mut decision.reason)
                && !reason.text.contains(doubt)
            {
                reason.text += &format!("; branch {number}: {doubt}");
            }
        }
        Ok(decision)
    }

    /// The outcome for one branch. Only a branch that voted PREPARED here can commit without asking the cluster. If its
    /// answer to PREPARE was lost, the cluster may know more: another client may have committed the same list of
    /// branches, for which the branch was prepared again.
    async fn confirm_outcome(&self, outcome: Outcome, branch: BranchId) -> Option<Outcome> {
        let prepared = self.driven.get(&branch.number).and_then(DrivenBranch::voted) == Some(Voted::PREPARED);
        if outcome == Outcome::Aborted || prepared { Some(outcome) } else { self.inquire(branch).await }
    }

    /// Asks the cluster for the outcome of one branch. Returns `None` if there is none yet.
    async fn inquire(&self, branch: BranchId) -> Option<Outcome> {
        match self.verdict.inquire(branch, Duration::ZERO).await {
            Ok(Instruction::Commit(_)) => Some(Outcome::Committed),
            Ok(Instruction::Rollback(_)) => Some(Outcome::Aborted),
            Ok(Instruction::Wait { .. }) => None,
            Err(error) => {
                tracing::warn!(%branch, %error, "branch in doubt, the cluster will settle it");
                None
            }
        }
    }

    /// Settles each branch with the outcome that `outcome` returns for it. Returns those that were settled by this
    /// call.
    async fn settle_driven<F: Future<Output = Option<Outcome>>>(
        &self,
        outcome: impl Fn(BranchId) -> F,
    ) -> Vec<(BranchId, Settlement)> {
        let within = self.commit_deadline();
        let settled = join_all(self.driven.iter().map(|(number, driven)| {
            let branch = self.branch(*number);
            let outcome = outcome(branch);
            async move { Some((branch, driven.settle(branch, outcome.await?, within).await?)) }
        }));
        settled.await.into_iter().flatten().collect()
    }

    /// Reports settled branches to the cluster, in the background.
    fn report_settled(&self, settled: impl IntoIterator<Item = (BranchId, Settlement)>) {
        let credential = |(branch, settlement): (BranchId, Settlement)| {
            Some((Enlisted { branch, credential: self.credential(branch.number)? }, settlement))
        };
        let settled: Vec<_> = settled.into_iter().filter_map(credential).collect();
        if !settled.is_empty() {
            let verdict = self.verdict.clone();
            let xid = self.id();
            drop(tokio::spawn(async move {
                if let Err(error) = verdict.report_settled(xid, settled).await {
                    tracing::debug!(%xid, %error, "could not report settled branches, the cluster will ask their participants");
                }
            }));
        }
    }

    fn branch(&self, number: BranchNumber) -> BranchId {
        BranchId { xid: self.id(), number }
    }
}
