//! [`Transaction`], a client's handle to one transaction.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use verdict_proto::v1;
use verdict_types::{BranchId, BranchNumber, Credential, Outcome, ReasonCode, ResourceName, SessionRef, Xid};

use super::{
    Branch, CallError, Decision, Enlisted, LocalBranch, RefusalCode, Verdict, Voted,
    handle::CommitReply,
    holds::Hold,
    local::DrivenBranch,
    scope::Scope,
    services::{Failure, FailureKind},
};
use crate::{
    context::{ContextError, TransactionContext},
    wire::{ToWire, millis},
};

/// A transaction: add its branches, then commit or roll back.
///
/// The handle may be dropped at any time. If no commit was requested, the transaction is aborted at its timeout. If one
/// was, the cluster finishes the transaction without the client.
#[derive(Debug)]
pub struct Transaction {
    pub(super) verdict: Verdict,
    pub(super) scope: Arc<Scope>,
    /// Whether it has joined a transaction that another handle or another service commits.
    pub(super) is_part: bool,
    /// The number of a part's next branch.
    random_number: Option<BranchNumber>,
    has_requested_commit: AtomicBool,
    /// Boxed, because the map makes room for eleven entries at once, and most transactions have two.
    pub(super) branches: BTreeMap<BranchNumber, Box<Branch>>,
    /// Branches that this client prepares and settles itself.
    pub(super) driven: BTreeMap<BranchNumber, DrivenBranch>,
    credentials: Mutex<BTreeMap<BranchNumber, Credential>>,
    vote_timeout: Duration,
    pub(super) last_resource: Option<BranchNumber>,
    session: Option<SessionRef>,
    /// The last branch number that was reserved for a call.
    last_call: Option<BranchNumber>,
    /// For Begin. 0 if the work is not known in advance.
    pub(super) work_digest: u64,
}

impl Transaction {
    /// The maximum size of a branch's payload, in bytes.
    pub const MAX_PAYLOAD: usize = 4096;

    pub(super) fn new(verdict: Verdict, xid: Xid, is_sent: bool) -> Self {
        Self::of(Arc::new(Scope::new(verdict, xid, is_sent)))
    }

    pub(super) fn part_of(scope: Arc<Scope>) -> Self {
        Self { is_part: true, random_number: Some(scope.random_number()), ..Self::of(scope) }
    }

    fn of(scope: Arc<Scope>) -> Self {
        Self {
            verdict: scope.verdict.clone(),
            scope,
            is_part: false,
            random_number: None,
            has_requested_commit: AtomicBool::new(false),
            branches: BTreeMap::new(),
            driven: BTreeMap::new(),
            credentials: Mutex::default(),
            vote_timeout: Duration::ZERO,
            last_resource: None,
            session: None,
            last_call: None,
            work_digest: 0,
        }
    }

    pub(super) fn hold(&self) -> &Hold {
        self.scope.hold()
    }

    /// The xid, without starting the holds.
    pub(super) fn id(&self) -> Xid {
        self.hold().xid
    }

    pub(super) fn in_session(self, session: SessionRef) -> Self {
        Self { session: Some(session), ..self }
    }

    /// The transaction's id, with which any process can look it up.
    #[must_use]
    pub fn xid(&self) -> Xid {
        self.hold().hand_out();
        self.id()
    }

    /// Sets how long the branches may take to vote after the commit is requested. Zero means the server's default.
    pub fn set_vote_timeout(&mut self, timeout: Duration) {
        self.vote_timeout = timeout;
    }

    /// Lets one branch decide the transaction by committing in one phase. This saves a step if it is the only branch,
    /// and makes it possible to include one participant that cannot prepare: it commits after all others have prepared.
    ///
    /// Once this branch has been asked to commit, nothing else can decide the transaction. If its participant is then
    /// unreachable, the transaction waits for it.
    pub fn set_last_resource(&mut self, number: BranchNumber) {
        self.last_resource = Some(number);
    }

    /// Adds a branch: the part of the transaction that the participant `resource` carries out. `payload` tells the
    /// participant what to do. This makes no call: the commit sends the list of branches. They are numbered from 1.
    ///
    /// # Errors
    /// [`RefusalCode::Invalid`] if the payload is larger than [`Transaction::MAX_PAYLOAD`].
    pub fn add(&mut self, resource: ResourceName, payload: Bytes) -> Result<BranchId, CallError> {
        let number = self.next_number();
        self.add_branch(Branch { number, resource, payload, vote: None })
    }

