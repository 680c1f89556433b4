//! The servers that have held each database.
//!
//! The leader finds them, and the ledger only keeps them for later leaders. The log stores the position of all fields.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use verdict_types::ServerMark;

use super::{
    Ledger, OpenTransaction,
    identities::KnownIdentity,
    losses::{ListedCommit, ListedPeriod, Losses, LostCommit, UnclearPeriod},
    services::KnownService,
};
use crate::{Answer, BranchId, ClusterVersion, LogTime, OperatorNote, Refusal, ResourceKind, ResourceName, Xid};

/// Of each database. All nodes must use the same value.
const KEPT_MARKERS: usize = 8;

/// What a sweep has found in a database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sighting {
    pub identity: String,
    pub mark: ServerMark,
    /// When the sweep began.
    pub at: LogTime,
}

/// The time during which leaders have found the same server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenure {
    pub first: Sighting,
    pub last: Sighting,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownServer {
    /// Counts the records of this resource, from 1.
    pub number: u64,
    pub present: Tenure,
    /// The names of the servers that were replaced, the latest last. Their votes are refused.
    pub former_names: Vec<String>,
    /// How the present server came. None for the first one.
    pub change: Option<ServerChange>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerChange {
    pub former: Tenure,
    /// The branches that were prepared when the present server was found, sorted.
    pub carried: Vec<BranchId>,
    /// When the first complete review of the commits began.
    pub reviewed_at: Option<LogTime>,
    /// Commits may still arrive from the former server, so the reviews go on until then.
    pub watched_until: Option<LogTime>,
}

/// A time that the leader has written into a database. A copy that lacks it also lacks all that was decided after `logged_at`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LoggedMarker {
    marker: LogTime,
    logged_at: LogTime,
}

/// All parts take effect together, or none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerRecord {
    pub resource: ResourceName,
    pub server: KnownServer,
    pub identity: Option<KnownIdentity>,
    pub commits: Vec<(Xid, LostCommit)>,
    pub periods: Vec<UnclearPeriod>,
    /// Listed commits that the database has after all.
    pub found_again: Vec<Xid>,
    /// A line for the audit log.
    pub action: Option<String>,
}

impl ServerRecord {
    /// A record that changes only the server.
    #[must_use]
    pub fn new(resource: ResourceName, server: KnownServer) -> Self {
        let (commits, periods, found_again) = Default::default();
        Self { resource, server, identity: None, commits, periods, found_again, action: None }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Failovers {
    pub(crate) servers: BTreeMap<ResourceName, Arc<KnownServer>>,
    /// The latest ones of the present server, oldest first. Empty before cluster version 9, and so are the services.
    pub(crate) markers: BTreeMap<ResourceName, VecDeque<LoggedMarker>>,
    pub(crate) services: BTreeMap<ResourceName, KnownService>,
    pub(crate) losses: BTreeMap<ResourceName, Arc<Losses>>,
    /// The index of the entry that has last changed the losses.
    pub(crate) losses_index: u64,
}

#[must_use]
pub fn known_server<'a>(ledger: &'a Ledger, resource: &ResourceName) -> Option<&'a Arc<KnownServer>> {
    ledger.failovers.servers.get(resource)
}

/// The latest marker that the database had for certain before this time.
#[must_use]
pub fn marker_before(ledger: &Ledger, resource: &ResourceName, time: LogTime) -> Option<LogTime> {
    let logged = ledger.failovers.markers.get(resource)?.iter().rfind(|it| it.logged_at < time)?;
    Some(logged.marker)
}

/// Takes the committed transactions that the last entry ended, without sagas.
pub fn take_ended_commits(ledger: &mut Ledger) -> Vec<(Xid, Arc<OpenTransaction>)> {
    std::mem::take(&mut ledger.ended_commits)
}

impl Ledger {
    /// A late or repeated record does not have the next number, and is refused. `copied_at` is the time of the copy that
    /// has replaced the database.
    pub(super) fn record_server(&mut self, record: &ServerRecord, copied_at: Option<LogTime>) -> Answer {
        let ServerRecord { resource, server, identity, action, .. } = record;
        if server.number != self.failovers.servers.get(resource).map_or(1, |known| known.number + 1) {
            return Err(Refusal::Mismatch);
        }
        if let Some(identity) = identity {
            self.record_identity(resource, identity)?;
        }
        let known = self.failovers.servers.insert(resource.clone(), Arc::new(server.clone()));
        if known.is_some_and(|known| known.present.first != server.present.first) {
            self.failovers.markers.remove(resource);
        }
        self.drop_old_losses(resource);
        if let Some(copied_at) = copied_at {
            let holds =
                |last_seen_at, confirmed_at: Option<LogTime>| last_seen_at < copied_at || confirmed_at.is_some();
            let losses = self.losses_mut(resource);
            losses.commits.retain(|_, listed| holds(listed.last_seen_at, listed.confirmed_at));
            losses.periods.retain(|listed| holds(listed.last_seen_at, listed.confirmed_at));
        }
        self.list_findings(record);
        if let Some(action) = action {
            self.record_finding(action);
        }
        self.forget_removed_resources();
        Ok(())
    }

    fn list_findings(&mut self, record: &ServerRecord) {
        let ServerRecord { resource, server, commits, periods, found_again, .. } = record;
        if commits.is_empty() && periods.is_empty() && found_again.is_empty() {
            return;
        }
        // The snapshots of version 8 do not have this time.
        let change = server.change.as_ref().filter(|_| self.version >= ClusterVersion::V9);
        let last_seen_at = change.map(|change| change.former.last.at).unwrap_or_default();
        let losses = self.losses_mut(resource);
        for xid in found_again {
            losses.commits.remove(xid);
        }
        for (xid, commit) in commits {
            let listed = ListedCommit { commit: commit.clone(), is_aborted: false, last_seen_at, confirmed_at: None };
            losses.commits.insert(*xid, listed);
        }
        for period in periods {
            losses.periods.push(ListedPeriod { period: period.clone(), last_seen_at, confirmed_at: None });
        }
    }

    pub(super) fn record_finding(&mut self, action: &str) {
        self.record_action(&OperatorNote { who: "the leader".to_owned(), why: String::new() }, action.to_owned(), None);
    }

    pub(super) fn record_marker(&mut self, resource: &ResourceName, marker: LogTime) {
        if !self.failovers.servers.contains_key(resource) {
            return;
        }
        let markers = self.failovers.markers.entry(resource.clone()).or_default();
        markers.push_back(LoggedMarker { marker, logged_at: self.at });
        if markers.len() > KEPT_MARKERS {
            markers.pop_front();
        }
    }

    pub(super) fn forget_removed_resources(&mut self) {
        let kind = |name: &ResourceName| ResourceKind::of(name, &self.settings);
        let is_database = |name: &ResourceName| kind(name).is_some_and(ResourceKind::is_database);
        let Failovers { servers, markers, services, losses, losses_index } = &mut self.failovers;
        self.identities.retain(|name, _| is_database(name));
        servers.retain(|name, _| is_database(name));
        markers.retain(|name, _| is_database(name));
        services.retain(|name, _| kind(name).is_some_and(ResourceKind::may_have_table));
        let before = losses.len();
        losses
            .retain(|name, losses| (is_database(name) || services.contains_key(name)) && **losses != Losses::default());
        if losses.is_empty() {
            // No section of a snapshot has it then.
            *losses_index = 0;
        } else if losses.len() != before {
            *losses_index = self.index;
        }
    }
}
