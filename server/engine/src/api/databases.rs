//! What needs an operator in the databases of the cluster.

use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed, time::Duration};

use verdict_protocol::{LogTime, PointKind, ResourceKind, ResourceName, losses};

use super::{Services, losses::summarize};

/// The state of a database, as one node sees it. Only the leader knows more than `is_configured`.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct DatabaseStats {
    /// Whether this node has a connection string for it.
    pub is_configured: bool,
    pub is_unreachable: bool,
    pub has_unconfirmed_identity: bool,
    /// For how long the oldest branch has been seen prepared.
    pub oldest_prepared: Duration,
    pub longest_lock_wait: Duration,
    /// When `verdict point create` last succeeded for it, as far as the audit log reaches back. All nodes know it.
    pub last_point: Option<LogTime>,
    /// The same for `verdict point dump`.
    pub last_dump: Option<LogTime>,
}

impl Services {
    /// The transactions that this node has aborted to end deadlocks.
    #[doc(hidden)]
    #[must_use]
    pub fn deadlocks(&self) -> u64 {
        self.0.sweep_results.locks.victims.load(Relaxed)
    }

    /// The transactions that wait for a repair: for each database, and for each service that has any. All nodes know them.
    #[must_use]
    pub fn lost_commits(&self) -> BTreeMap<ResourceName, u64> {
        let (settings, all) = self.0.group.read(|ledger, _| (ledger.settings().clone(), losses(ledger).clone()));
        let databases = settings.resources.iter().filter(|(_, address)| ResourceKind::parse(address).is_database());
        let mut counts: BTreeMap<ResourceName, u64> = databases.map(|(name, _)| (name.clone(), 0)).collect();
        for (name, losses) in all {
            let count = summarize(&name, &losses, Option::is_none).map_or(0, |it| it.lost + it.unclear);
            counts.insert(name, count);
        }
        counts
    }

    #[must_use]
    pub fn database_stats(&self) -> BTreeMap<ResourceName, DatabaseStats> {
        let results = &self.0.sweep_results;
        let settings = self.0.group.read(|ledger, _| ledger.settings().clone());
        let points: BTreeMap<_, _> = self.0.group.read(|ledger, _| {
            let facts = ledger.facts();
            let latest = |name| [PointKind::Logs, PointKind::Dumps].map(|kind| facts.last_point(name, kind));
            settings.resources.keys().map(|name| (name, latest(name))).collect()
        });
        let stats = |name: &ResourceName| {
            let mut stats = DatabaseStats { is_configured: results.has_agent(name), ..DatabaseStats::default() };
            [stats.last_point, stats.last_dump] = points[name];
            if let Some(sweep) = results.get(name) {
                stats.is_unreachable = sweep.error.is_some();
                stats.has_unconfirmed_identity = sweep.unconfirmed.is_some();
                stats.oldest_prepared =
                    sweep.prepared.iter().map(|(_, since)| since.elapsed()).max().unwrap_or_default();
            }
            if let Some(Ok(sessions)) = results.locks.readings.lock().get(name) {
                stats.longest_lock_wait =
                    sessions.iter().flat_map(|it| &it.wait).map(|it| it.lasted).max().unwrap_or_default();
            }
            stats
        };
        let databases = settings.resources.iter().filter(|(_, address)| ResourceKind::parse(address).is_database());
        databases.map(|(name, _)| (name.clone(), stats(name))).collect()
    }
}
