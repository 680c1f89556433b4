//! What needs an operator in the databases of the cluster.

use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed, time::Duration};

use verdict_proto::v1::record_point_request::Kind;
use verdict_protocol::{
    LogTime, ResourceName,
    internal::{ResourceKind, losses},
};

use super::{Services, losses::summarize, points::last_points};

/// The state of a database, as one node sees it. Only the leader knows more than `is_configured`.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct DatabaseStats {
    /// Whether this node has a connection string for it.
    pub is_configured: bool,
    pub is_unreachable: bool,
    pub has_unconfirmed_identity: bool,
    /// The commits that are lost or unclear, until an admin confirms the identity. All nodes know it.
    pub lost_commits: u64,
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

    #[must_use]
    pub fn database_stats(&self) -> BTreeMap<ResourceName, DatabaseStats> {
        let results = &self.0.sweep_results;
        let [points, dumps] =
            [Kind::Logs, Kind::Dumps].map(|kind| self.0.group.read(|ledger, _| last_points(ledger, kind)));
        let stats = |name: &ResourceName| {
            let mut stats = DatabaseStats { is_configured: results.has_agent(name), ..DatabaseStats::default() };
            let losses = self.0.group.read(|ledger, _| losses(ledger).get(name).cloned());
            let summary = losses.and_then(|losses| summarize(name, &losses, Option::is_none));
            stats.lost_commits = summary.map_or(0, |it| it.lost + it.unclear);
            stats.last_point = points.get(name.as_str()).copied();
            stats.last_dump = dumps.get(name.as_str()).copied();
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
        let settings = self.0.group.read(|ledger, _| ledger.settings().clone());
        let databases = settings.resources.iter().filter(|(_, address)| ResourceKind::parse(address).is_database());
        databases.map(|(name, _)| (name.clone(), stats(name))).collect()
    }
}

/// A problem of a database. Its text is the `error` of the resource's status, from which tools parse it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DatabaseProblem<'a> {
    NoConnectionString,
    /// With the cause.
    Unreachable(&'a str),
    /// With the identity that was found.
    Unconfirmed(&'a str),
}

const NO_CONNECTION_STRING: &str = "the leader has no connection string for this database";
const UNREACHABLE: &str = "the database cannot be read: ";
const UNCONFIRMED: &str = "the database was failed over, restored or replaced, and has the unconfirmed identity ";

impl<'a> DatabaseProblem<'a> {
    #[must_use]
    pub fn parse(error: &'a str) -> Option<Self> {
        (error == NO_CONNECTION_STRING)
            .then_some(Self::NoConnectionString)
            .or(error.strip_prefix(UNREACHABLE).map(Self::Unreachable))
            .or(error.strip_prefix(UNCONFIRMED).map(Self::Unconfirmed))
    }

    pub(super) fn text(self) -> String {
        match self {
            Self::NoConnectionString => NO_CONNECTION_STRING.to_owned(),
            Self::Unreachable(cause) => format!("{UNREACHABLE}{cause}"),
            Self::Unconfirmed(identity) => format!("{UNCONFIRMED}{identity}"),
        }
    }
}
