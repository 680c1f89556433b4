//! The transactions of which a resource has lost a part, and their repairs.
//!
//! The leader finds them. The ledger keeps them for later leaders and for operators, and lets a saga with a lost step wait.
//! The log stores the position of all fields.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use verdict_types::Survival;

use super::{Change, Ledger, Phase, failovers::ServerRecord, services::ServiceRecord};
use crate::{
    Answer, BranchId, BranchNumber, ClusterVersion, Key, LogTime, OperatorNote, Refusal, ResourceName, Xid,
    formats::digest::{FNV_OFFSET, fnv},
};

/// How long losses are kept after their repair or confirmation. All nodes must use the same value.
const KEEP_CONFIRMED_MS: u64 = 7 * 24 * 3_600_000;

/// A transaction that a resource lacks, or may lack.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostCommit {
    pub key: Option<Key>,
    /// For an undecided saga, when it began.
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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedCommit {
    pub commit: LostCommit,
    /// Whether it is an aborted saga. Then the undos of its steps are lost.
    pub is_aborted: bool,
    /// When the resource was last seen before it went back. 0 if it was listed before cluster version 9.
    pub last_seen_at: LogTime,
    /// When it was repaired, or an admin confirmed the resource.
    pub confirmed_at: Option<LogTime>,
}

/// Its times are those of a [`ListedCommit`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedPeriod {
    pub period: UnclearPeriod,
    pub last_seen_at: LogTime,
    pub confirmed_at: Option<LogTime>,
}

/// Those of one resource.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Losses {
    pub commits: BTreeMap<Xid, ListedCommit>,
    pub periods: Vec<ListedPeriod>,
}

impl Losses {
    fn confirmations(&self) -> impl Iterator<Item = Option<LogTime>> {
        self.commits.values().map(|it| it.confirmed_at).chain(self.periods.iter().map(|it| it.confirmed_at))
    }

    #[must_use]
    pub fn await_confirmation(&self) -> bool {
        self.confirmations().any(|at| at.is_none())
    }

    fn unrepaired(&self, xid: Xid) -> Option<&ListedCommit> {
        self.commits.get(&xid).filter(|listed| listed.confirmed_at.is_none())
    }
}

/// A change of the losses, or of what the leader needs to notice one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LossRecord {
    /// The marker of the database's present server has reached this time.
    Marker {
        record: ServerRecord,
        marker: LogTime,
    },
    /// The database now is a copy that was made at this time. What was listed about later servers no longer holds.
    OlderCopy {
        record: ServerRecord,
        made_at: LogTime,
    },
    Service(ServiceRecord),
    /// It is refused unless `revision` is the transaction's [`loss_revision`].
    Repair {
        xid: Xid,
        revision: u64,
        note: OperatorNote,
    },
    /// An admin accepts all losses of a service. A database has an identity to confirm.
    ConfirmService {
        resource: ResourceName,
        note: OperatorNote,
    },
}

impl LossRecord {
    /// The transactions whose outcomes the ledger may look up.
    pub(crate) fn xids(&self) -> Vec<Xid> {
        match self {
            Self::Service(record) => record.lost.iter().map(|lost| lost.xid).collect(),
            Self::Repair { xid, .. } => vec![*xid],
            Self::Marker { .. } | Self::OlderCopy { .. } | Self::ConfirmService { .. } => Vec::new(),
        }
    }
}

#[must_use]
pub fn losses(ledger: &Ledger) -> &BTreeMap<ResourceName, Arc<Losses>> {
    &ledger.failovers.losses
}

/// Changes whenever a resource lists the transaction anew. None if nothing of it waits for a repair.
#[must_use]
pub fn loss_revision(all: &BTreeMap<ResourceName, Arc<Losses>>, xid: Xid) -> Option<u64> {
    let mut revision = None;
    for (resource, losses) in all {
        let Some(listed) = losses.unrepaired(xid) else { continue };
        let digest = fnv(revision.unwrap_or(FNV_OFFSET), resource.as_str().as_bytes());
        revision = Some(fnv(digest, &listed.last_seen_at.as_millis().to_be_bytes()));
    }
    revision
}

impl Ledger {
    /// Whether it is an undecided saga that must not go on, because a service has lost one of its steps.
    #[must_use]
    pub fn has_lost_step(&self, xid: Xid) -> bool {
        let is_listed = self.failovers.losses.values().any(|losses| losses.unrepaired(xid).is_some());
        if !is_listed || self.version < ClusterVersion::V9 {
            return false;
        }
        self.transaction(xid).is_some_and(|open| open.saga.is_some() && !matches!(open.phase, Phase::Decided { .. }))
    }

    /// The index of the entry that has last changed the losses.
    #[must_use]
    pub fn losses_index(&self) -> u64 {
        self.failovers.losses_index
    }

    pub(super) fn apply_loss_record(&mut self, record: &LossRecord, changes: &mut Vec<Change>) -> Answer {
        match record {
            LossRecord::Marker { record, marker } => {
                self.record_server(record, None)?;
                self.record_marker(&record.resource, *marker);
                Ok(())
            }
            LossRecord::OlderCopy { record, made_at } => self.record_server(record, Some(*made_at)),
            LossRecord::Service(record) => self.record_service(record),
            LossRecord::Repair { xid, revision, note } => self.repair(*xid, *revision, note, changes),
            LossRecord::ConfirmService { resource, note } => {
                self.confirm_service(resource, note);
                Ok(())
            }
        }
    }

