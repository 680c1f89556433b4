//! The branch table's statements, as text. Several are sent in one packet; after one that fails, the server runs no
//! more.
//!
//! A transaction locks its branch by inserting the row, or by marking it as running: a concurrent call about the
//! same branch waits there, and no gap is locked. The stamp is read with a shared lock, for which its writers wait. The
//! horizon is the first value that is read without a lock. So at any isolation the transaction's snapshot is taken
//! after the branch was locked, and shows the horizon of whatever purged a row of this branch before. The savepoint
//! shows whether the handler has ended the transaction: releasing it fails then.

use hex::encode_upper as hex;
use mysql_async::{Conn, Error, Result, Row as SqlRow, Transaction, prelude::Queryable};
use verdict_types::{BranchId, ClusterId, LogTime, Reason, Xid};

use crate::{
    Fence,
    call::Row,
    mysql::errors::NO_SUCH_TABLE,
    records::{Page, Query},
    table::{
        BLOCKED, IN_PROGRESS, OpenError, PURGE_BATCH, RUNNING, StampRow, mark_running, migration, record_of_state,
        signed, state_code, unsigned,
    },
};

/// The tables' database, quoted. Statements name it because a session's default database may have changed.
#[derive(Clone, Debug)]
pub(super) struct Tables(String);

/// What was read when the branch was locked.
pub(super) struct Locked {
    pub(super) fence: Fence,
    /// `None` if the branch is unknown.
    pub(super) row: Option<Row>,
    /// Whether the handler of an earlier call has committed by itself.
    pub(super) is_blocked: bool,
}

/// A row has values that this program does not write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Damaged;

const DUPLICATE_COLUMN: u16 = 1060;
const SAVEPOINT: &str = "verdict_handler";
/// Work that goes on after an ignored deadlock must not commit by itself.
const SUSPEND_AUTOCOMMIT: &str = "SET @verdict_autocommit = @@autocommit, autocommit = 0";
pub(super) const RESTORE_AUTOCOMMIT: &str =
    "SET autocommit = IF(@verdict_autocommit = 1, 1, @@autocommit), @verdict_autocommit = 0";

impl Tables {
    pub(super) fn of(database: &str) -> Self {
        Self(format!("`{}`", database.replace('`', "``")))
    }

    /// The schema, with the database's name.
    pub(super) fn create(&self) -> String {
        super::SCHEMA.replace("verdict_", &format!("{}.verdict_", self.0))
    }

    /// Fails if one of the tables is missing.
    pub(super) fn probe(&self) -> String {
        let Self(database) = self;
        format!("SELECT 1 FROM {database}.verdict_branch, {database}.verdict_stamp, {database}.verdict_horizon LIMIT 0")
    }

    /// `None` if there is no branch table yet.
    pub(super) async fn read_format(&self, connection: &mut Conn) -> Result<Option<i64>> {
        let Self(database) = self;
        match connection.query_first(format!("SELECT format FROM {database}.verdict_stamp WHERE id = 1")).await {
            Err(Error::Server(error)) if error.code == NO_SUCH_TABLE => Ok(None),
            found => found,
        }
    }

    /// Migrates tables of format 1. The caller commits, because the session may have no autocommit.
    pub(super) async fn migrate(&self, transaction: &mut Transaction<'_>) -> std::result::Result<(), OpenError> {
        let Self(database) = self;
        let column = format!("SHOW COLUMNS FROM {database}.verdict_branch LIKE 'result'");
        let column: Option<SqlRow> = transaction.query_first(column).await.map_err(OpenError::schema)?;
        let statements = migration(database, "BLOB", column.is_some());
        for statement in &statements {
            match transaction.query_drop(statement.as_str()).await {
                // DDL releases all locks, so another process may have added the column meanwhile.
                Err(Error::Server(error)) if error.code == DUPLICATE_COLUMN => {}
                ran => ran.map_err(|error| OpenError::migration(&statements, error))?,
            }
        }
        Ok(())
    }