    /// Adds a branch with a given number and, if the client has prepared it itself, its vote. A branch that voted
    /// PREPARED must stay prepared until the outcome is known.
    ///
    /// # Errors
    /// [`RefusalCode::Mismatch`] if the number belongs to a different branch, [`RefusalCode::Invalid`] if the payload
    /// is larger than [`Transaction::MAX_PAYLOAD`].
    pub fn add_branch(&mut self, branch: Branch) -> Result<BranchId, CallError> {
        let refused = |code, text| Err(CallError::Refused { code, text });
        let number = branch.number;
        if branch.payload.len() > Self::MAX_PAYLOAD {
            let length = branch.payload.len();
            return refused(
                RefusalCode::Invalid,
                format!("the payload of branch {number} has {length} bytes, the limit is {}", Self::MAX_PAYLOAD),
            );
        }
        if !self.is_part && self.last_call.is_some() && number > TransactionContext::MAX_STEP {
            let text = format!(
                "branch number {number} is reserved for nested calls: with calls, a transaction has numbers up to {}",
                TransactionContext::MAX_STEP
            );
            return refused(RefusalCode::Invalid, text);
        }
        if self.branches.get(&number).is_some_and(|known| **known != branch) {
            return refused(RefusalCode::Mismatch, format!("there is already a different branch {number}"));
        }
        // A payload without a vote is for a participant, which the cluster asks to prepare. That needs no hold.
        if branch.payload.is_empty() || branch.vote.is_some() {
            self.hold().start();
        }
        self.branches.insert(number, Box::new(branch));
        self.random_number = self.is_part.then(|| self.scope.random_number());
        Ok(BranchId { xid: self.id(), number })
    }

    /// Makes the [context](crate::context) for a call to a service, with which the service enlists itself as a branch.
    /// It reserves a branch number for the service.
    ///
    /// Use one context for each call, and the same one to repeat a call. A transaction that was
    /// [resumed](Verdict::resume) does not know which numbers were reserved before.
    ///
    /// # Errors
    /// [`RefusalCode::Invalid`] if the branches and calls of this transaction have used up its
    /// [`TransactionContext::MAX_STEP`] numbers.
    pub fn call_context(&mut self) -> Result<TransactionContext, CallError> {
        let number = self.next_number();
        let used_up = |error: ContextError| CallError::Refused { code: RefusalCode::Invalid, text: error.to_string() };
        if self.is_part {
            return self.scope.next_context().map_err(used_up);
        }
        if number > TransactionContext::MAX_STEP {
            return Err(used_up(ContextError::Step { step: number }));
        }
        let context = TransactionContext::new(self.xid(), number).map_err(used_up)?;
        self.last_call = Some(number);
        Ok(context)
    }

    /// Sets the vote of a branch that this client has prepared itself. Add or enlist the branch first.
    ///
    /// The client then also has to commit or roll back the branch after the outcome, and to report that with
    /// [`Verdict::report_settled`]. If that takes too long, the cluster sends the outcome to the participant.
    ///
    /// # Errors
    /// [`RefusalCode::UnknownBranch`] if the branch was not added.
    pub fn set_vote(&mut self, number: BranchNumber, voted: Voted) -> Result<(), CallError> {
        self.branch_mut(number)?.vote = Some(voted);
        self.hold().start();
        Ok(())
    }

    /// Makes this client drive a branch whose work it has done in its own database session: [`Transaction::commit`]
    /// prepares the branch there, sends its vote along, and then commits it or rolls it back. Add or enlist the branch
    /// first.
    ///
    /// # Errors
    /// [`RefusalCode::UnknownBranch`] if the branch was not added.
    pub fn drive_locally(&mut self, number: BranchNumber, branch: Arc<dyn LocalBranch>) -> Result<(), CallError> {
        self.branch_mut(number)?;
        self.driven.insert(number, DrivenBranch::new(branch));
        self.hold().drive(!self.is_part && self.driven.len() == self.branches.len());
        Ok(())
    }

