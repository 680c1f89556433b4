//! Notices a ROLLBACK in a stored procedure or a compound statement.
//!
//! The server refuses it in a branch, but a handler can swallow that error, and the work would then commit. The
//! session's counter includes refused statements. We do not see the application's statements, so each branch checks it.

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

/// The answer to [`Rollbacks::first_read`].
pub(crate) fn count(rows: &[Row]) -> u64 {
    rows.first().and_then(|row| row.parse(1)).unwrap_or(0)
}
