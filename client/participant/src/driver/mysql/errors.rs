//! The server's error numbers, and what they mean for a branch.

use verdict_types::{Reason, ResourceName};

use crate::{
    NotAnswered, Voted,
    driver::{DriverError, ServerError},
};

pub(crate) const NO_SUCH_THREAD: u16 = 1094;
const NOT_OWNER_OF_THREAD: u16 = 1095;
pub(crate) const NO_SUCH_TABLE: u16 = 1146;
pub(crate) const TABLE_ACCESS_DENIED: u16 = 1142;
pub(crate) const LOCK_WAIT_TIMEOUT: u16 = 1205;
pub(crate) const DEADLOCK: u16 = 1213;
const NEEDS_PRIVILEGE: u16 = 1227;
/// No branch of that name, or none that this session may end.
const XAER_NOTA: u16 = 1397;
/// Not allowed in this state of the branch.
const XAER_RMFAIL: u16 = 1399;
/// On MySQL also a missing privilege to list prepared branches.
const XAER_RMERR: u16 = 1401;
/// The branch was rolled back.
const XA_RBROLLBACK: u16 = 1402;
const XA_RBTIMEOUT: u16 = 1613;
const XA_RBDEADLOCK: u16 = 1614;
pub(crate) const OUT_OF_RANGE: u16 = 1690;
pub(crate) const READ_ONLY_TRANSACTION: u16 = 1792;
pub(crate) const NO_SUCH_QUERY: u16 = 1957;
const RECORD_CHANGED: u16 = 1020;
const LOCK_NOWAIT: u16 = 3572;
pub(crate) const QUERY_INTERRUPTED: u16 = 1317;
const CONNECTION_KILLED: u16 = 1927;
/// MySQL did not get the lock for a commit, and the branch is still prepared.
const XA_RETRY: u16 = 3197;

pub(crate) const BACKUP_ADVICE: &str = ": look for a backup's lock, such as FLUSH TABLES WITH READ LOCK";

/// `None` for errors of the driver.
pub(crate) fn error_code(error: &impl DriverError) -> Option<u16> {
    error.server_error().map(|error| error.code)
}

/// Whether the error is that of the INSERT after XA START, which has left the branch open.
pub(crate) fn is_refused_row(error: &impl DriverError) -> bool {
    const READ_ONLY_SERVER: u16 = 1290;
    matches!(error_code(error), Some(READ_ONLY_TRANSACTION | NO_SUCH_TABLE | TABLE_ACCESS_DENIED | READ_ONLY_SERVER))
}

/// Whether the error means that no such branch is prepared, or that this session can't end it.
pub(crate) fn is_not_prepared(code: u16) -> bool {
    matches!(code, XAER_NOTA | XA_RBROLLBACK | XA_RBTIMEOUT | XA_RBDEADLOCK)
}

/// Not an answer: the coordinator retries. The text names the remedy for common errors.
pub(crate) fn unavailable(what: impl Into<String>, error: impl DriverError) -> NotAnswered {
    let advice = match error_code(&error) {
        Some(NOT_OWNER_OF_THREAD) => {
            ": let the agent log in as the application's user, or grant it CONNECTION ADMIN (MySQL: CONNECTION_ADMIN)"
        }
        Some(NEEDS_PRIVILEGE | XAER_RMERR) => ": on MySQL the agent needs XA_RECOVER_ADMIN",
        Some(TABLE_ACCESS_DENIED) => {
            ": `verdict schema mariadb` prints Verdict's tables, and with `--grant USER` their privileges"
        }
        Some(LOCK_WAIT_TIMEOUT | XA_RETRY) => BACKUP_ADVICE,
        _ => "",
    };
    NotAnswered::Unavailable { what: format!("{}{advice}", what.into()), source: Some(Box::new(error)) }
}

/// The code of an error after which the same work may succeed in a new transaction.
pub(crate) fn conflict_code(ServerError { code, state, .. }: &ServerError) -> Option<String> {
    let is_conflict = matches!(*code, DEADLOCK | LOCK_WAIT_TIMEOUT | RECORD_CHANGED | LOCK_NOWAIT);
    let is_lost = *code == CONNECTION_KILLED || state.starts_with("08");
    (is_conflict || is_lost).then(|| format!("{code} ({state})"))
}

/// A refusal with the server's own message and code.
pub(crate) fn refusal(resource: &ResourceName, ServerError { code, state, message }: ServerError) -> Voted {
    // After a deadlock the branch can only be rolled back.
    let had_deadlock = code == XAER_RMFAIL && message.contains("ROLLBACK ONLY");
    let retryable =
        matches!(code, DEADLOCK | LOCK_WAIT_TIMEOUT | XA_RBROLLBACK | XA_RBTIMEOUT | XA_RBDEADLOCK) || had_deadlock;
    let hint = if had_deadlock { ": an earlier statement met a deadlock" } else { "" };
    Voted::refused(Reason::refused(format!("{resource}: {message}{hint}"), format!("{code} ({state})"), retryable))
}
