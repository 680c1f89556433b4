//! What an idempotency key stands for: which requests repeat its transaction, and whether an abort frees it.

use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};

use super::{Ledger, OpenTransaction, Phase, keys::ABORTED};
use crate::{BranchId, ClusterVersion, Key, Remark, SagaPlan, Settlement, Skip, StepNotes, Xid};

/// Equal for two requests that ask for the same work.
pub type WorkDigest = NonZeroU64;

/// What a client says when it begins a transaction under a key. It needs cluster version 9, and the log stores it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// None if the client does not know its work in advance, as with SQL.
    pub work: Option<WorkDigest>,
    /// The client sends holds from the beginning, so its silence shows that it has gone.
    pub is_held: bool,
}

/// Whether another request for the key of this transaction may abort it, if its application is silent.
#[must_use]
pub fn holds_its_key(ledger: &Ledger, xid: Xid) -> bool {
    // Once its commit is requested, the cluster ends it without the application.
    let is_active = ledger.transaction(xid).is_some_and(|open| matches!(open.phase, Phase::Active { .. }));
    is_active && ledger.claim(xid).is_held && !ledger.is_held(xid)
}

impl Ledger {
    fn claim(&self, xid: Xid) -> Claim {
        let mut remarks = self.remarks_on(xid).iter();
        remarks
            .find_map(|remark| if let Remark::Claim(claim) = remark { Some(*claim) } else { None })
            .unwrap_or_default()
    }

    /// The digest to keep with the key of an open transaction.
    pub(super) fn work_of_open(&self, xid: Xid) -> Option<WorkDigest> {
        if self.version < ClusterVersion::V9 {
            return None;
        }
        if self.is_saga(xid) { self.closed_list_digest(xid).and_then(WorkDigest::new) } else { self.claim(xid).work }
    }

    fn work_of_key(&self, key: &Key) -> Option<WorkDigest> {
        match self.keys.open.get(key) {
            Some(holder) => self.work_of_open(*holder),
            None => self.keys.kept_work(key),
        }
    }

    /// Whether the transaction that `xid` would begin has other work than the holder of its key.
    pub(super) fn claims_other_work(&self, xid: Xid, key: &Key) -> bool {
        self.claim(xid).work.zip(self.work_of_key(key)).is_some_and(|(claimed, held)| claimed != held)
    }

    /// Whether the holder of the key is known to be anything but this saga.
    pub(crate) fn is_other_than_saga(&self, holder: Xid, key: &Key, plan: &SagaPlan) -> bool {
        // A key outlives the outcome of its transaction, so the key has a digest of its own.
        let digest = self.closed_list_digest(holder).or_else(|| self.work_of_key(key).map(WorkDigest::get));
        match digest {
            Some(digest) => !self.is_digest_of(digest, plan),
            // A saga closes its list when it begins.
            None => self.version >= ClusterVersion::V9 && self.transaction(holder).is_some(),
        }
    }

    /// Frees or keeps the key of an aborted saga that ends. The decision has done that for other transactions.
    pub(super) fn end_key_of_aborted_saga(&mut self, xid: Xid) {
        let Some(open) = self.transaction(xid) else { return };
        let Some(key) = open.key.clone().filter(|key| self.keys.open.get(key) == Some(&xid)) else { return };
        if self.remarks_on(xid).contains(&Remark::KeepAborted) || self.has_left_effect(xid, open) {
            let work = self.work_of_open(xid);
            self.keys.keep(&key, ABORTED, work, self.at, &self.settings.rules, self.version);
        } else {
            self.keys.release(&key);
        }
    }

    /// A repeat would get new keys for its steps, so a step that was not undone would take effect twice.
    fn has_left_effect(&self, xid: Xid, saga: &OpenTransaction) -> bool {
        if self.version < ClusterVersion::V9 {
            return false;
        }
        saga.branches.iter().any(|(&number, step)| {
            let is_not_undone = match StepNotes::in_ledger(self, BranchId { xid, number }).skip {
                Some(Skip::NoUndo | Skip::MayHaveHappened) => true,
                Some(Skip::NeverSent | Skip::OnlyRead) | None => false,
            };
            let is_heuristic = step.settlement.is_some_and(|settlement| settlement != Settlement::Done);
            is_not_undone || is_heuristic
        })
    }
}
