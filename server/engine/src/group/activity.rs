//! What the checks for lost data need to know of the resources, beyond the ledger.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::{sleep, timeout};
use verdict_protocol::{LogTime, ResourceName};

use super::Group;

/// The least time between two markers of a database. Each takes a write there, and an entry of the log.
pub(crate) const MARK_EVERY_MS: u64 = 1_000;
/// Two sweeps.
const NEW_LOOKS_WITHIN: Duration = Duration::from_millis(1_200);
const POLL_EVERY: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct Activity {
    /// For each database: when its last commit ended.
    committed_at: BTreeMap<ResourceName, LogTime>,
    /// When the losses last changed. A repair may have written to any database.
    pub(super) repaired_at: LogTime,
    /// The services whose tables may have gone back unnoticed. Their horizon stands still, so they keep their records.
    pub(super) unchecked: BTreeSet<ResourceName>,
    /// For each database and service: when the last look for losses began that has ended.
    looked_at: BTreeMap<ResourceName, LogTime>,
    /// When an operator has last asked for a new look.
    asked_at: LogTime,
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

    pub(crate) fn record_look(&self, resource: &ResourceName, began_at: LogTime) {
        self.lock().activity.looked_at.insert(resource.clone(), began_at);
    }

    pub(crate) fn look_asked_at(&self) -> LogTime {
        self.lock().activity.asked_at
    }

    /// A script may ask for the losses the moment that its restore has ended. This waits briefly until the leader has looked
    /// at these resources again.
    pub(crate) async fn await_new_looks(&self, resources: &[ResourceName]) {
        let asked_at = self.now();
        self.lock().activity.asked_at = asked_at;
        self.dispatcher.ask_for_round_of_services();
        let is_awaited = |name| self.lock().activity.looked_at.get(name).is_some_and(|at| *at < asked_at);
        let all_looked = async {
            while resources.iter().any(is_awaited) {
                sleep(POLL_EVERY).await;
            }
        };
        drop(timeout(NEW_LOOKS_WITHIN, all_looked).await);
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
