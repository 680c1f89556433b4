//! Which transactions and branches use up limits: derived from the open transactions, to be found and counted fast.

use std::collections::{BTreeMap, BTreeSet};

use super::Ledger;
use crate::{BranchId, ClusterVersion, ResourceName, TenantName, Xid};

#[derive(Clone, Debug, Default)]
pub(crate) struct Usage {
    /// Open transactions that are undecided or have an unsettled branch. The others are kept until an operator has seen
    /// them.
    pub(crate) unfinished: BTreeSet<Xid>,
    /// By resource: branches that have not voted, or have not acknowledged the outcome. No set is empty.
    pub(super) unsettled: BTreeMap<ResourceName, BTreeSet<BranchId>>,
    /// How many of both have a postdated xid: transactions under no resource, and branches under theirs. No count is 0.
    postdated: BTreeMap<Option<ResourceName>, u64>,
    /// The payloads and results of all open transactions.
    pub(crate) bytes: usize,
    /// For each tenant its unfinished transactions, under no resource, and its unsettled branches at each resource. No
    /// count is 0.
    tenants: BTreeMap<(TenantName, Option<ResourceName>), u64>,
}

impl Usage {
    pub(super) fn of_tenant(&self, tenant: &TenantName, resource: Option<&ResourceName>) -> u64 {
        self.tenants.get(&(tenant.clone(), resource.cloned())).copied().unwrap_or(0)
    }

    pub(crate) fn insert_transaction(&mut self, xid: Xid, tenant: Option<&TenantName>) {
        if self.unfinished.insert(xid) {
            self.add(xid, tenant, None);
        }
    }

    pub(super) fn remove_transaction(&mut self, xid: Xid, tenant: Option<&TenantName>) {
        if self.unfinished.remove(&xid) {
            self.subtract(xid, tenant, None);
        }
    }

    pub(crate) fn insert_branch(&mut self, branch: BranchId, resource: &ResourceName, tenant: Option<&TenantName>) {
        if self.unsettled.entry(resource.clone()).or_default().insert(branch) {
            self.add(branch.xid, tenant, Some(resource));
        }
    }

    pub(super) fn remove_branch(&mut self, branch: BranchId, resource: &ResourceName, tenant: Option<&TenantName>) {
        let Some(branches) = self.unsettled.get_mut(resource) else { return };
        let was_there = branches.remove(&branch);
        if branches.is_empty() {
            self.unsettled.remove(resource);
        }
        if was_there {
            self.subtract(branch.xid, tenant, Some(resource));
        }
    }

    fn add(&mut self, xid: Xid, tenant: Option<&TenantName>, resource: Option<&ResourceName>) {
        if let Some(tenant) = tenant {
            *self.tenants.entry((tenant.clone(), resource.cloned())).or_default() += 1;
        }
        if xid.is_postdated() {
            *self.postdated.entry(resource.cloned()).or_default() += 1;
        }
    }

    fn subtract(&mut self, xid: Xid, tenant: Option<&TenantName>, resource: Option<&ResourceName>) {
        if let Some(tenant) = tenant {
            count_down(&mut self.tenants, &(tenant.clone(), resource.cloned()));
        }
        if xid.is_postdated() {
            count_down(&mut self.postdated, &resource.cloned());
        }
    }
}

fn count_down<K: Ord>(counts: &mut BTreeMap<K, u64>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}

/// From version 5, long sagas are counted apart, so that those which wait take no room from other work. They have
/// `limits.open` for themselves, and no limit at a resource.
impl Ledger {
    /// The unfinished long sagas, or their unsettled branches at a resource.
    pub(super) fn long_sagas(&self, resource: Option<&ResourceName>) -> u64 {
        let counted = self.version >= ClusterVersion::V5 && !self.usage.postdated.is_empty();
        counted.then(|| self.usage.postdated.get(&resource.cloned()).copied()).flatten().unwrap_or(0)
    }

    pub(super) fn is_long_saga(&self, xid: Xid) -> bool {
        self.version >= ClusterVersion::V5 && xid.is_postdated()
    }

    /// The transactions that share `limits.open` with this one.
    pub(super) fn open_beside(&self, xid: Xid) -> u64 {
        let long = self.long_sagas(None);
        if self.is_long_saga(xid) { long } else { self.counted_transactions() as u64 - long }
    }

    /// The branches that count towards `limits.branches_per_resource`.
    pub(super) fn counted_at(&self, resource: &ResourceName) -> u64 {
        self.unsettled_at(resource) - self.long_sagas(Some(resource))
    }
}
