//! Only the role that prepares a transaction can end it. So a session prepares as its login role, which the agents also use.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use verdict_types::Outcome;

use super::{
    Pooled,
    errors::{INSUFFICIENT_PRIVILEGE, has_state},
    gid::Gid,
    statements::finish_prepared,
};
use crate::xa::Finished;

/// Returns the statements that undo it.
const LEAVE_ROLE: &str = "SELECT format('SET SESSION AUTHORIZATION %I; SET ROLE %I', session_user, current_setting('role')); \
    RESET SESSION AUTHORIZATION; SET ROLE NONE";

/// Deferred constraints and triggers run first, as the role that did the work.
pub(crate) fn before_prepare<C: Pooled>() -> &'static str {
    if C::KEEPS_SETTINGS {
        "SET CONSTRAINTS ALL IMMEDIATE; SET LOCAL SESSION AUTHORIZATION DEFAULT; SET LOCAL ROLE NONE"
    } else {
        "SET CONSTRAINTS ALL IMMEDIATE; RESET SESSION AUTHORIZATION; RESET ROLE"
    }
}

/// Ends a prepared transaction in its own session. After the first refusal, `has_roles` keeps more out of the server's log.
pub(crate) async fn finish<C: Pooled>(
    connection: &mut C,
    gid: Gid,
    outcome: Outcome,
    has_roles: &AtomicBool,
) -> Result<Finished, C::Error> {
    if !has_roles.load(Relaxed) {
        match finish_prepared(connection, gid, outcome).await {
            Err(error) if C::KEEPS_SETTINGS && has_state(&error, INSUFFICIENT_PRIVILEGE) => {
                has_roles.store(true, Relaxed)
            }
            finished => return finished,
        }
    }
    connection.set_reusable(false);
    let rows = connection.rows(LEAVE_ROLE).await?;
    let finished = finish_prepared(connection, gid, outcome).await;
    if let Some(restore) = rows.first().and_then(|row| row.get(0))
        && connection.run(restore).await.is_ok()
    {
        connection.set_reusable(true);
    }
    finished
}
