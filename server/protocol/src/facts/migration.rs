//! Reads facts from the audit records of cluster versions before 9, which have only their wording.
//!
//! No other code reads that wording. Nodes of cluster version 8 still write it, so the texts in this file never change.

use super::{BackupEnd, Fact, Facts, MemberStep, PointKind, Resolved};
use crate::{AuditRecord, BranchId, LogTime, OperatorNote, ResourceName, Settlement, Xid, ledger::audit::Audit};

const POINTS: [(&str, PointKind); 3] = [
    ("recorded the log positions of ", PointKind::Logs),
    ("dumped ", PointKind::Dumps),
    ("ran a program on ", PointKind::Snapshots),
];
const SETTINGS_TABLES: [&str; 7] = ["blocked", "limits", "resources", "retention", "tenants", "timeouts", "tokens"];
const RECENT_BACKUP: &str = "(recent following backup, complete until ";
const OTHER_BACKUP: &str = "(backup complete until ";

pub(super) fn facts_of(audit: &Audit, typed_since: u64) -> Facts {
    let mut facts = Facts { typed_since, ..Facts::default() };
    for record in audit.iter() {
        if let Some(fact) = read(record) {
            facts.add(record, fact);
        }
    }
    facts
}

pub(super) fn read(AuditRecord { note, action, .. }: &AuditRecord) -> Option<Fact> {
    if note.who == "a late XA error" {
        let (xid, number) = note.why.split_once(", branch ")?;
        return Some(Fact::LateDoubt(BranchId { xid: Xid::parse(xid).ok()?, number: number.parse().ok()? }));
    }
    if let Some(steps) = action.strip_prefix("began to change the members: ") {
        return steps.split(", ").map(read_member_step).collect::<Option<_>>().map(Fact::MembersChange);
    }
    if action.starts_with("restored the backup of ") {
        return read_backup_end(&note.why).map(Fact::Restored);
    }
    if let Some(incarnation) = action.strip_prefix("ran restore finish for incarnation ") {
        return Some(Fact::RestoreFinishRan { incarnation: incarnation.parse().ok()? });
    }
    if let Some(rest) = action.strip_prefix("decided ") {
        return Some(Fact::Resolved { xid: Xid::parse(rest.split([' ', ':']).next()?).ok()?, what: Resolved::Outcome });
    }
    if let Some(rest) = action.strip_prefix("settled branch ") {
        return read_settlement(rest);
    }
    // A change that only replaces the hash of a token has an empty text.
    let table = action.split(['.', ':']).next()?;
    if action.is_empty() || SETTINGS_TABLES.contains(&table) {
        return Some(Fact::SettingsChanged);
    }
    read_point(action)
}

fn read_member_step(text: &str) -> Option<MemberStep> {
    match text.split(' ').collect::<Vec<_>>()[..] {
        ["add", "node", node, "at", address] => {
            Some(MemberStep::Add { node: node.parse().ok()?, address: address.into() })
        }
        ["remove", "node", node] => Some(MemberStep::Remove { node: node.parse().ok()? }),
        ["move", "node", node, "to", address] => {
            Some(MemberStep::Move { node: node.parse().ok()?, address: address.into() })
        }
        _ => None,
    }
}

fn read_backup_end(why: &str) -> Option<BackupEnd> {
    let (before, millis) = why.strip_suffix(" ms)")?.rsplit_once(' ')?;
    let is_recent = before.ends_with(RECENT_BACKUP.trim_end());
    if !is_recent && !before.ends_with(OTHER_BACKUP.trim_end()) {
        return None;
    }
    Some(BackupEnd { at: LogTime::from_millis(millis.parse().ok()?), is_recent })
}

/// The note of a restore. A backup of cluster version 8 is restored at that version, whose ledger has no other place for the end.
pub(crate) fn with_backup_end(note: &OperatorNote, end: BackupEnd) -> OperatorNote {
    let kind = if end.is_recent { RECENT_BACKUP } else { OTHER_BACKUP };
    let why = format!("{} {kind}{} ms)", note.why, end.at.as_millis());
    OperatorNote { who: note.who.clone(), why: why.trim_start().to_owned() }
}

fn read_settlement(text: &str) -> Option<Fact> {
    use Settlement::{Done, HeuristicCommit, HeuristicHazard, HeuristicMixed, HeuristicRollback};
    let (number, rest) = text.split_once(" of ")?;
    let (xid, name) = rest.split_once(": ")?;
    let all = [Done, HeuristicCommit, HeuristicRollback, HeuristicMixed, HeuristicHazard];
    let settlement = all.into_iter().find(|settlement| settlement.name() == name)?;
    Some(Fact::Resolved {
        xid: Xid::parse(xid).ok()?,
        what: Resolved::Branch { number: number.parse().ok()?, settlement },
    })
}

fn read_point(action: &str) -> Option<Fact> {
    let (rest, kind) = POINTS.into_iter().find_map(|(start, kind)| Some((action.strip_prefix(start)?, kind)))?;
    let (names, _) = rest.split_once(" at the point ")?;
    let databases = names.split(", ").map(|name| ResourceName::try_from(name).ok()).collect::<Option<_>>()?;
    Some(Fact::Point { kind, databases })
}
