//! Notices a ROLLBACK in a stored procedure.
//!
//! The server refuses it in a branch, but the procedure's handler can swallow that error, and the work would then commit.
//! The session's counter includes refused statements. It is slow to read, and we do not see the application's statements,
//! so branches read it unless the server is known to have no such procedure.

use std::time::Duration;

use mysql_async::Row;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::name::XaName;

pub(super) const REASON: &str =
    "a procedure has run ROLLBACK, which the database refuses in a branch: raise an error instead";
pub(super) const SHOW_ROLLBACKS: &str = "SHOW SESSION STATUS LIKE 'Com_rollback'";
/// The text is NULL for a user who may only call the procedure.
const SEARCH: &str = "SELECT 'procedures', EXISTS (SELECT 1 FROM information_schema.routines \
    WHERE routine_type = 'PROCEDURE' AND routine_schema NOT IN ('sys', 'mysql') \
    AND (routine_definition IS NULL OR UPPER(routine_definition) LIKE '%ROLLBACK%'))";
const SEARCH_EVERY: Duration = Duration::from_secs(2);

/// Whether the server has a procedure that may run ROLLBACK.
#[derive(Debug, Default)]
pub(super) struct Procedures(Mutex<Search>);

#[derive(Debug, Default)]
struct Search {
    begun: Option<Instant>,
    /// `None` until the last search has answered. True is final: an open branch may have called a dropped procedure.
    has_found: Option<bool>,
}

impl Procedures {
    /// If a search is due, returns it to one caller, as statements that precede its XA START.
    pub(super) fn claim_search(&self, name: &XaName) -> Option<String> {
        let mut search = self.0.lock();
        if search.has_found == Some(true) || search.begun.is_some_and(|begun| begun.elapsed() < SEARCH_EVERY) {
            return None;
        }
        *search = Search { begun: Some(Instant::now()), has_found: None };
        // On MySQL it reads InnoDB tables. So it gets a transaction of its own, whose snapshot the branch does not keep.
        // Unlike BEGIN, XA START commits nothing that was left open.
        Some(format!("XA START {name}; {SEARCH}; XA END {name}; XA ROLLBACK {name}; "))
    }

    /// Keeps the answer to a search, if the rows have one.
    pub(super) fn record(&self, rows: &[Row]) {
        if let Some(found) = value_of(rows, "procedures") {
            let mut search = self.0.lock();
            search.has_found = Some(found > 0 || search.has_found == Some(true));
        }
    }

    pub(super) fn may_roll_back(&self) -> bool {
        self.0.lock().has_found != Some(false)
    }
}

/// The answer to [`SHOW_ROLLBACKS`], if the rows have one.
pub(super) fn rollbacks(rows: &[Row]) -> Option<u64> {
    value_of(rows, "Com_rollback")
}

fn value_of(rows: &[Row], name: &str) -> Option<u64> {
    let row = rows.iter().find(|row| matches!(row.get_opt::<String, _>(0), Some(Ok(first)) if first == name))?;
    row.get_opt(1)?.ok()
}
