//! What the checks for lost data need to know of the resources, beyond the ledger.

use std::collections::{BTreeMap, BTreeSet};

use verdict_protocol::{LogTime, ResourceName};

use super::Group;

/// The least time between two markers of a database. Each takes a write there, and an entry of the log.
pub(crate) const MARK_EVERY_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub(super) struct Activity {
    /// For each database: when its last commit ended.
    committed_at: BTreeMap<ResourceName, LogTime>,
    /// When the losses last changed. A repair may have written to any database.
    pub(super) repaired_at: LogTime,
    /// The services whose tables may have gone back unnoticed. Their horizon stands still, so they keep their records.
    pub(super) unchecked: BTreeSet<ResourceName>,
}

impl Activity {
    /// Returns whether the database was idle before.
    pub(super) fn record_commit(&mut self, database: &ResourceName, now: LogTime) -> bool {
        match self.committed_at.get_mut(database) {
            Some(at) => now.since(std::mem::replace(at, now)) >= MARK_EVERY_MS,
            None => self.committed_at.insert(database.clone(), now).is_none(),
        }
    }
}

impl Group {
    /// 0 if this node has applied no commit of that database.
    pub(crate) fn committed_at(&self, database: &ResourceName) -> LogTime {
        self.lock().activity.committed_at.get(database).copied().unwrap_or_default()
    }

    /// The last time at which a commit or a repair may have changed the database.
    pub(crate) fn changed_at(&self, database: &ResourceName) -> LogTime {
        let repaired_at = self.lock().activity.repaired_at;
        self.committed_at(database).max(repaired_at)
    }

    pub(crate) fn is_unchecked(&self, service: &ResourceName) -> bool {
        self.lock().activity.unchecked.contains(service)
    }

    pub(crate) fn set_unchecked(&self, service: &ResourceName, is_unchecked: bool) {
        let unchecked = &mut self.lock().activity.unchecked;
        if is_unchecked {
            unchecked.insert(service.clone());
        } else {
            unchecked.remove(service);
        }
    }
}