    /// The caller changes them.
    pub(super) fn losses_mut(&mut self, resource: &ResourceName) -> &mut Losses {
        self.failovers.losses_index = self.index;
        Arc::make_mut(self.failovers.losses.entry(resource.clone()).or_default())
    }

    pub(super) fn drop_old_losses(&mut self, resource: &ResourceName) {
        let now = self.at;
        let is_old = |at: Option<LogTime>| at.is_some_and(|at| now.since(at) > KEEP_CONFIRMED_MS);
        if self.failovers.losses.get(resource).is_some_and(|losses| losses.confirmations().any(is_old)) {
            let losses = self.losses_mut(resource);
            losses.commits.retain(|_, listed| !is_old(listed.confirmed_at));
            losses.periods.retain(|listed| !is_old(listed.confirmed_at));
        }
    }

    pub(super) fn confirm_losses(&mut self, resource: &ResourceName) {
        if !self.failovers.losses.contains_key(resource) {
            return;
        }
        let now = self.at;
        let losses = self.losses_mut(resource);
        let of_commits = losses.commits.values_mut().map(|listed| &mut listed.confirmed_at);
        for at in of_commits.chain(losses.periods.iter_mut().map(|listed| &mut listed.confirmed_at)) {
            at.get_or_insert(now);
        }
    }

    /// A repeated record finds nothing left to repair.
    fn repair(&mut self, xid: Xid, revision: u64, note: &OperatorNote, changes: &mut Vec<Change>) -> Answer {
        let Some(present) = loss_revision(&self.failovers.losses, xid) else { return Ok(()) };
        if present != revision {
            return Err(Refusal::Mismatch);
        }
        match self.transaction(xid).map(|open| &open.phase) {
            // Its pivot may have been called, so no step can be repeated.
            Some(Phase::Delegated { .. }) => return Err(Refusal::Undecided),
            Some(Phase::Active { .. } | Phase::Voting { .. }) => {
                self.record_intervention(xid, note, format!("repeated the lost steps of {xid}"), None);
                self.repeat_lost_steps(xid, changes);
            }
            Some(Phase::Decided { .. }) | None => {
                self.record_intervention(xid, note, format!("repaired {xid}"), None);
                let now = self.at;
                for resource in self.resources_that_lack(xid) {
                    self.losses_mut(&resource).commits.entry(xid).and_modify(|it| it.confirmed_at = Some(now));
                }
                if self.needs_operator(xid) {
                    self.end_if_settled(xid, changes);
                }
            }
        }
        Ok(())
    }

    /// The sagas that wait stay listed: they would commit without their lost steps.
    fn confirm_service(&mut self, resource: &ResourceName, note: &OperatorNote) {
        let Some(losses) = self.failovers.losses.get(resource).filter(|losses| losses.await_confirmation()) else {
            return;
        };
        let waiting: Vec<Xid> = losses.commits.keys().copied().filter(|xid| self.has_lost_step(*xid)).collect();
        self.confirm_losses(resource);
        for xid in waiting {
            self.losses_mut(resource).commits.entry(xid).and_modify(|listed| listed.confirmed_at = None);
        }
        self.record_action(note, format!("confirmed the losses of {resource}"), None);
    }

    /// Whether it was listed, and nothing of it waits for a repair. A heuristic outcome then tells nothing new.
    pub(super) fn is_repaired(&self, xid: Xid) -> bool {
        let all = &self.failovers.losses;
        all.values().any(|losses| losses.commits.contains_key(&xid)) && loss_revision(all, xid).is_none()
    }

    fn resources_that_lack(&self, xid: Xid) -> Vec<ResourceName> {
        let lacking = self.failovers.losses.iter().filter(|(_, losses)| losses.unrepaired(xid).is_some());
        lacking.map(|(resource, _)| resource.clone()).collect()
    }

    /// Takes an undecided saga off the lists. Returns its lost steps.
    pub(super) fn take_lost_steps(&mut self, xid: Xid) -> Vec<BranchNumber> {
        let mut steps = Vec::new();
        for resource in self.resources_that_lack(xid) {
            let branches =
                self.losses_mut(&resource).commits.remove(&xid).into_iter().flat_map(|it| it.commit.branches);
            steps.extend(branches.filter(|(.., survival)| *survival != Survival::Kept).map(|(number, ..)| number));
        }
        if !steps.is_empty() {
            self.forget_removed_resources();
        }
        steps
    }

    /// The outputs stay until new ones replace them: they show that later web steps may have been sent.
    fn repeat_lost_steps(&mut self, xid: Xid, changes: &mut Vec<Change>) {
        let steps = self.take_lost_steps(xid);
        let Some(open) = self.open.get_mut(&xid).map(Arc::make_mut) else { return };
        for number in &steps {
            open.branches.entry(*number).and_modify(|step| step.vote = None);
        }
        changes.extend(steps.into_iter().map(|number| Change::StepLost { step: BranchId { xid, number } }));
    }
}
