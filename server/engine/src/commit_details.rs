//! The branches of a committed transaction, as the history keeps them for the review after a database's failover.

use bytes::Bytes;
use prost::Message;
use verdict_protocol::{
    BranchNumber, EndedTransaction, Key, LogTime, OpenTransaction, Outcome, Phase, ResourceKind, ResourceName,
    Settings, Vote, Xid,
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
}

/// None for a transaction without a database.
pub(crate) fn for_history(transaction: &OpenTransaction, settings: &Settings) -> Option<Vec<u8>> {
    let is_database = |name: &ResourceName| ResourceKind::of(name, settings).is_some_and(ResourceKind::is_database);
    transaction.branches.values().find(|branch| is_database(&branch.resource))?;
    let branches = transaction.branches.iter().map(|(number, branch)| KeptBranch {
        number: *number,
        resource: branch.resource.to_string(),
        is_prepared: branch.vote == Some(Vote::Prepared),
        evidence: if is_database(&branch.resource) { branch.payload.clone() } else { Bytes::new() },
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
    /// Those that voted PREPARED, with their evidence. A row from before cluster version 8 has the number 0 for each resource.
    pub(crate) branches: Vec<(BranchNumber, ResourceName, Bytes)>,
}

impl Commit {
    pub(crate) fn of_open(xid: Xid, open: &OpenTransaction) -> Option<Self> {
        let Phase::Decided { outcome: Outcome::Committed, at, .. } = open.phase else { return None };
        let prepared = open.branches.iter().filter(|(_, branch)| branch.vote == Some(Vote::Prepared));
        let branches = prepared.map(|(number, branch)| (*number, branch.resource.clone(), branch.payload.clone()));
        let key = open.key.clone();
        open.saga.is_none().then(|| Self { xid, key, decided_at: at, ended_at: None, branches: branches.collect() })
    }

    pub(crate) fn of_ended(ended: EndedTransaction, details: &[u8]) -> Option<Self> {
        if ended.outcome != Outcome::Committed || ended.is_saga {
            return None;
        }
        let kept = KeptCommit::decode(details).unwrap_or_default().branches;
        let branches = if kept.is_empty() {
            ended.resources.iter().map(|resource| (0, resource.clone(), Bytes::new())).collect()
        } else {
            let prepared = kept.into_iter().filter(|branch| branch.is_prepared);
            prepared.filter_map(|it| Some((it.number, it.resource.try_into().ok()?, it.evidence))).collect()
        };
        let EndedTransaction { xid, key, decided_at, ended_at, .. } = ended;
        Some(Self { xid, key, decided_at, ended_at: Some(ended_at), branches })
    }
}
