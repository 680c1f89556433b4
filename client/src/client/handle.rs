//! [`Verdict`], the client's handle to a cluster.

use std::{
    collections::BTreeMap,
    sync::OnceLock,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use tokio::time::{Instant, sleep};
use verdict_proto::v1::{
    self, branches_client::BranchesClient, sessions_client::SessionsClient, transactions_client::TransactionsClient,
};
use verdict_types::{
    BranchId, BranchNumber, ClusterId, Credential, IdError, Key, SessionName, SessionRef, Settlement, State, Xid,
};

use super::{
    BeginOnce, Branch, CallError, Clock, Decision, Enlisted, Instruction, ListQuery, Options, OptionsError,
    RefusalCode, Session, Transaction, TransactionPage, TransactionStatus, Voted,
    call::{Caller, NoAnswer},
    dating::XidDate,
};
use crate::wire::{FromWire, ToWire, WireError, millis};

/// A client of a Verdict cluster. Cloning is cheap, and clones share their connections.
///
/// All calls are idempotent, and the client retries them: it tries one node after another until there is an answer or
/// the deadline has passed. A timeout is not an answer: the call then fails with [`CallError::Unknown`], and may have
/// taken effect. Dropping a call's future does not undo the call.
#[derive(Clone, Debug)]
pub struct Verdict {
    pub(super) caller: Arc<Caller>,
    pub(super) deadline: Duration,
    clock: Arc<dyn Clock>,
    pub(super) holds: bool,
    pub(super) names_branches: bool,
    /// Whether `atomic` joins the current transaction.
    pub(super) joins: bool,
    insecure: bool,
    cluster: Arc<OnceLock<ClusterId>>,
}

impl Verdict {
    /// Makes a client. It connects on first use, so no node needs to be up. Call this within a tokio runtime.
    ///
    /// # Errors
    /// [`OptionsError`] if `options` name no node or an invalid address.
    pub fn new(options: Options) -> Result<Self, OptionsError> {
        let caller = Arc::new(Caller::new(&options)?);
        Ok(Self {
            caller,
            deadline: options.deadline,
            clock: options.clock,
            holds: true,
            names_branches: true,
            joins: true,
            insecure: options.insecure,
            cluster: Arc::default(),
        })
    }

    /// See [`Options::insecure`].
    #[doc(hidden)]
    #[must_use]
    pub fn is_insecure(&self) -> bool {
        self.insecure
    }

    /// A clone whose calls have another deadline.
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { deadline, ..self.clone() }
    }

    /// A clone whose calls, and each of their attempts, may take this much longer.
    #[doc(hidden)]
    #[must_use]
    pub fn with_more_time(&self, more: Duration) -> Self {
        let caller = Arc::new(self.caller.with_attempt_timeout(self.caller.attempt_timeout() + more));
        Self { caller, deadline: self.deadline + more, ..self.clone() }
    }

    /// A clone for transactions that another program goes on with after this one has ended. If their application dies,
    /// prepared branches keep their locks for the server's `timeouts.grace` instead of `timeouts.hold`. It implies
    /// [`Self::without_branch_names`]: MariaDB does not show when a named branch was prepared, which starts that time.
    #[must_use]
    pub fn without_holds(&self) -> Self {
        Self { holds: false, ..self.without_branch_names() }
    }

    /// A clone whose branches do not name themselves in their databases, so PostgreSQL's `application_name` stays as it
    /// is. The cluster then ends none of their deadlocks, and a timeout frees none of their unprepared locks.
    #[must_use]
    pub fn without_branch_names(&self) -> Self {
        Self { names_branches: false, ..self.clone() }
    }

    /// A client whose calls have this token. It shares the connections of this one.
    ///
    /// # Errors
    /// [`OptionsError`] if the token contains characters that no token has.
    pub fn with_token(&self, token: &str) -> Result<Self, OptionsError> {
        Ok(Self { caller: Arc::new(self.caller.with_token(token)?), ..self.clone() })
    }

    /// A new transaction id, made of the current time and random bits.
    #[must_use]
    pub fn new_xid(&self) -> Xid {
        let offered = self.caller.state().xid_date.map(XidDate::now).unwrap_or_default();
        // There is only one group until clusters can split their transactions.
        Xid::new(self.clock.now().max(offered), 0, self.caller.random())
    }

    /// Starts a transaction without a call to the cluster, which learns of it when it is committed or when a branch is
    /// enlisted. This is the fastest way, and sufficient unless the transaction lives long (see [`Verdict::begin`]).
    ///
    /// In the first minutes after a restore, the client needs a reply of the cluster before the first branch is added.
    /// Opening a database gets one. A short program without a database uses [`Verdict::begin`].
    #[must_use]
    pub fn transaction(&self) -> Transaction {
        Transaction::new(self.clone(), self.new_own_xid(), false)
    }

    pub(super) fn new_own_xid(&self) -> Xid {
        let xid = self.new_xid();
        if self.holds { xid.marked() } else { xid }
    }

    /// Asks only once. A node that has just started does not know the id yet.
    pub(super) async fn cluster_id(&self) -> Result<ClusterId, CallError> {
        let by = Instant::now() + self.deadline;
        while Instant::now() < by {
            if let Some(cluster) = self.cluster.get() {
                return Ok(*cluster);
            }
            match self.cluster_status().await?.cluster {
                Some(cluster) => return Ok(*self.cluster.get_or_init(|| cluster)),
                None => sleep(Duration::from_millis(100)).await,
            }
        }
        Err(CallError::Refused { code: RefusalCode::Overloaded, text: "the cluster has not formed yet".to_owned() })
    }

    /// A handle to a transaction that was started before, for example to repeat its commit or to roll it back after the
    /// client has restarted. It has no branches until they are added again.
    #[must_use]
    pub fn resume(&self, xid: Xid) -> Transaction {
        Transaction::new(self.clone(), xid, true)
    }

    /// Starts a transaction and registers it with the cluster, which aborts it if no commit is requested within
    /// `timeout` (zero: the server's default).
    ///
    /// Use this for transactions that live long: without it, a transaction has to commit within the server's
    /// `retention.lifetime` of its start.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    pub async fn begin(&self, timeout: Duration) -> Result<Transaction, CallError> {
        let mut transaction = self.transaction();
        self.register(&mut transaction, timeout, None, None).await?;
        Ok(transaction)
    }

    /// Starts a transaction under an idempotency key, unless the key already has one that is open or committed.
    ///
    /// So only one attempt works under a key at a time, and none once one has committed. If an attempt is aborted, or
    /// its program has died or dropped it, the key is free again. A key is text of 1 to 128 bytes. It is kept for the server's `retention.keys` after the
    /// commit. `timeout` is that of [`Verdict::begin`].
    ///
    /// # Errors
    /// [`CallError`] if the call failed; [`RefusalCode::Invalid`] if the key is empty or too long.
    pub async fn begin_once(&self, key: impl Into<String>, timeout: Duration) -> Result<BeginOnce, CallError> {
        self.begin_work_once(key, timeout, 0).await
    }

    /// As [`Verdict::begin_once`], and refuses a key whose transaction began with another digest.
    #[doc(hidden)]
    pub async fn begin_work_once(
        &self,
        key: impl Into<String>,
        timeout: Duration,
        work_digest: u64,
    ) -> Result<BeginOnce, CallError> {
        let mut transaction = self.transaction();
        transaction.work_digest = work_digest;
        let existing = self.register(&mut transaction, timeout, Some(parse_key(key.into())?), None).await?;
        Ok(existing.map_or(BeginOnce::Started(transaction), BeginOnce::Existing))
    }

    /// Registers a transaction. Returns the status of another one if that has the key.
    pub(super) async fn register(
        &self,
        transaction: &mut Transaction,
        timeout: Duration,
        key: Option<Key>,
        session: Option<&SessionRef>,
    ) -> Result<Option<TransactionStatus>, CallError> {
        loop {
            match self.send_begin(transaction, timeout, key.clone(), session).await {
                Err(error) if error.is_misdated() => {}
                result => return result,
            }
            let work_digest = transaction.work_digest;
            *transaction = session.cloned().into_iter().fold(self.transaction(), Transaction::in_session);
            transaction.work_digest = work_digest;
        }
    }

    async fn send_begin(
        &self,
        transaction: &Transaction,
        timeout: Duration,
        key: Option<Key>,
        session: Option<&SessionRef>,
    ) -> Result<Option<TransactionStatus>, CallError> {
        let xid = transaction.id();
        if !timeout.is_zero() {
            transaction.scope.set_timeout(timeout);
        }
        let has_key = key.is_some();
        let request = v1::BeginRequest {
            xid: xid.to_wire(),
            timeout_ms: millis(timeout),
            key: key.map(String::from).unwrap_or_default(),
            session: session.cloned().map(ToWire::to_wire),
            sends_holds: has_key && transaction.hold().cover_key(),
            work_digest: transaction.work_digest,
        };
        let read = |reply: v1::TransactionStatus| {
            let status = TransactionStatus::from_wire(reply.clone())?;
            match status.xid {
                own if own == xid => check_acknowledged(&reply).map(|()| None),
                _ if has_key => Ok(Some(status)),
                other => Err(NoAnswer::Retry(format!("asked to begin {xid}, got the status of {other}"))),
            }
        };
        self.caller
            .call_multiplexed(self.deadline, request, (Some(transaction.id()), &transaction.scope.is_sent), read)
            .await
    }

    /// Opens a session, of which only the newest instance can work: all earlier instances are fenced.
    ///
    /// Their transactions are aborted, unless a commit was already requested. This call returns when all of them have
    /// an outcome, or fails at the deadline. Each call of this method opens a new instance.
    ///
    /// # Errors
    /// [`CallError`] if the call failed; [`RefusalCode::Fenced`] if another instance has opened the session in the
    /// meantime.
    pub async fn open_session(&self, name: impl Into<String>) -> Result<Session, CallError> {
        let invalid = |error: IdError| CallError::Refused { code: RefusalCode::Invalid, text: error.to_string() };
        let name = SessionName::try_from(name.into()).map_err(invalid)?;
        let instance: Vec<u8> = [self.caller.random(), self.caller.random()].map(u64::to_be_bytes).concat();
        let request = v1::OpenSessionRequest { name: name.to_string(), instance: instance.into() };
        let epoch = self
            .caller
            .call(
                self.deadline,
                request,
                |channel, request| async move { SessionsClient::new(channel).open(request).await },
                |reply| Ok(reply.epoch),
            )
            .await?;
        Ok(Session::new(self.clone(), SessionRef { name, epoch }))
    }

    /// Returns a credential for each branch.
    pub(super) async fn enlist(
        &self,
        transaction: &Transaction,
        branches: Vec<Branch>,
    ) -> Result<BTreeMap<BranchNumber, Credential>, CallError> {
        let numbers: Vec<_> = branches.iter().map(|branch| branch.number).collect();
        let branches = branches.into_iter().map(ToWire::to_wire).collect();
        let request = v1::EnlistRequest { xid: transaction.id().to_wire(), branches };
        let read = |reply| {
            check_acknowledged(&reply)?;
            let credentials = BTreeMap::from_iter(credentials(&reply)?);
            let is_complete = numbers.iter().all(|number| credentials.contains_key(number));
            if is_complete { Ok(credentials) } else { Err(WireError::Missing { field: "credentials" }.into()) }
        };
        self.caller
            .call_multiplexed(self.deadline, request, (Some(transaction.id()), &transaction.scope.is_sent), read)
            .await
    }

    pub(super) async fn commit(
        &self,
        transaction: &Transaction,
        request: v1::CommitRequest,
    ) -> Result<CommitReply, CallError> {
        self.caller
            .call_multiplexed(
                transaction.commit_deadline(),
                request,
                (Some(transaction.id()), &transaction.scope.is_sent),
                |reply| {
                    let credentials = credentials(&reply)?;
                    let is_settled = |it: &&v1::BranchStatus| {
                        it.vote() == v1::Vote::Prepared && it.settlement() == v1::Settlement::Done
                    };
                    let settled = reply.branches.iter().filter(is_settled).map(|it| it.number).collect();
                    Ok(CommitReply { decision: decision(transaction.id(), reply)?, credentials, settled })
                },
            )
            .await
    }

    pub(super) async fn rollback(&self, xid: Xid, is_sent: bool, reason: String) -> Result<Decision, CallError> {
        self.send_rollback(xid, is_sent, v1::RollbackRequest { xid: xid.to_wire(), reason, audit_reason: None }).await
    }

    /// For the console and the command line: a rollback that the audit records.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    #[doc(hidden)]
    pub async fn cancel_by_hand(&self, xid: Xid, reason: String) -> Result<Decision, CallError> {
        let request = v1::RollbackRequest { xid: xid.to_wire(), audit_reason: Some(reason.clone()), reason };
        self.send_rollback(xid, true, request).await
    }

    async fn send_rollback(
        &self,
        xid: Xid,
        is_sent: bool,
        request: v1::RollbackRequest,
    ) -> Result<Decision, CallError> {
        self.caller
            .call_about(
                (!is_sent).then_some(xid),
                self.deadline,
                request,
                |channel, request| async move { TransactionsClient::new(channel).rollback(request).await },
                |reply| decision(xid, reply),
            )
            .await
    }

    /// Looks up a transaction. The read is linearizable, whichever node answers.
    ///
    /// A transaction that the cluster does not know is not an error: its state is [`State::Unknown`], because its
    /// commit may still arrive.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    pub async fn get(&self, xid: Xid) -> Result<TransactionStatus, CallError> {
        self.caller
            .call(
                self.deadline,
                v1::GetRequest { xid: xid.to_wire() },
                |channel, request| async move { TransactionsClient::new(channel).get(request).await },
                |reply| Ok(TransactionStatus::from_wire(reply)?),
            )
            .await
    }

    /// Lists open transactions, ordered by xid: those that have no outcome, or whose branches have not all acknowledged
    /// it.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    pub async fn list(&self, query: ListQuery) -> Result<TransactionPage, CallError> {
        let request = v1::ListRequest {
            limit: query.limit,
            in_doubt: query.in_doubt,
            older_than_ms: millis(query.older_than),
            after_xid: query.after.map(ToWire::to_wire).unwrap_or_default(),
            sagas: query.sagas,
            stuck: query.stuck,
            waits_for: query.waits_for.map(String::from).unwrap_or_default(),
            heuristic: query.heuristic,
        };
        self.caller
            .call(
                self.deadline,
                request,
                |channel, request| async move { TransactionsClient::new(channel).list(request).await },
                |reply| Ok(TransactionPage::from_wire(reply)?),
            )
            .await
    }

    /// Sends a branch's vote to the cluster, instead of returning it from `prepare`. The vote may be sent before,
    /// during and after the commit. When this returns, it is replicated to a majority.
    ///
    /// # Errors
    /// [`CallError`] if the call failed; [`RefusalCode::Forbidden`] if the credential is not that of the branch.
    pub async fn vote(&self, branch: Enlisted, voted: Voted) -> Result<Instruction, CallError> {
        let request = v1::VoteRequest {
            branch: Some(branch.branch.to_wire()),
            credential: branch.credential.to_wire(),
            vote: voted.vote.to_wire().into(),
            reason: voted.reason.map(ToWire::to_wire),
            result: voted.output.result.into(),
            no_confirm: voted.output.no_confirm,
        };
        self.caller
            .call(
                self.deadline,
                request,
                |channel, request| async move { BranchesClient::new(channel).vote(request).await },
                |reply| Ok(Instruction::from_wire(reply)?),
            )
            .await
    }

    /// Reports branches that this client settled itself, after it had sent their votes along with the commit.
    ///
    /// Best effort: if the report is lost, the cluster sends the outcome to the branches after its
    /// `timeouts.settle_grace`.
    ///
    /// # Errors
    /// [`CallError`] if the call failed; [`RefusalCode::Undecided`] if the transaction has no outcome yet.
    pub async fn report_settled(&self, xid: Xid, settled: Vec<(Enlisted, Settlement)>) -> Result<(), CallError> {
        let branches = settled.into_iter().map(|(Enlisted { branch, credential }, settlement)| v1::SettledBranch {
            number: branch.number,
            settlement: settlement.to_wire().into(),
            credential: credential.to_wire(),
        });
        let request = v1::ReportSettledRequest { xid: xid.to_wire(), branches: branches.collect() };
        self.caller.call_multiplexed(self.deadline, request, (None, &AtomicBool::new(true)), |_| Ok(())).await
    }

    /// Asks the cluster what to do with a branch in doubt, which has been prepared for `held` without an outcome.
    /// `Participants` of the crate `verdict-participant` does this for its branches.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    pub async fn inquire(&self, branch: BranchId, held: Duration) -> Result<Instruction, CallError> {
        let request = v1::InquireRequest { branch: Some(branch.to_wire()), held_ms: millis(held) };
        self.caller
            .call(
                self.deadline,
                request,
                |channel, request| async move { BranchesClient::new(channel).inquire(request).await },
                |reply| Ok(Instruction::from_wire(reply)?),
            )
            .await
    }

    /// How long a call is retried before it fails.
    #[must_use]
    pub fn deadline(&self) -> Duration {
        self.deadline
    }

    /// Adds jitter to a pause, so that clients do not repeat their calls all at once.
    #[must_use]
    pub fn jitter(&self, duration: Duration) -> Duration {
        self.caller.jitter(duration)
    }
}