    pub(super) async fn lock(
        &self,
        transaction: &mut Transaction<'_>,
        branch: BranchId,
    ) -> Result<std::result::Result<Locked, Damaged>> {
        let Self(database) = self;
        let key = key(branch);
        let number = branch.number;
        let statements = format!(
            "SELECT cluster, incarnation FROM {database}.verdict_stamp WHERE id = 1 LOCK IN SHARE MODE; \
             INSERT INTO {database}.verdict_branch (xid, number, state, payload, keep_until_ms) \
             VALUES (X'{}', {number}, {IN_PROGRESS}, '', {RUNNING}) ON DUPLICATE KEY UPDATE {}; \
             SELECT state, payload, reason, source_code, retryable, result, keep_until_ms \
             FROM {database}.verdict_branch WHERE {key} FOR UPDATE; \
             SELECT horizon_ms FROM {database}.verdict_horizon WHERE id = 1; \
             {SUSPEND_AUTOCOMMIT}; SAVEPOINT {SAVEPOINT}",
            hex(branch.xid.as_bytes()),
            mark_running()
        );
        let mut results = transaction.query_iter(statements).await?;
        let stamp: Vec<SqlRow> = results.collect().await?;
        drop(results.collect::<SqlRow>().await?);
        let row: Vec<SqlRow> = results.collect().await?;
        let horizon: Vec<SqlRow> = results.collect().await?;
        results.drop_result().await?;
        Ok(read(&stamp, &row, &horizon).ok_or(Damaged))
    }

    /// Writes the row of a branch that was locked in the same transaction. False if there is none.
    pub(super) async fn save(
        &self,
        transaction: &mut Transaction<'_>,
        branch: BranchId,
        row: &Row,
        keep_until: LogTime,
    ) -> Result<bool> {
        let Self(database) = self;
        let key = key(branch);
        let Row { record, payload, reason, .. } = row;
        let result = row.stored_result().map_or_else(|| "NULL".to_owned(), |result| format!("X'{}'", hex(result)));
        let text = |text: Option<&str>| match text {
            Some(text) => format!("CONVERT(X'{}' USING utf8mb4)", hex(text)),
            None => "NULL".to_owned(),
        };
        let retryable = reason.as_ref().map_or("NULL", |reason| if reason.retryable { "TRUE" } else { "FALSE" });
        let (reason, source_code) = (text(reason.as_ref().map(|reason| reason.text.as_str())), text(row.stored_code()));
        let statements = format!(
            "RELEASE SAVEPOINT {SAVEPOINT}; \
             UPDATE {database}.verdict_branch SET state = {}, payload = X'{}', reason = {reason}, \
             source_code = {source_code}, retryable = {retryable}, keep_until_ms = {}, result = {result} WHERE {key}",
            state_code(*record),
            hex(payload),
            signed(keep_until.as_millis()),
        );
        transaction.query_drop(statements).await?;
        Ok(transaction.affected_rows() == 1)
    }

    /// Waits for all transactions that have read the stamp, and keeps others from reading it.
    pub(super) async fn lock_stamp(&self, transaction: &mut Transaction<'_>) -> Result<Option<StampRow>> {
        self.select_stamp(transaction, "FOR UPDATE").await
    }

    /// Waits for no call.
    pub(super) async fn read_stamp(&self, transaction: &mut Transaction<'_>) -> Result<Option<StampRow>> {
        self.select_stamp(transaction, "").await
    }

    async fn select_stamp(&self, transaction: &mut Transaction<'_>, lock: &str) -> Result<Option<StampRow>> {
        let Self(database) = self;
        let look = format!("SELECT cluster, incarnation, format FROM {database}.verdict_stamp WHERE id = 1 {lock}");
        let row: Option<SqlRow> = transaction.query_first(look).await?;
        Ok(row.and_then(|row| Some(StampRow { fence: read_fence(&row)?, format: get(&row, 2)? })))
    }

    pub(super) async fn save_stamp(&self, transaction: &mut Transaction<'_>, fence: &Fence) -> Result<()> {
        let Self(database) = self;
        let cluster = fence.cluster.map_or_else(|| "NULL".to_owned(), |cluster| format!("X'{}'", hex(cluster.0)));
        let incarnation = signed(fence.incarnation);
        let set = format!(
            "UPDATE {database}.verdict_stamp SET cluster = {cluster}, incarnation = {incarnation} WHERE id = 1"
        );
        transaction.query_drop(set).await
    }

    /// Fails at once if another transaction holds the lock.
    pub(super) async fn raise_horizon(&self, transaction: &mut Transaction<'_>, horizon: LogTime) -> Result<()> {
        let Self(database) = self;
        let horizon = signed(horizon.as_millis());
        let raise = format!(
            "SELECT 1 FROM {database}.verdict_horizon WHERE id = 1 FOR UPDATE NOWAIT; \
             UPDATE {database}.verdict_horizon SET horizon_ms = {horizon} WHERE id = 1 AND horizon_ms < {horizon}"
        );
        transaction.query_drop(raise).await
    }

