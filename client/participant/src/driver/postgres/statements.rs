//! The statements that both a session and the agent run.

use std::time::Duration;

use verdict_types::Outcome;

use super::{
    errors::{INVALID_PARAMETER_VALUE, UNDEFINED_OBJECT, has_state},
    evidence::Evidence,
    gid::Gid,
};
use crate::{
    driver::Connection,
    xa::{Finished, Location, XaOutcome, sql_verb},
};

/// The timeline that is being written. Fails on a standby. Aurora refuses the functions of the log; its readers yield NULL.
pub(crate) const TIMELINE: &str = "CASE WHEN to_regproc('aurora_version') IS NULL \
    THEN ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int8 \
    WHEN NOT pg_is_in_recovery() THEN (SELECT timeline_id::int8 FROM pg_control_checkpoint()) END";

/// The position in the log and the server's start, in a transaction that has written. Aurora has no such log.
pub(crate) const POSITION: &str = "CASE WHEN pg_current_xact_id_if_assigned() IS NOT NULL \
    AND to_regproc('aurora_version') IS NULL THEN concat(pg_current_wal_insert_lsn() - '0/0', '-', \
    (extract(epoch FROM pg_postmaster_start_time()) * 1000)::int8) END";

/// Identifies the data directory since `initdb`. Copies of the directory have the same identifier.
pub(crate) const SYSTEM: &str = "(SELECT system_identifier FROM pg_control_system())";

/// The `server` of a [`Location`]. All SDKs have this text.
pub(crate) const SERVER: &str = "(SELECT concat('PostgreSQL ', system_identifier, ', port ', current_setting('port'), \
    ', started ', to_char(pg_postmaster_start_time() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24.MI.SS')) FROM pg_control_system())";

/// Time limit of one call, including the wait for a connection.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn locate<C: Connection>(client: &mut C) -> Result<Location, C::Error> {
    let rows = client.rows(&format!("SELECT current_database(), {SERVER}, session_user")).await?;
    let text = |column| rows.first().and_then(|row| row.get(column)).unwrap_or_default().to_owned();
    Ok(Location { database: text(0), server: text(1), ignores_case: false, login: text(2) })
}

pub(crate) async fn finish_prepared<C: Connection>(
    client: &mut C,
    gid: Gid,
    outcome: Outcome,
) -> Result<Finished, C::Error> {
    match client.run(&format!("{} PREPARED '{gid}'", sql_verb(outcome))).await {
        Ok(()) => Ok(Finished::Done),
        Err(error) if has_state(&error, UNDEFINED_OBJECT) => Ok(Finished::NotPrepared),
        Err(error) => Err(error),
    }
}

pub(crate) async fn read_outcome<C: Connection>(client: &mut C, evidence: Evidence) -> Result<XaOutcome, C::Error> {
    let Evidence { xid8, system, timeline, .. } = evidence;
    // Without a system in the evidence, only the agent's check of the database's identity excludes another one.
    let same_system = system.map(|system| format!(" AND {SYSTEM} = {system}")).unwrap_or_default();
    let status = format!("SELECT pg_xact_status('{xid8}'::xid8) WHERE {TIMELINE} = {timeline}{same_system}");
    read_status(client, &status).await
}

async fn read_status<C: Connection>(client: &mut C, query: &str) -> Result<XaOutcome, C::Error> {
    let rows = match client.rows(query).await {
        // The number is in the future of this database, which was restored from an older backup.
        Err(error) if has_state(&error, INVALID_PARAMETER_VALUE) => Vec::new(),
        asked => asked?,
    };
    Ok(match rows.first().and_then(|row| row.get(0)) {
        Some("committed") => XaOutcome::Committed,
        Some("aborted") => XaOutcome::Aborted,
        Some("in progress") => XaOutcome::Open,
        _ => XaOutcome::Unknown,
    })
}

pub(crate) fn finish_failed(gid: Gid, outcome: Outcome) -> String {
    format!("{} PREPARED of {gid} failed", sql_verb(outcome))
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_sdks_describe_a_server_alike() {
        let vectors: serde_json::Value =
            serde_json::from_str(include_str!("../../../../../sdk/vectors.json")).expect("the vectors are valid");
        assert_eq!(vectors["database_servers"]["postgres"], super::SERVER);
        assert_eq!(vectors["postgres_position"], super::POSITION);
    }
}
