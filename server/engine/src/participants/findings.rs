//! What the reviews of databases and of services have in common.

use std::{collections::BTreeMap, sync::Arc};

use verdict_protocol::{ListedCommit, LogTime, Losses, LostCommit, ResourceName, Survival, UnclearPeriod, Xid};

/// Transactions that are read and examined at a time.
pub(super) const PAGE: u32 = 500;
/// The most commits that are listed for one resource. The ledger keeps them in memory.
pub(super) const MAX_LISTED: usize = 100_000;
pub(super) const COMMITS_IN_AN_ENTRY: usize = 1_000;

/// None if nothing was found.
pub(super) fn describe<'a>(commits: impl Iterator<Item = &'a LostCommit>, periods: &[UnclearPeriod]) -> Option<String> {
    let survivals: Vec<Survival> = commits.map(LostCommit::survival).collect();
    if survivals.is_empty() && periods.is_empty() {
        return None;
    }
    let lost = survivals.iter().filter(|it| **it == Survival::Lost).count();
    let more = if periods.is_empty() { "" } else { ", and others that cannot be listed" };
    Some(format!("lost or unclear commits: {lost} lost, {} unclear{more}", survivals.len() - lost))
}

/// The transactions whose repair may have changed this resource after `kept_until`, to which it has gone back. A repair may
/// have changed any of their branches, so all are unclear.
pub(super) fn undone_repairs(
    all: &BTreeMap<ResourceName, Arc<Losses>>,
    resource: &ResourceName,
    kept_until: Option<LogTime>,
) -> BTreeMap<Xid, ListedCommit> {
    let own = all.get(resource);
    let is_listed = |xid: &Xid| own.and_then(|it| it.commits.get(xid)).is_some_and(|it| it.confirmed_at.is_none());
    let mut undone = BTreeMap::new();
    for (xid, listed) in all.values().flat_map(|losses| &losses.commits) {
        let is_late = listed.confirmed_at.is_some() && listed.confirmed_at >= kept_until;
        if !is_late || is_listed(xid) || listed.commit.branches.iter().all(|(_, at, _)| at != resource) {
            continue;
        }
        let mut listed = listed.clone();
        listed.commit.branches.iter_mut().for_each(|(.., survival)| *survival = Survival::Unclear);
        undone.insert(*xid, listed);
    }
    undone
}
