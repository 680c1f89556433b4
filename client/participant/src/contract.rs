//! The contract of a participant: [`ResourceManager`], and the requests that it receives.

use std::{fmt, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use verdict_client::{NotAnswered, Settled, Stamp, Voted};
use verdict_types::{BranchId, Conclusion, Credential, ResourceName, StepContext};

/// The request to prepare a branch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prepare {
    /// The sender's stamp.
    pub stamp: Stamp,
    /// The branch.
    pub branch: BranchId,
    /// The resource that the branch belongs to.
    pub resource: ResourceName,
    /// The payload with which the client added the branch. For a service, it describes the work.
    pub payload: Bytes,
    /// The time until the vote is too late. Zero if unknown.
    pub vote_timeout: Duration,
    /// The credential for a participant that sends its vote with [`Verdict::vote`](verdict_client::Verdict::vote).
    pub credential: Option<Credential>,
    /// Present for a step of a saga. See [`ResourceManager`].
    pub step: Option<StepContext>,
}

/// The request to commit a branch, or to roll it back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settle {
    /// The sender's stamp.
    pub stamp: Stamp,
    /// The branch.
    pub branch: BranchId,
    /// The resource that the branch belongs to.
    pub resource: ResourceName,
    /// The branch's payload. It is empty if the participant had to ask for the outcome, so everything that commit and
    /// rollback need must be stored at prepare.
    pub payload: Bytes,
}

/// The request to commit a branch in one phase, which decides the transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OnePhase {
    /// The sender's stamp.
    pub stamp: Stamp,
    /// The branch.
    pub branch: BranchId,
    /// The resource that the branch belongs to.
    pub resource: ResourceName,
    /// The payload with which the client added the branch. For a service, it describes the work.
    pub payload: Bytes,
    /// Do not commit. Answer whether the branch is already committed, and if not, make sure that it never will be.
    pub fence: bool,
    /// Present for the pivot and the retriable steps of a saga.
    pub step: Option<StepContext>,
}

/// The contract of a participant: it prepares, commits and rolls back branches. It can be a service with a database, or
/// a database itself.
///
/// Verdict repeats each request until it is answered, and another node may take over in between. So a request can
/// arrive late, repeatedly, concurrently with its duplicates, and out of order. The rules are:
///
/// - **PREPARED is a promise.** The vote is durable before `prepare` returns. After [`Vote::Prepared`], only `commit`
///   or `rollback` ends the branch, never a timeout or a restart of the participant.
/// - **Prepare is idempotent.** A repeated `prepare` returns the recorded vote and reserves nothing, even after the
///   branch was committed.
/// - **Rollback can come first.** `rollback` of a branch that was never prepared succeeds and leaves a tombstone, so
///   that a late `prepare` is REFUSED.
/// - **Commit needs a prepared branch.** `commit` of an unknown branch is judged by evidence, such as a record or a row
///   that the branch wrote. Without evidence the answer is [`Settlement::HeuristicHazard`], never [`Settlement::Done`].
///   `commit` of a branch that refused or was rolled back is [`Settlement::HeuristicRollback`], and `rollback` of a
///   committed branch is [`Settlement::HeuristicCommit`].
/// - **One phase is final.** `commit_one_phase` commits the branch at once or never, and records which in the same
///   local transaction. A rollback, a fence or a refusal is recorded under the same key, so that a late attempt finds
///   it.
/// - **READ_ONLY is remembered.** A participant that lost its record of a READ_ONLY vote answers a repeated `prepare`
///   with REFUSED.
/// - **Records are kept until the horizon.** Records of ended branches, and tombstones, may be deleted once the horizon
///   in [`Stamp`] has passed the start of their transaction. From then on, `prepare` of an unknown branch of a
///   transaction that started before the horizon is REFUSED. Prepared branches are kept, however old they are.
/// - **One cluster only.** The participant accepts messages of one cluster only. It stores the cluster's incarnation
///   and ignores all messages of a lower one, even outcomes. Within an incarnation it accepts outcomes from any term,
///   because an outcome never changes. [`Fence`] implements this.
///
/// A step of a saga takes effect in `prepare`, and PREPARED means that it is done. `rollback` undoes it with a new
/// action, such as a refund. `commit` follows only if the step asks for it with its [`StepOutput`](crate::StepOutput),
/// to clear a pending mark. Two rules differ:
///
/// - **Only a business reason is a refusal.** After a deadlock, a lock timeout or a lost connection the answer is
///   [`NotAnswered`], and the step is repeated.
/// - **A retriable step cannot refuse.** [`StepContext::retriable`] is set for it in `commit_one_phase`, which records
///   only that the step is done. After any failure the answer is [`NotAnswered`].
///
/// [`crate::conformance`] checks these rules. [`Participants`] runs each request in a task of its own, so that a caller
/// that goes away does not interrupt it.
///
/// [`Vote::Prepared`]: verdict_types::Vote::Prepared
/// [`Settlement::Done`]: verdict_types::Settlement::Done
/// [`Settlement::HeuristicCommit`]: verdict_types::Settlement::HeuristicCommit
/// [`Settlement::HeuristicHazard`]: verdict_types::Settlement::HeuristicHazard
/// [`Settlement::HeuristicRollback`]: verdict_types::Settlement::HeuristicRollback
/// [`Fence`]: crate::Fence
/// [`Participants`]: crate::Participants
#[tonic::async_trait]
pub trait ResourceManager: Send + Sync + fmt::Debug + 'static {
    /// Reserves what the branch needs, so that it can later be committed or rolled back, and returns the vote.
    ///
    /// # Errors
    /// [`NotAnswered`] if the vote is unknown, even if it may have been recorded. Verdict asks again.
    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered>;

    /// Makes the reservation effective.
    ///
    /// # Errors
    /// [`NotAnswered`] if the branch is not committed yet. Verdict asks again.
    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered>;

    /// Releases the reservation.
    ///
    /// # Errors
    /// [`NotAnswered`] if the branch is not rolled back yet. Verdict asks again.
    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered>;

    /// Decides the transaction. Does the branch's work, makes it effective, and records that, all in one local
    /// transaction; or records that the branch will never commit. A repeated request gets the same answer.
    ///
    /// # Errors
    /// [`NotAnswered`] if the result is unknown, even if the branch may have been committed. Verdict asks again.
    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered>;

    /// Lists at most `limit` prepared branches, those of the oldest transactions first.
    ///
    /// # Errors
    /// [`NotAnswered`] if they cannot be read now.
    async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered>;

    /// Whether a prepared branch may be rolled back if its transaction is unknown to the cluster (presumed abort).
    /// False for a database that may have lost data it had acknowledged: there, only a recorded outcome ends a branch.
    fn allows_presumed_abort(&self) -> bool {
        true
    }

    /// For a client whose calls share one connection: finds out whether that connection answers.
    #[doc(hidden)]
    fn ping(&self) -> Option<BoxFuture<'_, bool>> {
        None
    }
}
