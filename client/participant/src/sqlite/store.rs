//! The tables, the settings that make votes durable, and the statements.

use std::path::Path;

use rusqlite::{Connection, OptionalExtension, Row as SqlRow, ffi, params, types::Type};
use verdict_types::{BranchId, ClusterId, LogTime, Reason, Xid};

use super::{OpenError, TableOptions};
use crate::{
    Fence,
    call::Row,
    records::{Page, Query},
    rules,
    table::{
        FIRST_FORMAT, FORMAT, IN_PROGRESS, PURGE_BATCH, RUNNING, is_known_format, migration, record_of_state, signed,
        state_code, unsigned,
    },
};

const SCHEMA: &str = include_str!("verdict_branch.sql");

#[derive(Debug)]
pub(super) struct Store {
    pub(super) connection: Connection,
}

/// Fails unless commits on this connection are durable when they return.
///
/// # Errors
/// [`OpenError::Setting`] names the setting; [`OpenError::Schema`] if it can't be read.
pub fn check_settings(connection: &Connection) -> Result<(), OpenError> {
    let unread = |source| OpenError::Schema { path: connection.path().unwrap_or_default().into(), source };
    let journal: String = connection.pragma_query_value(None, "journal_mode", |row| row.get(0)).map_err(unread)?;
    if journal != "wal" {
        return Err(OpenError::Setting { setting: "journal_mode", found: journal, wanted: "wal" });
    }
    let synchronous: i64 = connection.pragma_query_value(None, "synchronous", |row| row.get(0)).map_err(unread)?;
    if synchronous < 2 {
        let found = if synchronous == 0 { "OFF" } else { "NORMAL" };
        return Err(OpenError::Setting { setting: "synchronous", found: found.to_owned(), wanted: "FULL" });
    }
    Ok(())
}

impl Store {
    pub(super) fn open(path: &Path, options: TableOptions) -> Result<Self, OpenError> {
        if is_connection_string(path) {
            let advice = "SQLite needs the path of a file; for a server use postgres::table or mysql::table";
            let source = rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CANTOPEN), Some(advice.to_owned()));
            // The string may contain a password.
            return Err(OpenError::Open { path: "a connection string".into(), source });
        }
        let unopened = |source| OpenError::Open { path: path.to_owned(), source };
        let unusable = |source| OpenError::Schema { path: path.to_owned(), source };
        let connection = Connection::open(path).map_err(unopened)?;
        connection.busy_timeout(options.busy_timeout).map_err(unopened)?;
        // They are read back below. The last two matter only on macOS, where a plain fsync does not reach the disk.
        connection
            .execute_batch(
                "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; PRAGMA fullfsync = ON; \
                 PRAGMA checkpoint_fullfsync = ON;",
            )
            .map_err(unopened)?;
        check_settings(&connection)?;
        // An early return closes the connection, which rolls back.
        connection.execute_batch("BEGIN IMMEDIATE").map_err(unusable)?;
        let found = read_format(&connection).map_err(unusable)?.unwrap_or(FORMAT);
        if !is_known_format(found) {
            return Err(OpenError::Format { found, known: FORMAT });
        }
        connection.execute_batch(SCHEMA).map_err(unusable)?;
        if found == FIRST_FORMAT {
            let has_result = has_column(&connection, "verdict_branch", "result").map_err(unusable)?;
            connection.execute_batch(&migration("main", "BLOB", has_result).join(";")).map_err(unusable)?;
        }
        if let Some(wanted) = options.cluster {
            let mut fence = load_fence(&connection).map_err(unusable)?;
            match fence.cluster {
                Some(found) if found != wanted => return Err(OpenError::Cluster { found, wanted }),
                Some(_) => {}
                None => {
                    fence.cluster = Some(wanted);
                    save_fence(&connection, &fence).map_err(unusable)?;
                }
            }
        }
        connection.execute_batch("COMMIT").map_err(unusable)?;
        Ok(Self { connection })
    }
}

/// SQLite would create a file with such a name. A file that exists is opened whatever its name.
fn is_connection_string(path: &Path) -> bool {
    let text = path.to_string_lossy();
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let has_keyword = name.split(' ').any(|word| word.starts_with("host=") || word.starts_with("dbname="));
    (has_keyword || text.contains("://")) && !text.starts_with("file:") && !path.exists()
}

/// `None` if there is no branch table yet.
fn read_format(database: &Connection) -> rusqlite::Result<Option<i64>> {
    if !has_column(database, "verdict_stamp", "format")? {
        return Ok(None);
    }
    database.query_row("SELECT format FROM verdict_stamp WHERE id = 1", [], |row| row.get(0)).optional()
}

fn has_column(database: &Connection, table: &str, column: &str) -> rusqlite::Result<bool> {
    database.prepare("SELECT 1 FROM pragma_table_info(?1) WHERE name = ?2")?.exists([table, column])
}

pub(super) fn load_fence(database: &Connection) -> rusqlite::Result<Fence> {
    let mut statement =
        database.prepare_cached("SELECT cluster, incarnation, horizon_ms FROM verdict_stamp WHERE id = 1")?;
    statement.query_row([], |row| {
        Ok(Fence {
            cluster: row.get::<_, Option<[u8; 16]>>(0)?.map(ClusterId),
            incarnation: unsigned(row.get(1)?),
            term: 0,
            horizon: LogTime::from_millis(unsigned(row.get(2)?)),
        })
    })
}

