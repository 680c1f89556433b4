//! Tenants: groups of clients. Each sees only its own transactions, and has quotas, so that it takes no room from others.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Ledger, Limit, Settings};
use crate::{Answer, Caller, NewBranch, Refusal, ResourceName, Role, TenantName, Xid};

/// A group of clients whose transactions no other client sees.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenant {
    /// The names of its clients.
    pub clients: BTreeSet<String>,
    /// Resources that only this tenant may use, and others that have them too.
    pub resources: BTreeSet<ResourceName>,
    pub quotas: BTreeMap<Limit, u64>,
    /// Calls that the leader processes at a time.
    pub max_calls: Option<u64>,
    /// Calls that the leader accepts in a second.
    pub max_calls_per_second: Option<u64>,
}

impl Tenant {
    /// The limits that a tenant can have for itself.
    pub const QUOTAS: [Limit; 4] = [Limit::Open, Limit::BranchesPerResource, Limit::Keys, Limit::Sessions];

    pub(super) fn size(&self) -> usize {
        const FIXED: usize = 64;
        let clients: usize = self.clients.iter().map(|name| name.len() + FIXED).sum();
        clients + (self.resources.len() + self.quotas.len()) * 2 * FIXED
    }
}

impl Settings {
    /// The tenant that a caller belongs to. Only clients have one.
    #[must_use]
    pub fn tenant_of(&self, caller: &Caller) -> Option<&TenantName> {
        let mut tenants = self.tenants.iter().filter(|_| caller.role == Role::Client);
        tenants.find(|(_, tenant)| tenant.clients.contains(&caller.name)).map(|(name, _)| name)
    }

    /// Whether the clients of a tenant may use a resource. A resource that no tenant has is for everybody.
    #[must_use]
    pub fn may_use(&self, tenant: Option<&TenantName>, resource: &ResourceName) -> bool {
        let mut owners = self.tenants.iter().filter(|(_, tenant)| tenant.resources.contains(resource)).peekable();
        owners.peek().is_none() || owners.any(|(owner, _)| Some(owner) == tenant)
    }
}

impl Ledger {
    /// The tenant whose client began the transaction, as long as its outcome is kept.
    #[must_use]
    pub fn tenant(&self, xid: Xid) -> Option<&TenantName> {
        match self.transaction(xid) {
            Some(open) => open.tenant.as_ref(),
            None => self.outcomes.get(xid, &self.settings.rules)?.extra.as_ref()?.tenant.as_ref(),
        }
    }

    /// Whether the transaction was aborted before it had a tenant or a branch: by a refusal, a rollback or a presumption.
    /// Any client that knows its xid may be its owner, and has to learn the outcome.
    #[must_use]
    pub fn is_unclaimed(&self, xid: Xid) -> bool {
        self.outcomes.get(xid, &self.settings.rules).is_some_and(|kept| {
            kept.list == 0 && kept.prepared.is_empty() && kept.others.is_empty() && kept.extra.is_none()
        })
    }

    /// Refuses the transaction of another tenant, and whatever is above the tenant's quotas.
    pub(super) fn check_tenant<'a>(
        &self,
        xid: Xid,
        tenant: Option<&TenantName>,
        mut branches: impl Iterator<Item = &'a NewBranch>,
    ) -> Answer {
        if self.settings.tenants.is_empty() {
            return Ok(());
        }
        let open = self.transaction(xid);
        let is_known = open.is_some() || self.outcomes.get(xid, &self.settings.rules).is_some();
        if is_known && self.tenant(xid) != tenant {
            return Err(Refusal::UnknownTransaction);
        }
        let Some(tenant) = tenant.filter(|_| open.is_some() || !is_known) else { return Ok(()) };
        if !is_known {
            self.check_quota(tenant, Limit::Open, || self.usage.of_tenant(tenant, None))?;
        }
        branches.try_for_each(|branch| {
            if open.is_some_and(|open| open.branches.contains_key(&branch.number)) {
                return Ok(());
            }
            self.check_quota(tenant, Limit::BranchesPerResource, || {
                self.usage.of_tenant(tenant, Some(&branch.resource))
            })
        })
    }

    /// Refuses one more if the tenant has a quota and has used it up.
    pub(crate) fn check_quota(&self, tenant: &TenantName, of: Limit, used: impl FnOnce() -> u64) -> Answer {
        let quota = self.settings.tenants.get(tenant).and_then(|tenant| tenant.quotas.get(&of).copied());
        match quota {
            Some(limit) if used() >= limit => {
                Err(Refusal::Limit { what: format!("{} of tenant {tenant}", of.of()), limit })
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// Whose transaction an xid names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner<'a> {
    /// None stands for the clients without a tenant.
    Tenant(Option<&'a TenantName>),
    /// Any client may be the owner, and has to learn the state: unknown, expired, frozen, or aborted before it had a branch.
    Anybody,
    /// An admin has thawed a transaction that the backup lacked, and has named no tenant.
    Lost,
}

#[must_use]
pub fn owner(ledger: &Ledger, xid: Xid) -> Owner<'_> {
    let is_kept = || ledger.transaction(xid).is_some() || ledger.outcomes.get(xid, &ledger.settings.rules).is_some();
    if ledger.settings.tenants.is_empty() || !is_kept() || ledger.is_unclaimed(xid) {
        return Owner::Anybody;
    }
    match ledger.tenant(xid) {
        None if ledger.thawed(xid).is_some_and(|thawed| !thawed.has_list) => Owner::Lost,
        tenant => Owner::Tenant(tenant),
    }
}
