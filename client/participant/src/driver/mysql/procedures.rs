//! Notices a ROLLBACK in a stored procedure or a compound statement.
//!
//! The server refuses it in a branch, but a handler can swallow that error, and the work would then commit. The
//! session's counter includes refused statements. It is slow to read, so a branch skips the check if it has
//! seen all its statements, and none can contain another.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use super::MysqlConnection;
use crate::driver::Row;

pub(crate) const REASON: &str =
    "a procedure has run ROLLBACK, which the database refuses in a branch: raise an error instead";

/// The counter is slow to read. A branch skips the read at its start if the pool has reset the session, and so the counter.
#[derive(Debug, Default)]
pub(crate) struct Rollbacks {
    /// Set after a refusal, which may have come from a session that was exempt from the reset.
    distrusts_resets: AtomicBool,
    is_unchecked: bool,
}

impl Rollbacks {
    pub(crate) fn unchecked() -> Self {
        Self { is_unchecked: true, ..Self::default() }
    }

    /// What a branch runs at its start, with a semicolon.
    pub(crate) fn first_read(&self, connection: &impl MysqlConnection) -> &'static str {
        let is_reset = connection.is_reset_by_pool() && !self.distrusts_resets.load(Relaxed);
        if is_reset || self.is_unchecked { "" } else { "SHOW SESSION STATUS LIKE 'Com_rollback'; " }
    }

    /// A statement that overflows if the counter has grown, so that the server skips the PREPARE in the same packet. With a semicolon.
    pub(crate) fn check(&self, before: u64) -> String {
        if self.is_unchecked {
            return String::new();
        }
        let is_counter = "Variable_name = 'Com_rollback'";
        format!("SHOW SESSION STATUS WHERE {is_counter} AND ~0 + ({is_counter} AND Value > {before}); ")
    }

    pub(crate) fn distrust_resets(&self) {
        self.distrusts_resets.store(true, Relaxed);
    }
}

/// False only for a single query or change. The server lets no function or trigger run ROLLBACK. A semicolon in a
/// literal or a leading comment only costs the check.
#[cfg(feature = "mysql")]
pub(crate) fn may_hide_rollback(text: &[u8]) -> bool {
    const PLAIN: [&[u8]; 6] = [b"SELECT", b"INSERT", b"UPDATE", b"DELETE", b"REPLACE", b"WITH"];
    let text = text.trim_ascii();
    let statement = text.strip_suffix(b";").unwrap_or(text);
    let first_word = statement.split(u8::is_ascii_whitespace).next().unwrap_or_default();
    statement.contains(&b';') || !PLAIN.iter().any(|word| word.eq_ignore_ascii_case(first_word))
}

/// The answer to [`Rollbacks::first_read`].
pub(crate) fn count(rows: &[Row]) -> u64 {
    rows.first().and_then(|row| row.parse(1)).unwrap_or(0)
}

#[cfg(all(test, feature = "mysql"))]
mod tests {
    use super::may_hide_rollback;

    #[test]
    fn only_one_plain_statement_skips_the_check() {
        let plain =
            ["UPDATE a SET b = ?", "\n select 1;\n", "Insert\tINTO a VALUES (1)", "WITH a AS (SELECT 1) SELECT 2"];
        let others = ["CALL pay()", "EXECUTE it", "update_all: BEGIN END", "/*!CALL pay()*/", "SELECT: LOOP", "", ";"];
        for first in plain {
            assert!(!may_hide_rollback(first.as_bytes()), "{first}");
            for other in others {
                assert!(may_hide_rollback(other.as_bytes()), "{other}");
                assert!(may_hide_rollback(format!("{first}; {other};").as_bytes()), "{first}; {other};");
            }
        }
    }
}
