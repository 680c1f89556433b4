//! Digests: of the whole ledger, by which nodes find out whether they have computed the same state, and of a
//! transaction's list or plan, by which the ledger recognizes a repeated call. The ledger stores the latter, so their input
//! is a released layout too.

use std::{collections::BTreeMap, mem};

use sha2::{Digest as _, Sha256};

use super::canonical_json::canonical_json;
use crate::{BranchNumber, ClusterVersion, LedgerSnapshot, ListedBranch, NewBranch, SagaPlan, WorkDigest};

/// Computes digests of one ledger. A section that has not changed since the last digest is not encoded again.
#[derive(Debug, Default)]
pub struct Digester {
    sections: BTreeMap<String, [u8; 32]>,
}

impl Digester {
    pub fn digest(&mut self, snapshot: LedgerSnapshot) -> [u8; 32] {
        let known = mem::take(&mut self.sections);
        let mut whole = Sha256::new();
        let mut add = |id: String, digest: Box<dyn FnOnce() -> [u8; 32]>| {
            let section = known.get(&id).copied().unwrap_or_else(digest);
            whole.update(&id);
            whole.update(section);
            self.sections.insert(id, section);
        };
        for (id, table) in snapshot.tables() {
            add(id, Box::new(move || table.digest()));
        }
        for (id, body) in snapshot.without_tables() {
            add(id, Box::new(move || body.into_pieces().fold(Sha256::new(), Sha256::chain_update).finalize().into()));
        }
        whole.finalize().into()
    }
}

/// The hash function FNV-1a: continues `digest` with the length of `bytes` and `bytes`.
pub(crate) fn fnv(digest: u64, bytes: &[u8]) -> u64 {
    const PRIME: u64 = 0x0100_0000_01b3;
    let length = (bytes.len() as u64).to_be_bytes();
    length.iter().chain(bytes).fold(digest, |digest, byte| (digest ^ u64::from(*byte)).wrapping_mul(PRIME))
}

/// The digest of nothing, with which [`fnv`] begins.
pub(crate) const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;

/// Identifies the list of a Prepare by its branches and the delegate, without the votes.
pub(crate) fn list_digest(branches: &[ListedBranch], delegate: Option<BranchNumber>) -> u64 {
    let ordered: BTreeMap<BranchNumber, &NewBranch> =
        branches.iter().map(|listed| (listed.branch.number, &listed.branch)).collect();
    let mut digest = FNV_OFFSET;
    let mut feed = |bytes: &[u8]| digest = fnv(digest, bytes);
    for (number, branch) in ordered {
        feed(&number.to_be_bytes());
        feed(branch.resource.as_str().as_bytes());
        feed(&branch.payload);
    }
    if let Some(number) = delegate {
        feed(&number.to_be_bytes());
    }
    digest
}

/// Identifies a saga: equal for a repeated call, whatever its time limit. From version 7 also however its JSON is written.
pub(crate) fn plan_digest(plan: &SagaPlan, version: ClusterVersion) -> u64 {
    let steps = plan.steps.iter().map(|step| {
        let json = (version >= ClusterVersion::V7).then(|| canonical_json(&step.branch.payload)).flatten();
        let payload = json.map_or_else(|| step.branch.payload.clone(), Into::into);
        (NewBranch { payload, ..step.branch.clone() }, &step.order)
    });
    let steps = postcard::to_vec(&(steps.collect::<Vec<_>>(), plan.undo_at_once, plan.sender_commits, &plan.key));
    fnv(FNV_OFFSET, &steps.expect("a plan has no unserializable value"))
}

/// Identifies the branches with which a transaction begins, however their JSON is written.
#[must_use]
pub fn branches_digest(branches: impl IntoIterator<Item = NewBranch>) -> WorkDigest {
    let canonical = branches.into_iter().map(|branch| {
        let payload = canonical_json(&branch.payload).map_or_else(|| branch.payload.clone(), Into::into);
        ListedBranch { branch: NewBranch { payload, ..branch }, vote: None }
    });
    WorkDigest::new(list_digest(&canonical.collect::<Vec<_>>(), None)).unwrap_or(WorkDigest::MIN)
}
