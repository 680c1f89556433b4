//! What the leader has last found in the branch table of each service. The log stores the position of all fields.

use serde::{Deserialize, Serialize};

use super::{
    Ledger,
    losses::{ListedCommit, ListedPeriod, LostCommit, UnclearPeriod},
};
use crate::{Answer, BranchId, LogTime, Outcome, Refusal, ResourceName, Xid};

/// A service that lists its records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownService {
    /// Counts the records of this resource, from 1.
    pub number: u64,
    /// Its work up to this time was found in its table, or is listed as lost.
    pub checked_until: LogTime,
    /// The latest of that work. A table that goes back further loses it.
    pub latest: Option<RecordedWork>,
}

/// Work of which a branch table has a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedWork {
    pub branch: BranchId,
    pub kind: WorkKind,
    /// The work was done by this time.
    pub at: LogTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkKind {
    /// A step or a reservation whose outcome may still come.
    Begun,
    /// One that needs no further call after COMMITTED.
    Committed,
    /// A step that had taken effect.
    Undone,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostWork {
    pub xid: Xid,
    pub commit: LostCommit,
    /// Whether undos are lost, instead of steps.
    pub is_aborted: bool,
}

/// All parts take effect together, or none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRecord {
    pub resource: ResourceName,
    pub service: KnownService,
    pub lost: Vec<LostWork>,
    pub periods: Vec<UnclearPeriod>,
    /// A line for the audit log.
    pub action: Option<String>,
}

#[must_use]
pub fn known_service(ledger: &Ledger, resource: &ResourceName) -> Option<KnownService> {
    ledger.failovers.services.get(resource).copied()
}

impl Ledger {
    /// A late or repeated record does not have the next number, and is refused.
    pub(super) fn record_service(&mut self, record: &ServiceRecord) -> Answer {
        let ServiceRecord { resource, service, lost, periods, action } = record;
        let known = known_service(self, resource).unwrap_or_default();
        if service.number != known.number + 1 {
            return Err(Refusal::Mismatch);
        }
        self.failovers.services.insert(resource.clone(), *service);
        self.drop_old_losses(resource);
        let last_seen_at = known.checked_until;
        for LostWork { xid, commit, is_aborted } in lost {
            // The saga may have been aborted since the leader looked. Its lost step then needs no undo.
            let is_aborted_now = self.outcome(*xid).is_some_and(|outcome| outcome.value() == Outcome::Aborted);
            if is_aborted_now && !is_aborted {
                continue;
            }
            let listed =
                ListedCommit { commit: commit.clone(), is_aborted: *is_aborted, last_seen_at, confirmed_at: None };
            self.losses_mut(resource).commits.insert(*xid, listed);
        }
        for period in periods {
            let listed = ListedPeriod { period: period.clone(), last_seen_at, confirmed_at: None };
            self.losses_mut(resource).periods.push(listed);
        }
        if let Some(action) = action {
            self.record_finding(action);
        }
        self.forget_removed_resources();
        Ok(())
    }
}