    fn branch_mut(&mut self, number: BranchNumber) -> Result<&mut Branch, CallError> {
        self.branches.get_mut(&number).map(Box::as_mut).ok_or_else(|| {
            let text = format!("there is no branch {number}: add it first");
            CallError::Refused { code: RefusalCode::UnknownBranch, text }
        })
    }

    /// Adds a branch and registers it with the cluster at once, so that the cluster rolls it back if this client dies
    /// before it commits. If the call fails, the branch stays added, and the commit registers it.
    ///
    /// # Errors
    /// Those of [`Transaction::add`], and [`CallError`] if the call failed.
    pub async fn enlist(&mut self, resource: ResourceName, payload: Bytes) -> Result<Enlisted, CallError> {
        let branch = self.add(resource, payload)?;
        self.register(branch).await
    }

    /// As [`Transaction::enlist`], with a given branch number.
    ///
    /// # Errors
    /// Those of [`Transaction::add_branch`], and [`CallError`] if the call failed.
    pub async fn enlist_as(
        &mut self,
        number: BranchNumber,
        resource: ResourceName,
        payload: Bytes,
    ) -> Result<Enlisted, CallError> {
        let branch = self.add_branch(Branch { number, resource, payload, vote: None })?;
        self.register(branch).await
    }

    /// Registers all branches that were added, in one call: the cluster takes all of them or none.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    pub async fn enlist_added(&self) -> Result<(), CallError> {
        if self.branches.is_empty() {
            return Ok(());
        }
        self.check_is_owner()?;
        let credentials =
            self.verdict.enlist(self, self.branches.values().map(|branch| Branch::clone(branch)).collect()).await?;
        self.credentials.lock().extend(credentials);
        Ok(())
    }

    async fn register(&self, branch: BranchId) -> Result<Enlisted, CallError> {
        self.check_is_owner()?;
        let branches = self.branches.get(&branch.number).map(Box::as_ref).cloned().into_iter().collect();
        let credential = self.verdict.enlist(self, branches).await?[&branch.number];
        self.credentials.lock().insert(branch.number, credential);
        Ok(Enlisted { branch, credential })
    }

    pub(super) fn credential(&self, number: BranchNumber) -> Option<Credential> {
        self.credentials.lock().get(&number).copied()
    }

    /// Commits the transaction: has all branches prepared and returns the recorded outcome, which may also be
    /// [`Outcome::Aborted`](crate::Outcome::Aborted). It is safe to call this again.
    ///
    /// # Errors
    /// - [`CallError::Unknown`]: the outcome is unknown. Call this again, or look the transaction up with
    ///   [`Verdict::get`].
    /// - An error for which [`CallError::is_heuristic`] is true: a branch has not followed the decision.
    /// - Any other [`CallError::Refused`]: this commit was not accepted. Branches that this client drives are rolled back
    ///   as soon as the cluster has recorded that the transaction is aborted. After [`RefusalCode::Mismatch`],
    ///   [`RefusalCode::Expired`] and [`RefusalCode::Overloaded`], an earlier commit of the same transaction may have
    ///   succeeded.
    /// - [`RefusalCode::Invalid`], without any effect, while the application still uses the connection of a branch that
    ///   this client drives.
    pub async fn commit(&self) -> Result<Decision, CallError> {
        self.check_may_commit()?;
        self.check_connections_are_free()?;
        if !self.has_requested_commit()
            && let Err(failure) = self.end_work().await
        {
            return Box::pin(self.roll_back_after(failure)).await;
        }
        self.has_requested_commit.store(true, Relaxed);
        let decision = if self.driven.is_empty() {
            self.send_commit().await?
        } else {
            self.hold().start();
            self.commit_driven().await?
        };
        if decision.outcome == Outcome::Committed {
            self.await_services().await?;
        }
        Ok(decision)
    }

    /// Fails if a commit would leave out the work of a call or of a part.
    async fn end_work(&self) -> Result<(), Failure> {
        {
            let state = &mut *self.scope.state.lock();
            if !state.parts.is_empty() {
                state.calls.fail(Failure::refused("the closure has committed, and left out an inner atomic"));
            }
            state.calls.close().map_or(Ok(()), Err)?;
        }
        self.commit_receipts().await
    }

    /// A reason that the cluster has recorded before says more: it may have cancelled the service's statement.
    async fn roll_back_after(&self, Failure { kind, text }: Failure) -> Result<Decision, CallError> {
        let mut decision = self.rollback(text).await?;
        if let Some(reason) = decision.reason.as_mut().filter(|reason| reason.code == ReasonCode::Rollback) {
            reason.retryable = kind == FailureKind::Conflict;
        }
        Ok(decision)
    }

    pub(super) fn has_requested_commit(&self) -> bool {
        self.has_requested_commit.load(Relaxed)
    }

    pub(super) async fn send_commit(&self) -> Result<Decision, CallError> {
        let branches = self.branches.values().map(|branch| {
            let driven = self.driven.get(&branch.number);
            let voted = driven.and_then(DrivenBranch::voted);
            let payload = driven.and_then(DrivenBranch::payload);
            let branch = Branch {
                vote: voted.or_else(|| branch.vote.clone()),
                payload: payload.unwrap_or_else(|| branch.payload.clone()),
                ..Branch::clone(branch)
            };
            let credential = self.credential(branch.number).map(ToWire::to_wire).unwrap_or_default();
            let may_be_prepared = driven.is_some_and(DrivenBranch::may_be_prepared);
            v1::Branch { credential, may_be_prepared, ..branch.to_wire() }
        });
        let of_services = self.scope.state.lock().calls.prepared.branches.clone();
        let request = v1::CommitRequest {
            xid: self.id().to_wire(),
            branches: branches.chain(of_services).collect(),
            vote_timeout_ms: millis(self.vote_timeout),
            delegate: self.last_resource,
            session: self.session.clone().map(ToWire::to_wire),
        };
        let CommitReply { decision, credentials, settled } = self.verdict.commit(self, request).await?;
        self.hold().end();
        self.credentials.lock().extend(credentials);
        settled.iter().filter_map(|number| self.driven.get(number)).for_each(DrivenBranch::record_settled_by_cluster);
        self.scope.state.lock().settled.extend(settled);
        Ok(decision)
    }

    /// How long a commit may take.
    pub(super) fn commit_deadline(&self) -> Duration {
        self.verdict.deadline().saturating_add(self.vote_timeout)
    }

    /// Rolls the transaction back and returns the recorded outcome, which may be
    /// [`Outcome::Committed`](crate::Outcome::Committed) if a commit was requested before. `reason` is recorded with
    /// the transaction.
    ///
    /// Branches that this client drives and has not prepared are rolled back even if the cluster does not answer.
    ///
    /// # Errors
    /// Those of [`Transaction::commit`].
    pub async fn rollback(&self, reason: impl Into<String>) -> Result<Decision, CallError> {
        let reason = reason.into();
        if self.is_part {
            self.scope.fail(Failure::refused(&reason));
        }
        self.check_is_owner()?;
        self.check_connections_are_free()?;
        self.hold().end();
        let failure = self.scope.state.lock().calls.close();
        let decision =
            if self.driven.is_empty() { self.send_rollback(reason).await } else { self.rollback_driven(reason).await };
        if decision.as_ref().is_ok_and(|decision| decision.outcome == Outcome::Aborted) {
            self.release_services().await;
        }
        match failure {
            Some(Failure { kind: FailureKind::Mixed, text }) => {
                Err(CallError::heuristic(&format!("transaction {} rolled back, but {text}. Check the data", self.id())))
            }
            _ => decision,
        }
    }

    pub(super) async fn send_rollback(&self, reason: String) -> Result<Decision, CallError> {
        self.verdict.rollback(self.id(), self.scope.is_sent.load(Relaxed), reason).await
    }

    /// For a branch that this client will drive. Unlike [`Transaction::xid`], it does not start the holds.
    #[doc(hidden)]
    #[must_use]
    pub fn next_branch(&self) -> BranchId {
        BranchId { xid: self.id(), number: self.next_number() }
    }

    /// Whether its branches should name themselves in their databases.
    #[doc(hidden)]
    #[must_use]
    pub fn names_branches(&self) -> bool {
        self.verdict.names_branches
    }

    /// The number of the next branch that [`Transaction::add`] adds.
    #[must_use]
    pub fn next_number(&self) -> BranchNumber {
        if let Some(number) = self.random_number {
            return number;
        }
        let last_branch = self.branches.last_key_value().map(|(number, _)| *number);
        last_branch.max(self.last_call).map_or(1, |number| number.saturating_add(1))
    }
}
