//! What programs need to know of the actions in the audit log.
//!
//! That log keeps only its latest records, and their wording is for people. So an action that a program asks about later
//! also has a [`Fact`], which the ledger keeps in [`Facts`] by a rule of its own.

mod migration;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

pub(crate) use self::migration::with_backup_end;
use crate::{
    AuditRecord, BranchId, BranchNumber, ClusterVersion, Ledger, LogTime, OperatorNote, ResourceName, Settlement, Xid,
    formats::digest::{FNV_OFFSET, fnv},
};

/// Late doubts that are kept; then those of the oldest transactions are dropped. All nodes must use the same value.
const MAX_LATE_DOUBTS: usize = 10_000;
/// Changes of the settings that `verdict settings history` can find. All nodes must use the same value.
const MAX_SETTINGS_CHANGES: usize = 100_000;

/// The meaning of an audit record. The log stores variants and fields by position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fact {
    Point {
        kind: PointKind,
        databases: BTreeSet<ResourceName>,
    },
    /// An XA error has arrived after its branch was presumed done.
    LateDoubt(BranchId),
    /// A change of the members begins.
    MembersChange(Vec<MemberStep>),
    Restored(BackupEnd),
    RestoreFinishRan {
        incarnation: u64,
    },
    Resolved {
        xid: Xid,
        what: Resolved,
    },
    SettingsChanged,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PointKind {
    Logs,
    Dumps,
    Snapshots,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberStep {
    Add { node: u64, address: String },
    Remove { node: u64 },
    Move { node: u64, address: String },
}

/// Where a restored backup ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupEnd {
    /// The backup has all that was acknowledged before this time.
    pub at: LogTime,
    /// It followed the log until shortly before the cluster stopped.
    pub is_recent: bool,
}

/// What an operator has resolved of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resolved {
    Outcome,
    Branch { number: BranchNumber, settlement: Settlement },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LateDoubt {
    pub at: LogTime,
    /// For people.
    pub text: String,
}

/// A value with the note of the operator who asked for it. A repeated request has the same note.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Noted<T> {
    value: T,
    note: OperatorNote,
}

/// The records of one entry share its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct RecordId {
    index: u64,
    digest: u64,
}

impl RecordId {
    fn of(record: &AuditRecord) -> Self {
        Self { index: record.index, digest: fnv(FNV_OFFSET, record.action.as_bytes()) }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Restored {
    incarnation: u64,
    end: BackupEnd,
}

/// Snapshots store its fields by position.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Facts {
    /// The index of the entry that has last changed them.
    pub(crate) index: u64,
    /// Records before this index are of earlier cluster versions.
    typed_since: u64,
    /// The latest of each kind, until the database is removed.
    points: BTreeMap<ResourceName, BTreeMap<PointKind, LogTime>>,
    late_doubts: BTreeMap<BranchId, LateDoubt>,
    latest_members_change: Option<Noted<Vec<MemberStep>>>,
    latest_restore: Option<Restored>,
    finished_incarnation: Option<u64>,
    /// Until the transaction has expired.
    resolved: BTreeMap<Xid, Vec<Noted<Resolved>>>,
    settings_changes: BTreeSet<RecordId>,
}

impl Facts {
    #[must_use]
    pub fn last_point(&self, database: &ResourceName, kind: PointKind) -> Option<LogTime> {
        self.points.get(database)?.get(&kind).copied()
    }

    #[must_use]
    pub fn late_doubts(&self) -> &BTreeMap<BranchId, LateDoubt> {
        &self.late_doubts
    }

    #[must_use]
    pub fn is_latest_members_change(&self, steps: &[MemberStep], note: &OperatorNote) -> bool {
        self.latest_members_change.as_ref().is_some_and(|latest| latest.value == steps && latest.note == *note)
    }

    /// None if that restore did not record it.
    #[must_use]
    pub fn backup_end(&self, incarnation: u64) -> Option<BackupEnd> {
        self.latest_restore.filter(|restored| restored.incarnation == incarnation).map(|restored| restored.end)
    }

    #[must_use]
    pub fn has_restore_finish_run(&self, incarnation: u64) -> bool {
        self.finished_incarnation == Some(incarnation)
    }

    /// The record may also come from a node's history.
    #[must_use]
    pub fn is_settings_change(&self, record: &AuditRecord) -> bool {
        if record.index < self.typed_since {
            return migration::read(record) == Some(Fact::SettingsChanged);
        }
        self.settings_changes.contains(&RecordId::of(record))
    }

    pub(crate) fn has_resolved(&self, xid: Xid, what: Resolved, note: &OperatorNote) -> bool {
        self.resolved.get(&xid).into_iter().flatten().any(|known| known.value == what && known.note == *note)
    }

    /// Adding a fact a second time changes nothing.
    fn add(&mut self, record: &AuditRecord, fact: Fact) {
        let AuditRecord { index, at, note, action } = record;
        match fact {
            Fact::Point { kind, databases } => {
                for database in databases {
                    self.points.entry(database).or_default().insert(kind, *at);
                }
            }
            Fact::LateDoubt(branch) => {
                self.late_doubts.insert(branch, LateDoubt { at: *at, text: action.clone() });
                if self.late_doubts.len() > MAX_LATE_DOUBTS {
                    self.late_doubts.pop_first();
                }
            }
            Fact::MembersChange(steps) => self.latest_members_change = Some(Noted { value: steps, note: note.clone() }),
            Fact::Restored(end) => self.latest_restore = Some(Restored { incarnation: *index, end }),
            Fact::RestoreFinishRan { incarnation } => self.finished_incarnation = Some(incarnation),
            Fact::Resolved { xid, what } => {
                if !self.has_resolved(xid, what, note) {
                    self.resolved.entry(xid).or_default().push(Noted { value: what, note: note.clone() });
                }
            }
            Fact::SettingsChanged => {
                self.settings_changes.insert(RecordId::of(record));
                if self.settings_changes.len() > MAX_SETTINGS_CHANGES {
                    self.settings_changes.pop_first();
                }
            }
        }
    }
}

impl Ledger {
    /// Before cluster version 9, this goes through the whole audit log, and has only the facts of its records.
    #[must_use]
    pub fn facts(&self) -> Cow<'_, Facts> {
        if self.version < ClusterVersion::V9 {
            return Cow::Owned(migration::facts_of(&self.audit, u64::MAX));
        }
        Cow::Borrowed(&self.facts)
    }

    pub(crate) fn keep_fact(&mut self, record: &AuditRecord, fact: Fact) {
        if self.version < ClusterVersion::V9 {
            return;
        }
        let horizon = self.horizon();
        let facts = Arc::make_mut(&mut self.facts);
        facts.index = self.index;
        facts.add(record, fact);
        facts.points.retain(|database, _| self.settings.resources.contains_key(database));
        let old = facts.resolved.keys().copied().take_while(|xid| xid.created_at() < horizon);
        let expired: Vec<Xid> = old.filter(|xid| !self.open.contains_key(xid)).collect();
        for xid in expired {
            facts.resolved.remove(&xid);
        }
    }

    /// Call it at the entry that raises the cluster version to 9.
    pub(crate) fn migrate_facts(&mut self) {
        self.facts = Arc::new(Facts { index: self.index, ..migration::facts_of(&self.audit, self.index) });
    }

    /// For an entry that was proposed before the upgrade to cluster version 9, and appended after it.
    pub(crate) fn migrate_late_records(&mut self, records: &[AuditRecord]) {
        for record in records {
            if let Some(fact) = migration::read(record) {
                self.keep_fact(record, fact);
            }
        }
    }
}