pub(super) fn parse_key(text: String) -> Result<Key, CallError> {
    let invalid = |error: IdError| CallError::Refused { code: RefusalCode::Invalid, text: error.to_string() };
    Key::try_from(text).map_err(invalid)
}

pub(super) struct CommitReply {
    pub(super) decision: Decision,
    pub(super) credentials: Vec<(BranchNumber, Credential)>,
    /// The prepared branches that the cluster has ended as decided.
    pub(super) settled: Vec<BranchNumber>,
}

fn credentials(reply: &v1::TransactionStatus) -> Result<Vec<(BranchNumber, Credential)>, WireError> {
    let parse = |wire: &v1::BranchCredential| Ok((wire.number, Credential::from_wire(wire.credential.as_ref())?));
    reply.credentials.iter().map(parse).collect()
}

/// Checks a reply to Begin or Enlist: every state acknowledges the call, except expired and unknown.
fn check_acknowledged(reply: &v1::TransactionStatus) -> Result<(), NoAnswer> {
    match State::from_wire(reply.state)? {
        State::Expired => Err(expired()),
        State::Unknown => Err(NoAnswer::Retry("the reply says that the transaction is unknown".to_owned())),
        State::Active | State::Voting | State::Delegated | State::Decided | State::Ended => Ok(()),
    }
}

/// Reads a reply to Commit or Rollback: only an outcome is an answer.
fn decision(asked: Xid, reply: v1::TransactionStatus) -> Result<Decision, NoAnswer> {
    let status = TransactionStatus::from_wire(reply)?;
    if status.xid != asked {
        return Err(NoAnswer::Retry(format!("asked about {asked}, got the status of {}", status.xid)));
    }
    match (status.decision, status.state) {
        (Some(decision), _) => Ok(decision),
        (None, State::Expired) => Err(expired()),
        (None, State::Decided | State::Ended) => Err(WireError::Missing { field: "outcome" }.into()),
        (None, State::Active | State::Voting | State::Delegated | State::Unknown) => {
            Err(NoAnswer::Retry(format!("the transaction has no outcome yet, its state is {:?}", status.state)))
        }
    }
}

pub(super) fn expired() -> NoAnswer {
    let text = "the transaction is too old to commit, and whether it committed is no longer known";
    NoAnswer::Refused(RefusalCode::Expired, text.to_owned())
}
