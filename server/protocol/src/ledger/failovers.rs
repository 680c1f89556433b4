//! The servers that have held each database, and the commits that were lost between them.
//!
//! The leader finds both, and the ledger only keeps them for later leaders and for operators. The log stores the position of
//! all fields.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use verdict_types::{ServerMark, Survival};

use super::{Ledger, OpenTransaction, identities::KnownIdentity};
use crate::{Answer, BranchId, BranchNumber, Key, LogTime, OperatorNote, Refusal, ResourceName, Xid};

/// How long losses are kept after an admin has confirmed them. All nodes must use the same value.
const KEEP_CONFIRMED_MS: u64 = 7 * 24 * 3_600_000;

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
    /// The branches of unknown transactions that were prepared when the present server was found.
    pub carried: Vec<BranchId>,
    /// When the first complete review of the commits began.
    pub reviewed_at: Option<LogTime>,
    /// Commits may still arrive from the former server, so the reviews go on until then.
    pub watched_until: Option<LogTime>,
}

/// A committed transaction that a database lacks, or may lack.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostCommit {
    pub key: Option<Key>,
    pub decided_at: LogTime,
    /// All that voted PREPARED. Those at other resources count as kept.
    pub branches: Vec<(BranchNumber, ResourceName, Survival)>,
}

impl LostCommit {
    /// That of its worst branch.
    #[must_use]
    pub fn survival(&self) -> Survival {
        self.branches.iter().map(|(.., survival)| *survival).max().unwrap_or(Survival::Unclear)
    }
}

/// A time whose commits could not be examined one by one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnclearPeriod {
    /// None if no beginning is known.
    pub first: Option<LogTime>,
    pub last: LogTime,
    pub why: String,
}

/// Each loss has the time at which an admin confirmed the database's identity after it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Losses {
    pub commits: BTreeMap<Xid, (LostCommit, Option<LogTime>)>,
    pub periods: Vec<(UnclearPeriod, Option<LogTime>)>,
}

impl Losses {
    fn confirmations(&self) -> impl Iterator<Item = Option<LogTime>> {
        self.commits.values().map(|(_, at)| *at).chain(self.periods.iter().map(|(_, at)| *at))
    }

    #[must_use]
    pub fn await_confirmation(&self) -> bool {
        self.confirmations().any(|at| at.is_none())
    }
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
    pub(crate) losses: BTreeMap<ResourceName, Arc<Losses>>,
    /// The index of the entry that has last changed the losses.
    pub(crate) losses_index: u64,
}

#[must_use]
pub fn known_server<'a>(ledger: &'a Ledger, resource: &ResourceName) -> Option<&'a Arc<KnownServer>> {
    ledger.failovers.servers.get(resource)
}

#[must_use]
pub fn losses(ledger: &Ledger) -> &BTreeMap<ResourceName, Arc<Losses>> {
    &ledger.failovers.losses
}

/// Takes the committed transactions that the last entry ended, without sagas.
pub fn take_ended_commits(ledger: &mut Ledger) -> Vec<(Xid, Arc<OpenTransaction>)> {
    std::mem::take(&mut ledger.ended_commits)
}

impl Ledger {
    /// A late or repeated record does not have the next number, and is refused.
    pub(super) fn record_server(&mut self, record: &ServerRecord) -> Answer {
        let ServerRecord { resource, server, identity, commits, periods, found_again, action } = record;
        if server.number != self.failovers.servers.get(resource).map_or(1, |known| known.number + 1) {
            return Err(Refusal::Mismatch);
        }
        if let Some(identity) = identity {
            self.record_identity(resource, identity)?;
        }
        self.failovers.servers.insert(resource.clone(), Arc::new(server.clone()));
        let is_old = |at: &Option<LogTime>| at.is_some_and(|at| self.at.since(at) > KEEP_CONFIRMED_MS);
        let has_old = self.failovers.losses.get(resource).is_some_and(|it| it.confirmations().any(|at| is_old(&at)));
        if has_old || !(commits.is_empty() && periods.is_empty() && found_again.is_empty()) {
            let losses = Arc::make_mut(self.failovers.losses.entry(resource.clone()).or_default());
            losses.commits.retain(|_, (_, at)| !is_old(at));
            losses.periods.retain(|(_, at)| !is_old(at));
            found_again.iter().for_each(|xid| drop(losses.commits.remove(xid)));
            losses.commits.extend(commits.iter().map(|(xid, commit)| (*xid, (commit.clone(), None))));
            losses.periods.extend(periods.iter().map(|period| (period.clone(), None)));
            self.failovers.losses_index = self.index;
        }
        if let Some(action) = action {
            self.record_action(
                &OperatorNote { who: "the leader".to_owned(), why: String::new() },
                action.clone(),
                None,
            );
        }
        self.forget_removed_databases();
        Ok(())
    }

    pub(super) fn confirm_losses(&mut self, resource: &ResourceName) {
        let Some(losses) = self.failovers.losses.get_mut(resource).map(Arc::make_mut) else { return };
        let of_commits = losses.commits.values_mut().map(|(_, at)| at);
        for at in of_commits.chain(losses.periods.iter_mut().map(|(_, at)| at)) {
            at.get_or_insert(self.at);
        }
        self.failovers.losses_index = self.index;
    }
}

impl Failovers {
    /// `index` is that of the entry.
    pub(super) fn retain(&mut self, index: u64, is_database: impl Fn(&ResourceName) -> bool) {
        self.servers.retain(|name, _| is_database(name));
        let before = self.losses.len();
        self.losses.retain(|name, losses| is_database(name) && **losses != Losses::default());
        if self.losses.is_empty() {
            // No section of a snapshot has it then.
            self.losses_index = 0;
        } else if self.losses.len() != before {
            self.losses_index = index;
        }
    }
}
