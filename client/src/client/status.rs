//! Types that describe transactions, branches and the cluster.

use std::time::Duration;

use bytes::Bytes;
use verdict_types::{
    BranchId, BranchNumber, Caller, ClusterId, Credential, ErrorKind, LogTime, OperatorNote, Outcome, Reason,
    ResourceName, Settlement, State, StepKind, Vote, Xid,
};

use super::{Stamp, Transaction, Voted};

/// A branch, as the client adds it to a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Branch {
    /// The branch's number in the transaction.
    pub number: BranchNumber,
    /// The participant.
    pub resource: ResourceName,
    /// What the participant has to do, in its own format. At most [`Transaction::MAX_PAYLOAD`] bytes.
    pub payload: Bytes,
    /// The vote, if the client has prepared the branch itself.
    pub vote: Option<Voted>,
}

/// An enlisted branch, with the credential that authorizes its holder to send the branch's vote and to report how it
/// was settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Enlisted {
    /// The branch.
    pub branch: BranchId,
    /// The branch's credential.
    pub credential: Credential,
}

/// The recorded outcome of a transaction. It never changes, and is forgotten after the retention period.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the transaction may be aborted: check `outcome`, or use `atomic`"]
pub struct Decision {
    /// The transaction.
    pub xid: Xid,
    /// Whether it was committed or aborted.
    pub outcome: Outcome,
    /// Why the transaction was aborted.
    pub reason: Option<Reason>,
    /// The index of the outcome in the replicated log.
    pub log_index: u64,
}

/// The result of [`Verdict::begin_once`](crate::Verdict::begin_once).
#[derive(Debug)]
pub enum BeginOnce {
    /// A new transaction was started under the key.
    Started(Transaction),
    /// The key already has a transaction that is open or committed. This is its status.
    Existing(TransactionStatus),
}

/// The status of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionStatus {
    /// The transaction.
    pub xid: Xid,
    /// The transaction's state.
    pub state: State,
    /// The outcome. `None` if there is none yet, or if the transaction is unknown.
    pub decision: Option<Decision>,
    /// The branches that the cluster knows of.
    pub branches: Vec<BranchStatus>,
    /// The time since the transaction was started, measured in log time.
    pub age: Duration,
    /// Notes of operators who resolved something by hand, each with the log time when it was recorded.
    pub notes: Vec<(LogTime, OperatorNote)>,
    /// Whether it is an open saga.
    pub is_saga: bool,
    /// Whether the cluster was restored from a backup, and the transaction waits until an admin thaws it.
    pub is_frozen: bool,
    /// What the steps of a saga have returned, as far as that is recorded and kept.
    pub results: Vec<(BranchNumber, Vec<u8>)>,
}

/// The status of a branch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BranchStatus {
    /// The branch's number in the transaction.
    pub number: BranchNumber,
    /// The participant.
    pub resource: ResourceName,
    /// The vote. `None` until the branch has voted.
    pub vote: Option<Vote>,
    /// Why the branch refused.
    pub reason: Option<Reason>,
    /// How the branch ended. `None` until its participant has acknowledged the outcome.
    pub settlement: Option<Settlement>,
    /// The participant's last error, if the branch waits for the participant. Empty if there is none.
    pub last_error: String,
    /// If there is an error: what it means.
    pub error_kind: ErrorKind,
    /// If there is an error: the leader's failed attempts to reach the participant.
    pub failed_attempts: u32,
    /// If there is an error: the time until the next attempt. Zero if one is in progress.
    pub next_attempt: Duration,
    /// The kind of the step, in a saga.
    pub kind: StepKind,
    /// The leader is calling the participant, or will do so again after an error.
    pub called: bool,
    /// In a saga: people did or undid the step, and the participant has to learn that.
    pub by_hand: bool,
}

impl BranchStatus {
    /// Whether the branch still has to apply the outcome. One that refused or only read has ended.
    #[must_use]
    pub fn awaits_settling(&self) -> bool {
        self.settlement.is_none() && matches!(self.vote, None | Some(Vote::Prepared))
    }
}

/// Which transactions to list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListQuery {
    /// The maximum number of transactions to return, up to 1000. 0 means 100.
    pub limit: u32,
    /// Only transactions with a branch in doubt.
    pub in_doubt: bool,
    /// Only transactions at least this old.
    pub older_than: Duration,
    /// To get the next page: the xid of the last transaction of the previous page.
    pub after: Option<Xid>,
    /// Only sagas.
    pub sagas: bool,
    /// Only transactions whose outcome some branch has not acknowledged a minute after the decision.
    pub stuck: bool,
    /// Only transactions with a branch at this resource that has not voted, or not acknowledged the outcome.
    pub waits_for: Option<ResourceName>,
    /// Only settled transactions that are kept for an operator because a branch ended against the decision.
    pub heuristic: bool,
}

/// A page of transactions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionPage {
    /// The transactions, ordered by xid.
    pub transactions: Vec<TransactionStatus>,
    /// Whether there are more: set [`ListQuery::after`] to get the next page.
    pub more: bool,
}

/// What a branch in doubt has to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Instruction {
    /// There is no outcome yet, or the transaction is unknown and its commit may still arrive. Stay prepared and ask
    /// again.
    Wait {
        /// When to ask again.
        retry_after: Duration,
    },
    /// Commit the branch. The stamp is for the request to the participant.
    Commit(Stamp),
    /// Roll the branch back. The stamp is for the request to the participant.
    Rollback(Stamp),
}

/// The state of the cluster, as seen by one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterStatus {
    /// The node that answered.
    pub node: u64,
    /// The leader, if this node knows one.
    pub leader: Option<u64>,
    /// The Raft term.
    pub term: u64,
    /// The cluster's id. `None` until the cluster is initialized.
    pub cluster: Option<ClusterId>,
    /// Grows when the cluster is restored from a backup.
    pub incarnation: u64,
    /// The members.
    pub nodes: Vec<NodeStatus>,
    /// The index of the last entry in this node's log.
    pub last_index: u64,
    /// The index of the last entry that this node has applied.
    pub applied_index: u64,
    /// The cluster's log time.
    pub log_time: LogTime,
    /// How many transactions are open.
    pub open_transactions: u64,
    /// How many open transactions have a branch in doubt.
    pub in_doubt: u64,
    /// How many ended transactions the cluster still remembers.
    pub ended_transactions: u64,
    /// How many settled transactions are kept for an operator because a branch ended against the decision.
    pub heuristic: u64,
    /// The owner of this client's certificate or token. `None` if the cluster does without TLS, and everybody may do
    /// everything.
    pub caller: Option<Caller>,
    /// Why this node cannot serve clients, neither itself nor through the leader. `None` if it can.
    pub not_serving: Option<String>,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node's id.
    pub node: u64,
    /// The node's address.
    pub address: String,
    /// Whether the node is a voting member.
    pub voter: bool,
    /// The last log index that the leader knows to be replicated to this node. 0 unless the leader answered.
    pub matched_index: u64,
}