pub(super) fn save_fence(database: &Connection, fence: &Fence) -> rusqlite::Result<()> {
    let mut statement = database
        .prepare_cached("UPDATE verdict_stamp SET cluster = ?1, incarnation = ?2, horizon_ms = ?3 WHERE id = 1")?;
    let cluster = fence.cluster.map(|cluster| cluster.0);
    statement.execute(params![cluster, signed(fence.incarnation), signed(fence.horizon.as_millis())])?;
    Ok(())
}

/// The handler of an earlier call has committed by itself. Only another SDK leaves this mark.
pub(super) struct Blocked;

pub(super) fn load(database: &Connection, branch: BranchId) -> rusqlite::Result<Result<Option<Row>, Blocked>> {
    let mut statement = database.prepare_cached(
        "SELECT state, payload, reason, source_code, retryable, result, keep_until_ms FROM verdict_branch \
         WHERE xid = ?1 AND number = ?2",
    )?;
    let mut rows = statement.query(params![branch.xid.as_bytes(), branch.number])?;
    Ok(match rows.next()? {
        Some(row) if row.get::<_, i64>(6)? == RUNNING => Err(Blocked),
        Some(row) if row.get::<_, i16>(0)? != IN_PROGRESS => Ok(Some(read_branch(row)?)),
        Some(_) | None => Ok(None),
    })
}

fn read_branch(row: &SqlRow<'_>) -> rusqlite::Result<Row> {
    let text: Option<String> = row.get(2)?;
    let reason = match text {
        None => None,
        Some(text) => Some(Reason::refused(text, row.get::<_, String>(3)?, row.get(4)?)),
    };
    let state = row.get(0)?;
    let record = record_of_state(state).ok_or(rusqlite::Error::IntegralValueOutOfRange(0, state))?;
    let result = row.get::<_, Option<_>>(5)?.unwrap_or_default();
    let owner = Row::read_owner(record, row.get::<_, Option<String>>(3)?.as_deref());
    Ok(Row { record, payload: row.get::<_, Vec<u8>>(1)?.into(), reason, result, is_step: false, owner })
}

/// Writes the row of a branch.
pub(super) fn save(
    database: &Connection,
    branch: BranchId,
    row @ Row { record, payload, reason, result, .. }: &Row,
    horizon: LogTime,
) -> rusqlite::Result<()> {
    let mut statement =
        database.prepare_cached("INSERT OR REPLACE INTO verdict_branch VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9)")?;
    statement.execute(params![
        branch.xid.as_bytes(),
        branch.number,
        state_code(*record),
        &**payload,
        reason.as_ref().map(|reason| &reason.text),
        row.stored_code(),
        reason.as_ref().map(|reason| reason.retryable),
        signed(rules::keep_until(branch.xid, horizon).as_millis()),
        result,
    ])?;
    Ok(())
}

pub(super) fn in_doubt(database: &Connection, limit: usize) -> rusqlite::Result<Vec<BranchId>> {
    let mut statement = database
        .prepare_cached("SELECT xid, number FROM verdict_branch WHERE state = 0 ORDER BY xid, number LIMIT ?1")?;
    let limit = i64::try_from(limit).unwrap_or(i64::MAX);
    let rows = statement.query_map([limit], |row| {
        let xid: Vec<u8> = row.get(0)?;
        let xid = Xid::from_slice(&xid)
            .map_err(|error| rusqlite::Error::FromSqlConversionFailure(0, Type::Blob, error.into()))?;
        Ok(BranchId { xid, number: row.get(1)? })
    })?;
    rows.collect()
}

pub(super) fn records(database: &Connection, query: Query, fence: &Fence) -> rusqlite::Result<Option<Page>> {
    let mut statement = database.prepare_cached(
        "SELECT xid, number, state FROM verdict_branch WHERE (xid, number) > (?1, ?2) ORDER BY xid, number LIMIT ?3",
    )?;
    let Query { after, limit } = query;
    let rows = statement.query_map(params![&after.xid.as_bytes()[..], after.number, limit], |row| row.try_into())?;
    Ok(Page::of_rows(fence.horizon.as_millis(), rows.collect::<rusqlite::Result<Vec<_>>>()?))
}

/// Deletes up to [`PURGE_BATCH`] finished branches behind the horizon, and returns how many. Xids sort by birth.
pub(super) fn purge(database: &Connection, horizon: LogTime) -> rusqlite::Result<usize> {
    let mut statement = database.prepare_cached(
        "DELETE FROM verdict_branch WHERE (xid, number) IN (
             SELECT xid, number FROM verdict_branch
             WHERE xid < ?1 AND state <> 0 AND keep_until_ms < ?2 ORDER BY xid, number LIMIT ?3)",
    )?;
    let born_at_horizon = &horizon.as_millis().to_be_bytes()[2..];
    statement.execute(params![born_at_horizon, signed(horizon.as_millis()), signed(PURGE_BATCH as u64)])
}
