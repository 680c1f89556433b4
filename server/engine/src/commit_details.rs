//! The branches of a committed transaction, as the history keeps them for the review after a failover or restore.

use bytes::Bytes;
use prost::Message;
use verdict_protocol::{
    BranchNumber, EndedTransaction, Key, Ledger, LogTime, OpenTransaction, Outcome, Phase, ResourceKind, ResourceName,
    Vote, Xid, marker_before,
};

/// It takes the place of a saga's details, and has none of their tags.
#[derive(Message)]
struct KeptCommit {
    #[prost(message, repeated, tag = "3")]
    branches: Vec<KeptBranch>,
}

#[derive(Message)]
struct KeptBranch {
    #[prost(uint32, tag = "1")]
    number: u32,
    #[prost(string, tag = "2")]
    resource: String,
    #[prost(bool, tag = "3")]
    is_prepared: bool,
    /// The payload, at a database.
    #[prost(bytes = "bytes", tag = "4")]
    evidence: Bytes,
    /// See [`CommitBranch::marker_before`].
    #[prost(uint64, optional, tag = "5")]
    marker_ms: Option<u64>,
}

/// None if the resources of the transaction tell enough: none is a database, and all have prepared.
pub(crate) fn for_history(transaction: &OpenTransaction, ledger: &Ledger) -> Option<Vec<u8>> {
    let Phase::Decided { at: decided_at, .. } = transaction.phase else { return None };
    let is_database =
        |name: &ResourceName| ResourceKind::of(name, ledger.settings()).is_some_and(ResourceKind::is_database);
    transaction.branches.values().find(|it| it.vote != Some(Vote::Prepared) || is_database(&it.resource))?;
    let branches = transaction.branches.iter().map(|(number, branch)| KeptBranch {
        number: *number,
        resource: branch.resource.to_string(),
        is_prepared: branch.vote == Some(Vote::Prepared),
        evidence: if is_database(&branch.resource) { branch.payload.clone() } else { Bytes::new() },
        marker_ms: marker_before(ledger, &branch.resource, decided_at).map(LogTime::as_millis),
    });
    Some(KeptCommit { branches: branches.collect() }.encode_to_vec())
}

/// A committed transaction that is no saga.
#[derive(Debug)]
pub(crate) struct Commit {
    pub(crate) xid: Xid,
    pub(crate) key: Option<Key>,
    pub(crate) decided_at: LogTime,
    /// None while it is open.
    pub(crate) ended_at: Option<LogTime>,
    /// Those that voted PREPARED.
    pub(crate) branches: Vec<CommitBranch>,
}

#[derive(Debug)]
pub(crate) struct CommitBranch {
    /// 0 if the history has only the resource.
    pub(crate) number: BranchNumber,
    pub(crate) resource: ResourceName,
    pub(crate) evidence: Bytes,
    /// A time that the database's marker had reached before the decision.
    pub(crate) marker_before: Option<LogTime>,
}

impl Commit {
    pub(crate) fn of_open(xid: Xid, open: &OpenTransaction, ledger: &Ledger) -> Option<Self> {
        let Phase::Decided { outcome: Outcome::Committed, at, .. } = open.phase else { return None };
        let prepared = open.branches.iter().filter(|(_, branch)| branch.vote == Some(Vote::Prepared));
        let branches = prepared.map(|(number, branch)| CommitBranch {
            number: *number,
            resource: branch.resource.clone(),
            evidence: branch.payload.clone(),
            marker_before: marker_before(ledger, &branch.resource, at),
        });
        let key = open.key.clone();
        open.saga.is_none().then(|| Self { xid, key, decided_at: at, ended_at: None, branches: branches.collect() })
    }

    pub(crate) fn of_ended(ended: EndedTransaction, details: &[u8]) -> Option<Self> {
        if ended.outcome != Outcome::Committed || ended.is_saga {
            return None;
        }
        let kept = KeptCommit::decode(details).unwrap_or_default().branches;
        let branches = if kept.is_empty() {
            let branch = |resource| CommitBranch { number: 0, resource, evidence: Bytes::new(), marker_before: None };
            ended.resources.iter().cloned().map(branch).collect()
        } else {
            kept.into_iter().filter(|branch| branch.is_prepared).filter_map(KeptBranch::read).collect()
        };
        let EndedTransaction { xid, key, decided_at, ended_at, .. } = ended;
        Some(Self { xid, key, decided_at, ended_at: Some(ended_at), branches })
    }
}

impl KeptBranch {
    fn read(self) -> Option<CommitBranch> {
        Some(CommitBranch {
            number: self.number,
            resource: self.resource.try_into().ok()?,
            evidence: self.evidence,
            marker_before: self.marker_ms.map(LogTime::from_millis),
        })
    }
}
