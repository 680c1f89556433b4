//! The server's SQLSTATEs, and what they mean for a branch.

use crate::{
    NotAnswered,
    driver::{DriverError, ServerError},
};

const FEATURE_NOT_SUPPORTED: &str = "0A000";
pub(crate) const INVALID_PARAMETER_VALUE: &str = "22023";
pub(crate) const QUERY_CANCELED: &str = "57014";
pub(crate) const ACTIVE_TRANSACTION: &str = "25001";
pub(crate) const NO_ACTIVE_TRANSACTION: &str = "25P01";
pub(crate) const IN_FAILED_SQL_TRANSACTION: &str = "25P02";
pub(crate) const INVALID_CURSOR_NAME: &str = "34000";
pub(crate) const INSUFFICIENT_PRIVILEGE: &str = "42501";
pub(crate) const UNDEFINED_OBJECT: &str = "42704";
const OBJECT_NOT_IN_PREREQUISITE_STATE: &str = "55000";

#[must_use]
pub fn server_error(state: &str, message: &str, detail: Option<&str>, hint: Option<&str>) -> ServerError {
    let message = [Some(message), detail, hint].into_iter().flatten().collect::<Vec<_>>().join("; ");
    ServerError { code: 0, state: state.to_owned(), message }
}

pub(crate) fn has_state(error: &impl DriverError, state: &str) -> bool {
    error.server_error().is_some_and(|error| error.state == state)
}

/// Whether the connection is broken, or the server shuts down.
pub(crate) fn is_lost(error: &impl DriverError) -> bool {
    error.server_error().is_none_or(|error| ends_session(&error.state))
}

/// Whether PREPARE TRANSACTION has rolled back with this error. A further statement could wait for a pooler's connection,
/// and keep the other branches prepared meanwhile.
pub(crate) fn has_rolled_back(error: &impl DriverError) -> bool {
    let states = ["0A000", "23", "40", "53200", "55000", "P0"];
    error.server_error().is_some_and(|error| states.iter().any(|it| error.state.starts_with(it)))
}

/// 25P03 is `idle_in_transaction_session_timeout`.
pub(crate) fn ends_session(state: &str) -> bool {
    ["08", "25P03", "57P01", "57P02", "57P03"].iter().any(|it| state.starts_with(it))
}

/// Not an answer: the coordinator retries. The text names the remedy for common errors.
pub(crate) fn unavailable(what: String, error: impl DriverError) -> NotAnswered {
    let state = error.server_error().map(|error| error.state);
    let advice = match state.as_deref() {
        _ if !what.contains("PREPARED") && state.as_deref() != Some(OBJECT_NOT_IN_PREREQUISITE_STATE) => "",
        Some(INSUFFICIENT_PRIVILEGE) => {
            ": only the role that prepared it, or a superuser, may end it; let the agent log in as one of them"
        }
        Some(FEATURE_NOT_SUPPORTED) => ": let the agent connect to the database that it was prepared in",
        Some(OBJECT_NOT_IN_PREREQUISITE_STATE) => {
            ": it is a standby, or another session is ending it and may wait for a synchronous standby"
        }
        _ => "",
    };
    NotAnswered::Unavailable { what: format!("{what}{advice}"), source: Some(Box::new(error)) }
}
