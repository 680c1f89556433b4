//! The role with which a session prepares and ends its branch.
//!
//! PREPARE TRANSACTION runs deferred triggers as COMMIT does. But only the role that prepares a transaction can end
//! it, so a session with another role first returns to its login role, which the cluster also uses.
//!
//! Before PostgreSQL 18, the triggers would then have that role's rights. So they run early, with SET CONSTRAINTS.
//! That also runs the triggers that they cause at once, and not at the end, so a branch with such triggers is
//! refused.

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

/// Whether the session has its login role. Only a reset shows that role, so this resets the user and sets it again.
pub(crate) const IS_LOGIN_ROLE: &str = "CASE WHEN current_user = session_user THEN ( \
    SELECT login = set_config('session_authorization', worker, true) \
    FROM (SELECT session_user::text AS worker, set_config('session_authorization', NULL, true) AS login) AS users) \
    ELSE false END";
/// The same, and faster to plan. Unless it is true, the user may stay reset, so the statement has to fail.
pub(crate) const ASSUME_LOGIN_ROLE: &str = "CASE WHEN current_user = session_user THEN \
    CASE session_user::text WHEN set_config('session_authorization', NULL, true) THEN true END END";
/// Runs the deferred triggers if it has to, and returns to the login role. With a semicolon.
pub(crate) const BEFORE_PREPARE: &str = include_str!("leave_role.sql");

/// Ends a prepared transaction in its own session. After the first refusal, `has_roles` keeps more out of the server's log.
pub(crate) async fn finish<C: Pooled>(
    connection: &mut C,
    gid: Gid,
    outcome: Outcome,
    has_roles: &AtomicBool,
) -> Result<Finished, C::Error> {
    if !has_roles.load(Relaxed) {
        match finish_prepared(connection, gid, outcome).await {
            Err(error) if has_state(&error, INSUFFICIENT_PRIVILEGE) => has_roles.store(true, Relaxed),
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
