//! Values of the branch tables' columns.

use verdict_types::BranchId;

use crate::rules::Record;

/// The value of the column `state`.
pub(crate) fn state_code(record: Record) -> i16 {
    match record {
        Record::Prepared => 0,
        Record::ReadOnly => 1,
        Record::Refused => 2,
        Record::Committed => 3,
        Record::RolledBack => 4,
        Record::Done => 6,
        Record::Undone => 7,
    }
}

/// The value of the column `state` while the first transaction of a branch runs. Its row locks the branch for later
/// transactions, which see this value only if a handler ended that transaction.
pub(crate) const IN_PROGRESS: i16 = 5;

/// The value of the column `keep_until_ms` while a call runs. The call overwrites it or rolls back, so it becomes durable
/// only if a handler commits by itself. No release purges such a row. All SDKs use this number, which is exact in JavaScript.
pub(crate) const RUNNING: i64 = 9_000_000_000_000_000;

/// Replaces a durable [`RUNNING`], so that one statement can both set the mark and find it. It is never committed.
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(crate) const BLOCKED: i64 = RUNNING + 1;

/// The assignment with which a call locks a row.
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(crate) fn mark_running() -> String {
    format!("keep_until_ms = CASE keep_until_ms WHEN {RUNNING} THEN {BLOCKED} ELSE {RUNNING} END")
}

/// The inverse of [`state_code`]; `None` for any other value.
pub(crate) fn record_of_state(state: i64) -> Option<Record> {
    match state {
        0 => Some(Record::Prepared),
        1 => Some(Record::ReadOnly),
        2 => Some(Record::Refused),
        3 => Some(Record::Committed),
        4 => Some(Record::RolledBack),
        6 => Some(Record::Done),
        7 => Some(Record::Undone),
        _ => None,
    }
}

/// The columns `state` and `keep_until_ms` of a branch that its own application commits.
pub(crate) fn committed_row(branch: BranchId) -> (i16, i64) {
    (state_code(Record::Committed), signed(branch.xid.created_at().as_millis()))
}

/// SQL integers are signed. Times and incarnations stay far below the limit.
pub(crate) fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

pub(crate) fn unsigned(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(0)
}
