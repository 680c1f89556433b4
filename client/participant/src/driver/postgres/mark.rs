//! Shows whether a statement of the application has ended a branch's transaction block.
//!
//! The setting `verdict.branch` is `open` in the block, `before` after its rollback, and `after` after its commit. RESET ALL
//! empties it. A lock that no read takes then shows that the block is still the same. Neither takes a snapshot, so
//! SET TRANSACTION can follow.

use super::errors::{IN_FAILED_SQL_TRANSACTION, has_state};
use crate::driver::Connection;

pub(crate) const BEGIN: &str = "BEGIN; SET verdict.branch = 'before'; END AND CHAIN; SET verdict.branch = 'after'; \
    SET LOCAL verdict.branch = 'open'; LOCK pg_catalog.pg_settings IN ROW SHARE MODE";
pub(crate) const MARK: &str = "current_setting('verdict.branch', true)";
const FIND_LOCK: &str = "SELECT 1 FROM pg_locks WHERE pid = pg_backend_pid() \
    AND relation = 'pg_catalog.pg_settings'::regclass AND mode = 'RowShareLock'";

pub(crate) async fn is_same_block<C: Connection>(connection: &mut C, mark: &str) -> Result<bool, C::Error> {
    Ok(mark == "open" || mark.is_empty() && !connection.rows(FIND_LOCK).await?.is_empty())
}

/// Returns whether all work of the branch is rolled back.
pub(crate) async fn roll_back<C: Connection>(connection: &mut C) -> Result<bool, C::Error> {
    let rows = match connection
        .rows(&format!("SELECT 1 WHERE {MARK} = 'open' OR {MARK} = '' AND EXISTS ({FIND_LOCK}); ROLLBACK"))
        .await
    {
        // The failed block may be a later one. The chain keeps the server's session behind a pooler.
        Err(error) if has_state(&error, IN_FAILED_SQL_TRANSACTION) => {
            connection.rows(&format!("ROLLBACK AND CHAIN; SELECT 1 WHERE {MARK} = 'before'; ROLLBACK")).await
        }
        rows => rows,
    };
    Ok(!rows?.is_empty())
}

/// Begins a block as a branch does, and rolls it back.
pub(crate) async fn try_out<C: Connection>(connection: &mut C) -> Result<(), C::Error> {
    let statements = format!("{BEGIN}; {FIND_LOCK}; SELECT {MARK}, pg_current_xact_id_if_assigned(); ROLLBACK");
    let result = connection.run(&statements).await;
    if result.is_err() {
        connection.run("ROLLBACK").await?;
    }
    result
}
