//! Events for watchers. They depend only on the entry that is applied, not on the snapshot that a node started from, so
//! a watcher can resume at any index on any node.

use std::{mem::size_of, sync::Arc};

use super::{Ledger, Recorded};
use crate::{BranchId, Outcome, ResourceName, TenantName, Vote, Xid};

/// An event in the life of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transition {
    pub xid: Xid,
    /// Whether it is a saga.
    pub saga: bool,
    /// The resources of its branches that are known so far, sorted and without duplicates. For an event of one branch:
    /// the resource of that branch.
    pub resources: Arc<[ResourceName]>,
    /// The tenant whose client began it.
    pub tenant: Option<TenantName>,
    pub step: Step,
}

verdict_types::define_step!(Recorded<Outcome>);

impl Transition {
    /// The approximate size in memory, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        let resources: usize = self.resources.iter().map(|name| size_of::<ResourceName>() + name.as_str().len()).sum();
        let reason = match &self.step {
            Step::Decided { reason: Some(reason), .. } | Step::Refused { reason: Some(reason), .. } => {
                reason.text.len() + reason.source_code.len()
            }
            Step::Decided { reason: None, .. }
            | Step::Refused { reason: None, .. }
            | Step::Begun
            | Step::Voting
            | Step::Delegated { .. }
            | Step::Settled { .. }
            | Step::PromiseBroken { .. }
            | Step::Ended => 0,
        };
        size_of::<Self>() + resources + reason
    }
}

impl Ledger {
    pub(crate) fn record_step(&mut self, xid: Xid, step: Step) {
        let resources = self.resources_of(xid);
        self.push_transition(xid, resources, step);
    }

    /// Records which branches have refused.
    pub(super) fn record_refusals(&mut self, xid: Xid) {
        let branches = self.transaction(xid).into_iter().flat_map(|open| &open.branches);
        let refused: Vec<_> = branches
            .filter(|(_, branch)| branch.vote == Some(Vote::Refused))
            .map(|(number, branch)| (*number, branch.reason.clone()))
            .collect();
        for (number, reason) in refused {
            self.record_branch_step(BranchId { xid, number }, Step::Refused { branch: number, reason });
        }
    }

    /// The resources of an open transaction, sorted and without duplicates.
    pub(super) fn resources_of(&self, xid: Xid) -> Arc<[ResourceName]> {
        let branches = self.transaction(xid).into_iter().flat_map(|open| open.branches.values());
        let mut resources: Vec<ResourceName> = branches.map(|branch| branch.resource.clone()).collect();
        resources.sort_unstable();
        resources.dedup();
        resources.into()
    }

    /// Records an event of one branch. The resource is unknown if the transaction is not open any more.
    pub(super) fn record_branch_step(&mut self, branch: BranchId, step: Step) {
        let known = self.transaction(branch.xid).and_then(|open| open.branches.get(&branch.number));
        let resources = known.map(|branch| branch.resource.clone()).into_iter().collect();
        self.push_transition(branch.xid, resources, step);
    }

    pub(super) fn push_transition(&mut self, xid: Xid, resources: Arc<[ResourceName]>, step: Step) {
        let saga = self.is_saga(xid);
        let tenant = self.tenant(xid).cloned();
        self.transitions.push(Transition { xid, saga, resources, tenant, step });
    }
}
