//! Which transactions and branches use up limits: derived from the open transactions, to be found and counted fast.

use std::collections::{BTreeMap, BTreeSet};

use super::Ledger;
use crate::{BranchId, ClusterVersion, Limit, NewBranch, Refusal, ResourceName, TenantName, Xid};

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
    pub(super) bytes: usize,
    /// The same, by tenant and by whether the xid is postdated. No sum is 0.
    bytes_by_class: BTreeMap<(Option<TenantName>, bool), usize>,
    /// The unsettled branches with a postdated xid that are no steps. No set is empty.
    postdated_two_phase: BTreeMap<ResourceName, BTreeSet<BranchId>>,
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

    pub(crate) fn insert_branch(
        &mut self,
        branch: BranchId,
        resource: &ResourceName,
        tenant: Option<&TenantName>,
        is_step: bool,
    ) {
        if self.unsettled.entry(resource.clone()).or_default().insert(branch) {
            self.add(branch.xid, tenant, Some(resource));
        }
        if branch.xid.is_postdated() && !is_step {
            self.postdated_two_phase.entry(resource.clone()).or_default().insert(branch);
        }
    }

    pub(super) fn remove_branch(&mut self, branch: BranchId, resource: &ResourceName, tenant: Option<&TenantName>) {
        if remove_from(&mut self.unsettled, resource, branch) {
            remove_from(&mut self.postdated_two_phase, resource, branch);
            self.subtract(branch.xid, tenant, Some(resource));
        }
    }

    pub(crate) fn add_bytes(&mut self, xid: Xid, tenant: Option<&TenantName>, bytes: usize) {
        if bytes > 0 {
            self.bytes += bytes;
            *self.bytes_by_class.entry((tenant.cloned(), xid.is_postdated())).or_default() += bytes;
        }
    }

    pub(super) fn subtract_bytes(&mut self, xid: Xid, tenant: Option<&TenantName>, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes);
        let class = (tenant.cloned(), xid.is_postdated());
        match self.bytes_by_class.get_mut(&class) {
            Some(sum) if *sum > bytes => *sum -= bytes,
            Some(_) | None => drop(self.bytes_by_class.remove(&class)),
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

/// Returns whether the branch was there.
fn remove_from(
    sets: &mut BTreeMap<ResourceName, BTreeSet<BranchId>>,
    resource: &ResourceName,
    branch: BranchId,
) -> bool {
    let Some(branches) = sets.get_mut(resource) else { return false };
    let was_there = branches.remove(&branch);
    if branches.is_empty() {
        sets.remove(resource);
    }
    was_there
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
        let exempt = self.long_sagas(Some(resource));
        self.unsettled_at(resource) - exempt
            + if self.version >= ClusterVersion::V6 { self.postdated_at(resource) } else { 0 }
    }

    /// The same, unless a new branch of this transaction is exempt.
    pub(super) fn branches_beside(&self, xid: Xid, resource: &ResourceName, is_step: bool) -> Option<u64> {
        let is_exempt = self.is_long_saga(xid) && (is_step || self.version < ClusterVersion::V6);
        (!is_exempt).then(|| self.counted_at(resource))
    }

    fn postdated_at(&self, resource: &ResourceName) -> u64 {
        self.usage.postdated_two_phase.get(resource).map_or(0, BTreeSet::len) as u64
    }
}

/// The payloads and results of the tenant's long sagas if the xid is postdated, and otherwise of its other open work.
#[must_use]
pub fn bytes_beside(ledger: &Ledger, xid: Xid, tenant: Option<&TenantName>) -> usize {
    ledger.usage.bytes_by_class.get(&(tenant.cloned(), xid.is_postdated())).copied().unwrap_or(0)
}

/// The transaction that carries out a step of a long saga has a postdated xid too, so version 5 exempts its branches from
/// `limits.branches_per_resource`. Its leader checks that limit before it proposes them.
#[must_use]
pub fn refusal_of_postdated<'a>(
    ledger: &Ledger,
    xid: Xid,
    mut branches: impl Iterator<Item = &'a NewBranch>,
) -> Option<Refusal> {
    let limit = ledger.settings.rules.max_open_per_resource;
    let is_full = |branch: &NewBranch| {
        ledger.transaction(xid).is_none_or(|open| !open.branches.contains_key(&branch.number))
            && ledger.counted_at(&branch.resource) + ledger.postdated_at(&branch.resource) >= limit
    };
    (ledger.version == ClusterVersion::V5
        && xid.is_postdated()
        && ledger.closed_list_digest(xid).is_none()
        && branches.any(is_full))
    .then(|| Refusal::Limit { what: Limit::BranchesPerResource.of().to_owned(), limit })
}
