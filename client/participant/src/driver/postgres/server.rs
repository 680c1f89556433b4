//! The server on which a resource's last branch was checked.
//!
//! It lets the next branch send its checks and its PREPARE in one message. That message assumes what the checks usually
//! find: the transaction is the branch's own, has written, has its login role, and runs on this server.
//! Otherwise a statement fails before
//! PREPARE. The branch then returns to a savepoint, and takes two messages.

use std::sync::Arc;

use super::{
    errors::UNDEFINED_OBJECT,
    mark::MARK,
    roles::ASSUME_LOGIN_ROLE,
    statements::{SERVER, SYSTEM, TIMELINE},
};
use crate::{
    driver::{Connection, DriverError},
    xa::Location,
};

/// When the server process started, in any session's settings.
pub(super) const STARTED: &str =
    "to_char(pg_postmaster_start_time() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US+00')";
pub(super) const UNDO: &str = "ROLLBACK TO SAVEPOINT verdict_checks";
/// The name of a setting that does not exist, and so a part of the error.
const WRONG_ASSUMPTION: &str = "harmless: verdict checks this branch again";
const STARTED_MS: &str = "CASE WHEN to_regproc('aurora_version') IS NULL THEN (extract(epoch FROM pg_postmaster_start_time()) * 1000)::int8 END";

/// A server process that accepts writes. Its system and timeline never change, and cost more to read than its start.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) started: String,
    /// `None` if it shows no position in its log.
    started_ms: Option<u64>,
    pub(super) system: i64,
    pub(super) timeline: u32,
    pub(super) location: Location,
}

impl Server {
    /// `None` if a value is missing.
    pub(super) async fn read<C: Connection>(connection: &mut C) -> Result<Option<Arc<Self>>, C::Error> {
        let query =
            format!("SELECT {STARTED}, {STARTED_MS}, {SYSTEM}, {TIMELINE}, current_database(), {SERVER}, session_user");
        Ok(connection.rows(&query).await?.first().and_then(|row| {
            let location =
                Location { database: row.parse(4)?, server: row.parse(5)?, ignores_case: false, login: row.parse(6)? };
            let (started, started_ms) = (row.parse(0)?, row.parse(1));
            Some(Arc::new(Self { started, started_ms, system: row.parse(2)?, timeline: row.parse(3)?, location }))
        }))
    }

    /// Statements whose only value is the evidence of the branch. They fail unless the assumptions hold.
    pub(super) fn select_evidence(&self) -> String {
        let Self { started, system, timeline, .. } = self;
        let database = self.location.database.replace('\\', "\\\\").replace('\'', "''");
        let position = match self.started_ms {
            Some(started_ms) => format!(", '+', pg_current_wal_insert_lsn() - '0/0', '-{started_ms}'"),
            None => String::new(),
        };
        format!(
            "SAVEPOINT verdict_checks; SELECT CASE WHEN pg_current_xact_id_if_assigned() IS NOT NULL \
             AND pg_postmaster_start_time() = '{started}' AND current_database() = E'{database}' AND {MARK} = 'open' \
             AND {ASSUME_LOGIN_ROLE} \
             THEN concat(pg_current_xact_id(), '@{system}/{timeline}'{position}) \
             ELSE current_setting('{WRONG_ASSUMPTION}') END"
        )
    }
}

pub(super) fn is_wrong_assumption(error: &impl DriverError) -> bool {
    error
        .server_error()
        .is_some_and(|error| error.state == UNDEFINED_OBJECT && error.message.contains(WRONG_ASSUMPTION))
}
