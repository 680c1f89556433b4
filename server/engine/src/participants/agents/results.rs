//! What the sweeps have found, for operators and for the decision to hand over.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::time::Instant;
use verdict_participant::Sweep;
use verdict_protocol::{BranchId, ResourceName};

use super::deadlocks::LockWaits;
use crate::participants::{dispatcher::PROBE_TIMEOUT, inquirer::LocalInquirer};

/// Prepared branches of one database that operators see.
const MAX_LISTED: usize = 100;

/// For each agent: the latest result of its sweep, while this node leads.
#[derive(Debug, Default)]
pub(crate) struct SweepResults {
    results: Mutex<BTreeMap<ResourceName, Option<SweepResult>>>,
    /// For each database: when the first sweep began that has not succeeded.
    unread_since: Mutex<BTreeMap<ResourceName, Option<Instant>>>,
    pub(crate) locks: LockWaits,
}

/// What the last sweep of a database found.
#[derive(Clone, Debug, Default)]
pub(crate) struct SweepResult {
    /// Why the database could not be read.
    pub(crate) error: Option<String>,
    /// Its identity, if that is not the trusted one. Only recorded outcomes end branches there.
    pub(crate) unconfirmed: Option<String>,
    /// Why the sweep could not end a branch that is still prepared.
    pub(crate) refusal: Option<String>,
    /// The number of prepared branches.
    pub(crate) count: usize,
    /// The oldest prepared branches, each with the time when it was prepared or first seen.
    pub(crate) prepared: Vec<(BranchId, Instant)>,
    /// Whether the branches were listed again during the running sweep.
    is_newer_than_sweep: bool,
}

impl SweepResults {
    pub(crate) fn get(&self, resource: &ResourceName) -> Option<SweepResult> {
        self.results.lock().get(resource).cloned().flatten()
    }

    pub(crate) fn has_agent(&self, resource: &ResourceName) -> bool {
        self.results.lock().contains_key(resource)
    }

    /// The databases whose sweeps fail or hang.
    pub(crate) fn failing(&self) -> Vec<ResourceName> {
        self.databases(|since| since.is_some_and(|since| since.elapsed() >= PROBE_TIMEOUT))
    }

    pub(crate) fn working(&self) -> Vec<ResourceName> {
        self.databases(|since| since.is_none_or(|since| since.elapsed() < PROBE_TIMEOUT))
    }

    fn databases(&self, is_meant: impl Fn(Option<Instant>) -> bool) -> Vec<ResourceName> {
        self.unread_since.lock().iter().filter(|(_, since)| is_meant(**since)).map(|(name, _)| name.clone()).collect()
    }

    pub(in crate::participants) fn record(
        &self,
        resource: &ResourceName,
        sweep: &Sweep,
        inquirer: &LocalInquirer,
        unconfirmed: Option<String>,
    ) {
        let prepared_at = |(branch, seen_at): (BranchId, Instant)| {
            (branch, inquirer.unseen(branch).and_then(|unseen| seen_at.checked_sub(unseen)).unwrap_or(seen_at))
        };
        let error = sweep.error().map(str::to_owned);
        let held = sweep.held().map(prepared_at);
        let mut results = self.results.lock();
        let result = results.entry(resource.clone()).or_default().get_or_insert_default();
        if !std::mem::take(&mut result.is_newer_than_sweep) {
            (result.count, result.prepared) = (held.len(), held.take(MAX_LISTED).collect());
        }
        (result.error, result.unconfirmed, result.refusal) = (error, unconfirmed, inquirer.refusal());
    }

    pub(super) fn begin_reading(&self, resource: &ResourceName) {
        self.unread_since.lock().entry(resource.clone()).or_default().get_or_insert_with(Instant::now);
    }

    pub(super) fn record_read(&self, resource: &ResourceName) {
        self.unread_since.lock().insert(resource.clone(), None);
    }

    /// Records a listing that was read while a sweep still ends branches.
    pub(super) fn record_listing(&self, resource: &ResourceName, listed: &[BranchId], inquirer: &LocalInquirer) {
        self.record_read(resource);
        let mut results = self.results.lock();
        let result = results.entry(resource.clone()).or_default().get_or_insert_default();
        let seen: BTreeMap<BranchId, Instant> = result.prepared.drain(..).collect();
        let with_time = |branch: &BranchId| (*branch, seen.get(branch).copied().unwrap_or_else(Instant::now));
        result.prepared = listed.iter().take(MAX_LISTED).map(with_time).collect();
        result.is_newer_than_sweep = true;
        (result.count, result.error, result.refusal) = (listed.len(), None, inquirer.refusal());
    }

    pub(in crate::participants) fn remove(&self, resource: &ResourceName) {
        self.results.lock().insert(resource.clone(), None);
        self.unread_since.lock().remove(resource);
    }
}