    /// Deletes finished branches behind the horizon, and returns how many. It deletes by key, so that no gap is locked.
    pub(super) async fn purge(&self, transaction: &mut Transaction<'_>, horizon: LogTime) -> Result<usize> {
        let Self(database) = self;
        let born = hex(&horizon.as_millis().to_be_bytes()[2..]);
        let horizon = signed(horizon.as_millis());
        let finished = format!("state <> 0 AND keep_until_ms < {horizon}");
        let look = format!(
            "SELECT xid, number FROM {database}.verdict_branch WHERE xid < X'{born}' AND {finished} \
             ORDER BY xid, number LIMIT {PURGE_BATCH}"
        );
        let old: Vec<(Vec<u8>, u32)> = transaction.query(look).await?;
        let keys = old.iter().map(|(xid, number)| format!("(xid = X'{}' AND number = {number})", hex(xid)));
        let keys = keys.collect::<Vec<_>>().join(" OR ");
        if !keys.is_empty() {
            transaction
                .query_drop(format!("DELETE FROM {database}.verdict_branch WHERE ({keys}) AND {finished}"))
                .await?;
        }
        Ok(old.len())
    }

    /// `None` if a row is damaged.
    pub(super) async fn in_doubt(
        &self,
        transaction: &mut Transaction<'_>,
        limit: usize,
    ) -> Result<Option<Vec<BranchId>>> {
        let Self(database) = self;
        let look = format!(
            "SELECT xid, number FROM {database}.verdict_branch WHERE state = 0 ORDER BY xid, number LIMIT {limit}"
        );
        let rows: Vec<(Vec<u8>, u32)> = transaction.query(look).await?;
        let branch = |(xid, number): (Vec<u8>, u32)| Some(BranchId { xid: Xid::from_slice(&xid).ok()?, number });
        Ok(rows.into_iter().map(branch).collect())
    }

    pub(super) async fn records(&self, transaction: &mut Transaction<'_>, query: Query) -> Result<Option<Page>> {
        let Self(database) = self;
        let Query { after: BranchId { xid, number }, limit } = query;
        let xid = hex(xid.as_bytes());
        // MariaDB uses no index for a comparison of rows.
        let look = format!(
            "SELECT xid, number, state FROM {database}.verdict_branch WHERE xid > X'{xid}' \
             OR xid = X'{xid}' AND number > {number} ORDER BY xid, number LIMIT {limit}"
        );
        let rows: Vec<(Vec<u8>, i64, i16)> = transaction.query(look).await?;
        let horizon = transaction.query_first(format!("SELECT horizon_ms FROM {database}.verdict_horizon")).await?;
        Ok(horizon.and_then(|horizon| Page::of_rows(unsigned(horizon), rows)))
    }
}

fn key(branch: BranchId) -> String {
    format!("xid = X'{}' AND number = {}", hex(branch.xid.as_bytes()), branch.number)
}

fn read(stamp: &[SqlRow], row: &[SqlRow], horizon: &[SqlRow]) -> Option<Locked> {
    let mut fence = read_fence(stamp.first()?)?;
    fence.horizon = LogTime::from_millis(unsigned(get(horizon.first()?, 0)?));
    let row = row.first()?;
    let state: i16 = get(row, 0)?;
    let is_blocked = get::<i64>(row, 6)? == BLOCKED;
    if state == IN_PROGRESS {
        return Some(Locked { fence, row: None, is_blocked });
    }
    let text: Option<String> = get(row, 2)?;
    let source_code: Option<String> = get(row, 3)?;
    let retryable: Option<bool> = get(row, 4)?;
    let record = record_of_state(state.into())?;
    let owner = Row::read_owner(record, source_code.as_deref());
    let reason = text.map(|text| Reason::refused(text, source_code.unwrap_or_default(), retryable.unwrap_or_default()));
    let result: Option<Vec<u8>> = get(row, 5)?;
    let is_step = result.is_some();
    let result = result.unwrap_or_default();
    let row = Row { record, owner, payload: get::<Vec<u8>>(row, 1)?.into(), reason, result, is_step };
    Some(Locked { fence, row: Some(row), is_blocked })
}

/// Reads the columns `cluster` and `incarnation`.
fn read_fence(row: &SqlRow) -> Option<Fence> {
    let cluster = match get::<Option<Vec<u8>>>(row, 0)? {
        Some(cluster) => Some(ClusterId(cluster.try_into().ok()?)),
        None => None,
    };
    Some(Fence { cluster, incarnation: unsigned(get(row, 1)?), ..Fence::default() })
}

fn get<T: mysql_async::prelude::FromValue>(row: &SqlRow, column: usize) -> Option<T> {
    row.get_opt(column)?.ok()
}
