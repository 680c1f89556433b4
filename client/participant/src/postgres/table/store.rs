//! The branch table's statements and transactions.
//!
//! A transaction locks its branch by inserting the row, for which a concurrent call about the same branch waits, and
//! then marking the row that is there. The stamp is guarded by a lock on its table: this costs no write, and the stamp
//! can't change until the transaction ends. The table must be locked before the transaction's first snapshot. Preparing
//! a statement takes a snapshot, so statements are prepared before.
//!
//! The horizon must be read after the branch is locked: whatever purged a row of this branch has made its horizon
//! durable before. At READ COMMITTED each statement sees all commits so far. Above it, all statements see the snapshot
//! of the first one. So the row is inserted before, in a transaction of its own: if the row is changed or deleted after
//! the snapshot, locking it fails with 40001.

use std::{fmt, sync::Arc};

use deadpool_postgres::{Pool, Transaction};
use futures_util::future::{try_join3, try_join5};
use tokio_postgres::{Error, IsolationLevel, Row as SqlRow, Statement, types::ToSql};
use verdict_types::{BranchId, ClusterId, LogTime, Reason, StepResult, Xid};

use super::{
    super::{check::check, lease::Lease},
    Handler, OpenError, SCHEMA, TableOptions,
    errors::txn_error,
};
use crate::{
    Fence, Purpose, Reservation, Stamp,
    call::{Call, Finish, Row},
    records::{Page, Query},
    table::{
        Attempt, BLOCKED, BRANCH_BLOCKED, FIRST_FORMAT, IN_PROGRESS, PURGE_BATCH, RUNNING, StampRow, Store,
        TRANSACTION_ENDED, TableTxn, TxnError, TxnResult, cluster_to_save, is_up_to_date, mark_running, migration,
        record_of_state, reject_unsafe_settings, run_call, should_commit, signed, state_code, unsigned,
    },
};

/// With a wrong value of these a commit is not durable, or fails.
const SETTINGS: [&str; 5] = ["version", "primary", "fsync", "full_page_writes", "synchronous_commit"];

pub(super) struct PostgresStore {
    pool: Pool,
    handler: Arc<dyn Handler>,
    isolation: IsolationLevel,
    sql: Statements,
}

/// Each names the schema, because a session's search_path may have changed.
struct Statements {
    share_stamp: String,
    lock_stamp: String,
    stamp: String,
    set_stamp: String,
    insert: String,
    lock: String,
    block: String,
    horizon: String,
    save: String,
    raise_horizon: String,
    purge: String,
    in_doubt: String,
    records: String,
}

impl Statements {
    fn of(schema: &str) -> Self {
        Self {
            share_stamp: format!("LOCK TABLE {schema}.verdict_stamp IN ROW SHARE MODE"),
            lock_stamp: format!("LOCK TABLE {schema}.verdict_stamp IN EXCLUSIVE MODE"),
            stamp: format!("SELECT format, cluster, incarnation FROM {schema}.verdict_stamp WHERE id = 1"),
            set_stamp: format!("UPDATE {schema}.verdict_stamp SET cluster = $1, incarnation = $2 WHERE id = 1"),
            insert: format!(
                "INSERT INTO {schema}.verdict_branch (xid, number, state, payload, keep_until_ms) \
                 VALUES ($1, $2, {IN_PROGRESS}, '', 0) ON CONFLICT DO NOTHING"
            ),
            lock: format!(
                "UPDATE {schema}.verdict_branch SET {} WHERE xid = $1 AND number = $2 \
                 RETURNING state, payload, reason, source_code, retryable, pg_current_xact_id()::text, result, keep_until_ms",
                mark_running()
            ),
            block: format!(
                "INSERT INTO {schema}.verdict_branch (xid, number, state, payload, keep_until_ms) \
                 VALUES ($1, $2, {IN_PROGRESS}, '', {RUNNING}) \
                 ON CONFLICT (xid, number) DO UPDATE SET keep_until_ms = {RUNNING}"
            ),
            horizon: format!("SELECT horizon_ms FROM {schema}.verdict_horizon WHERE id = 1"),
            save: format!(
                "UPDATE {schema}.verdict_branch SET state = $3, payload = $4, reason = $5, source_code = $6, \
                 retryable = $7, keep_until_ms = $8, result = $10 WHERE xid = $1 AND number = $2 \
                 AND pg_current_xact_id()::text = $9"
            ),
            raise_horizon: format!(
                "UPDATE {schema}.verdict_horizon SET horizon_ms = $1 WHERE id = 1 AND horizon_ms < $1"
            ),
            purge: format!(
                "DELETE FROM {schema}.verdict_branch branch USING (SELECT xid, number FROM {schema}.verdict_branch \
                 WHERE xid < $1 AND state <> 0 AND keep_until_ms < $2 ORDER BY xid, number LIMIT $3 \
                 FOR UPDATE SKIP LOCKED) old WHERE branch.xid = old.xid AND branch.number = old.number"
            ),
            records: format!(
                "SELECT xid, number, state FROM {schema}.verdict_branch WHERE (xid, number) > ($1, $2) \
                 ORDER BY xid, number LIMIT $3"
            ),
            in_doubt: format!(
                "SELECT xid, number FROM {schema}.verdict_branch WHERE state = 0 ORDER BY xid, number LIMIT $1"
            ),
        }
    }
}

/// The statements of a call, prepared on one connection.
struct Prepared {
    stamp: Statement,
    insert: Statement,
    lock: Statement,
    horizon: Statement,
    save: Statement,
}

impl Statements {
    async fn prepare(&self, lease: &Lease) -> Result<Prepared, Error> {
        let (stamp, insert, lock, horizon, save) = try_join5(
            lease.prepare(&self.stamp),
            lease.prepare(&self.insert),
            lease.prepare(&self.lock),
            lease.prepare(&self.horizon),
            lease.prepare(&self.save),
        )
        .await?;
        Ok(Prepared { stamp, insert, lock, horizon, save })
    }
}

impl Prepared {
    /// Need not be durable: the transaction that needs the row comes later in the log.
    async fn insert_row_first(&self, lease: &Lease, branch: BranchId) -> Result<(), Error> {
        let (xid, number) = (&branch.xid.as_bytes()[..], i64::from(branch.number));
        let key: [&(dyn ToSql + Sync); 2] = [&xid, &number];
        try_join3(
            lease.batch_execute("BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL synchronous_commit = off"),
            lease.execute(&self.insert, &key),
            lease.batch_execute("COMMIT"),
        )
        .await
        .map(drop)
    }
}

impl PostgresStore {
    pub(super) async fn open(pool: Pool, handler: Arc<dyn Handler>, options: TableOptions) -> Result<Self, OpenError> {
        let TableOptions { cluster, isolation, .. } = options;
        let mut lease = Lease::take(&pool).await.map_err(OpenError::connect)?;
        reject_unsafe_settings(check(&mut lease).await.map_err(OpenError::connect)?, &SETTINGS)?;
        let transaction = lease.begin(IsolationLevel::ReadCommitted).await.map_err(OpenError::connect)?;
        let schema = create(&transaction).await.map_err(OpenError::schema)?;
        let sql = Statements::of(&schema);
        let mut found = read_stamp(&transaction, &sql).await.map_err(OpenError::schema)?;
        if !is_up_to_date(found, cluster)? {
            found = lock_stamp(&transaction, &sql).await.map_err(OpenError::schema)?;
        }
        if let Some(cluster) = cluster_to_save(found, cluster)? {
            let claimed = Fence { cluster: Some(cluster), ..found.fence };
            save_stamp(&transaction, &sql, &claimed).await.map_err(OpenError::schema)?;
        }
        if found.format == FIRST_FORMAT {
            migrate(&transaction, &schema).await?;
        }
        transaction.commit().await.map_err(OpenError::schema)?;
        lease.set_clean(true);
        Ok(Self { pool, handler, isolation, sql })
    }

    async fn take(&self) -> Result<Lease, TxnError> {
        Lease::take(&self.pool).await.map_err(TxnError::no_connection)
    }
}

/// Creates the tables if they are missing, so that a role without the right to create tables can use existing ones.
/// Returns their schema.
async fn create(transaction: &Transaction<'_>) -> Result<String, Error> {
    // Concurrent creation of the same tables would fail.
    transaction.batch_execute("SELECT pg_advisory_xact_lock(hashtextextended('verdict_branch', 0))").await?;
    let missing = "SELECT bool_or(to_regclass(name) IS NULL) FROM unnest(ARRAY['verdict_branch', 'verdict_stamp', \
                   'verdict_horizon']) AS tables (name)";
    if transaction.query_one(missing, &[]).await?.get(0) {
        transaction.batch_execute(SCHEMA).await?;
    }
    let schema = "SELECT quote_ident(nspname) FROM pg_class JOIN pg_namespace space ON space.oid = relnamespace \
                  WHERE pg_class.oid = to_regclass('verdict_branch')";
    Ok(transaction.query_one(schema, &[]).await?.get(0))
}

/// Looks for the column first: even `ADD COLUMN IF NOT EXISTS` is only for the table's owner.
async fn migrate(transaction: &Transaction<'_>, schema: &str) -> Result<(), OpenError> {
    let column = "SELECT FROM pg_attribute WHERE attrelid = to_regclass('verdict_branch') AND attname = 'result'";
    let column = transaction.query_opt(column, &[]).await.map_err(OpenError::schema)?;
    let statements = migration(schema, "bytea", column.is_some());
    transaction.batch_execute(&statements.join(";")).await.map_err(|error| OpenError::migration(&statements, error))
}

/// Waits for all transactions that have read the stamp, and keeps others from reading it.
async fn lock_stamp(transaction: &Transaction<'_>, sql: &Statements) -> Result<StampRow, Error> {
    transaction.batch_execute(&sql.lock_stamp).await?;
    read_stamp(transaction, sql).await
}

async fn read_stamp(transaction: &Transaction<'_>, sql: &Statements) -> Result<StampRow, Error> {
    let row = transaction.query_one(&sql.stamp, &[]).await?;
    Ok(StampRow { format: row.get(0), fence: read_fence(&row)? })
}

fn read_fence(row: &SqlRow) -> Result<Fence, Error> {
    let cluster = row.try_get::<_, Option<&[u8]>>(1)?.and_then(|bytes| bytes.try_into().ok()).map(ClusterId);
    Ok(Fence { cluster, incarnation: unsigned(row.try_get(2)?), ..Fence::default() })
}

async fn save_stamp(transaction: &Transaction<'_>, sql: &Statements, fence: &Fence) -> Result<(), Error> {
    let cluster = fence.cluster.map(|cluster| cluster.0.to_vec());
    transaction.execute(&sql.set_stamp, &[&cluster, &signed(fence.incarnation)]).await?;
    Ok(())
}

#[tonic::async_trait]
impl Store for PostgresStore {
    async fn attempt<C: Call>(&self, call: &C, attempt: Attempt) -> Result<(TxnResult<C::Answer>, Fence), TxnError> {
        let mut lease = Lease::take_for_application(&self.pool).await.map_err(TxnError::no_connection)?;
        let (result, ended) = {
            let prepared = self.sql.prepare(&lease).await.map_err(setup_error)?;
            let inserts = matches!(self.isolation, IsolationLevel::ReadUncommitted | IsolationLevel::ReadCommitted);
            if !inserts {
                prepared.insert_row_first(&lease, call.branch()).await.map_err(setup_error)?;
            }
            let database = lease.begin(self.isolation).await.map_err(setup_error)?;
            let handler = &*self.handler;
            let share_stamp = &*self.sql.share_stamp;
            let mut txn = PostgresTxn { database, handler, share_stamp, prepared, inserts, txn_id: String::new() };
            let result = run_call(&mut txn, call, attempt).await;
            let ended = if result.as_ref().is_err_and(|error| is_lasting(call, error)) && txn.has_ended().await {
                txn.block(&self.sql.block, call.branch()).await
            } else if should_commit(&result) {
                txn.database.commit().await
            } else {
                txn.database.rollback().await
            };
            (result, ended)
        };
        match lease.record_result(ended) {
            Err(error) if should_commit(&result) => Err(txn_error(error)),
            // If the rollback failed, the connection is closed, which also ends the transaction.
            Ok(()) | Err(_) => result,
        }
    }

    async fn save_stamp(&self, stamp: &Stamp) -> Result<(), TxnError> {
        let mut lease = self.take().await?;
        let transaction = lease.begin(IsolationLevel::ReadCommitted).await.map_err(txn_error)?;
        let mut fence = lock_stamp(&transaction, &self.sql).await.map_err(txn_error)?.fence;
        // Another process may have saved it already.
        if fence.admit(stamp, Purpose::Outcome)? {
            save_stamp(&transaction, &self.sql, &fence).await.map_err(txn_error)?;
        }
        transaction.commit().await.map_err(txn_error)?;
        lease.set_clean(true);
        Ok(())
    }

    async fn purge(&self, horizon: LogTime) -> Result<usize, TxnError> {
        let lease = self.take().await?;
        let at = signed(horizon.as_millis());
        let purged = async {
            // Two transactions: the horizon is durable before anything is deleted.
            lease.execute(&self.sql.raise_horizon, &[&at]).await?;
            let born_at_horizon = &horizon.as_millis().to_be_bytes()[2..];
            lease.execute(&self.sql.purge, &[&born_at_horizon, &at, &signed(PURGE_BATCH as u64)]).await
        };
        let purged = purged.await;
        Ok(usize::try_from(lease.record_result(purged).map_err(txn_error)?).unwrap_or(usize::MAX))
    }

    async fn records(&self, Query { after, limit }: Query) -> Result<Page, TxnError> {
        let lease = self.take().await?;
        let xid = &after.xid.as_bytes()[..];
        let number = i64::from(after.number);
        let limit = i64::from(limit);
        let rows = lease.query(&self.sql.records, &[&xid, &number, &limit]).await;
        let rows = lease.record_result(rows).map_err(txn_error)?;
        let horizon = lease.query_one(&self.sql.horizon, &[]).await;
        let horizon = unsigned(lease.record_result(horizon).map_err(txn_error)?.get(0));
        let rows = rows.iter().map(|row| (row.get(0), row.get(1), row.get(2)));
        Page::of_rows(horizon, rows).ok_or_else(|| TxnError::unavailable(DAMAGED))
    }

    async fn in_doubt(&self, limit: usize) -> Result<Vec<BranchId>, TxnError> {
        let lease = self.take().await?;
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        let rows = lease.query(&self.sql.in_doubt, &[&limit]).await;
        let rows = lease.record_result(rows).map_err(txn_error)?;
        let branch = |row: &SqlRow| {
            let xid = Xid::from_slice(row.get(0)).ok()?;
            Some(BranchId { xid, number: u32::try_from(row.get::<_, i64>(1)).ok()? })
        };
        rows.iter().map(branch).collect::<Option<_>>().ok_or_else(|| TxnError::unavailable(DAMAGED))
    }
}

const DAMAGED: &str = "a row of verdict_branch is damaged: restore it";

/// An open transaction.
struct PostgresTxn<'a> {
    database: Transaction<'a>,
    handler: &'a dyn Handler,
    share_stamp: &'a str,
    prepared: Prepared,
    /// Whether this transaction inserts the branch's row.
    inserts: bool,
    /// The transaction's number, read when the branch was locked.
    txn_id: String,
}

impl PostgresTxn<'_> {
    /// Whether the handler has ended the transaction. PostgreSQL never does: after an error it refuses this query.
    async fn has_ended(&self) -> bool {
        if self.txn_id.is_empty() {
            return false;
        }
        let current = self.database.query_typed("SELECT pg_current_xact_id()::text", &[]).await;
        current.is_ok_and(|rows| rows.iter().any(|row| row.get::<_, &str>(0) != self.txn_id))
    }

    /// A handler's ROLLBACK has removed the mark, and its later statements have committed by themselves.
    async fn block(self, statement: &str, branch: BranchId) -> Result<(), Error> {
        self.database.batch_execute("ROLLBACK; BEGIN ISOLATION LEVEL READ COMMITTED").await?;
        self.database.execute(statement, &[&&branch.xid.as_bytes()[..], &i64::from(branch.number)]).await?;
        self.database.commit().await
    }
}

/// Whether each repeat of the call may fail likewise. A handler that rolls back and then passes on a deadlock, a timeout or a
/// refusal does not block its branch.
fn is_lasting(call: &impl Call, error: &TxnError) -> bool {
    match error {
        TxnError::Conflict { .. } => false,
        TxnError::Rejected { reason, .. } => !reason.retryable && !call.refusable().allows(reason),
        TxnError::NotAnswered(_) => true,
    }
}

/// The existing row was deleted between the insert and the lock.
fn purged() -> TxnError {
    let what = "the branch's row was purged at this moment";
    TxnError::Conflict { reason: Reason::refused(what, "", true), error: what.into() }
}

fn setup_error(error: Error) -> TxnError {
    txn_error(error).rejected_as_unavailable()
}

#[tonic::async_trait]
impl TableTxn for PostgresTxn<'_> {
    async fn lock(&mut self, branch: BranchId) -> Result<(Fence, Option<Row>), TxnError> {
        let Self { database, share_stamp, prepared, inserts, txn_id, .. } = self;
        let (xid, n) = (&branch.xid.as_bytes()[..], i64::from(branch.number));
        // All are sent at once, and run in this order.
        let key: [&(dyn ToSql + Sync); 2] = [&xid, &n];
        let insert = async { if *inserts { database.execute(&prepared.insert, &key).await } else { Ok(0) } };
        let locked = try_join5(
            database.batch_execute(share_stamp),
            database.query_one(&prepared.stamp, &[]),
            insert,
            database.query_opt(&prepared.lock, &key),
            database.query_one(&prepared.horizon, &[]),
        );
        let ((), stamp, _, row, horizon) = locked.await.map_err(txn_error)?;
        let mut fence = read_fence(&stamp).map_err(txn_error)?;
        fence.horizon = LogTime::from_millis(unsigned(horizon.get(0)));
        let Some(row) = row else { return Err(purged()) };
        if row.try_get::<_, i64>(7).map_err(txn_error)? == BLOCKED {
            return Err(TxnError::unavailable(BRANCH_BLOCKED));
        }
        *txn_id = row.try_get(5).map_err(txn_error)?;
        Ok((fence, read_row(&row)?))
    }

    async fn reserve(
        &mut self,
        branch: BranchId,
        payload: &[u8],
        results: &[StepResult],
    ) -> Result<Reservation, TxnError> {
        self.handler.run_step(&self.database, branch, payload, results).await.map_err(txn_error)
    }

    async fn finish(
        &mut self,
        finish: Finish,
        branch: BranchId,
        payload: &[u8],
        result: &[u8],
    ) -> Result<(), TxnError> {
        let finished = match finish {
            Finish::Confirm => self.handler.confirm_step(&self.database, branch, payload, result),
            Finish::Cancel => self.handler.undo_step(&self.database, branch, payload, result),
        };
        finished.await.map_err(txn_error)
    }

    async fn save(&mut self, branch: BranchId, row: &Row, keep_until: LogTime) -> Result<(), TxnError> {
        let (xid, number) = (&branch.xid.as_bytes()[..], i64::from(branch.number));
        let text = row.reason.as_ref().map(|reason| without_nul(&reason.text));
        let source_code = row.stored_code().map(without_nul);
        let retryable = row.reason.as_ref().map(|reason| reason.retryable);
        let state = state_code(row.record);
        let keep_until = signed(keep_until.as_millis());
        let payload = &*row.payload;
        let result = row.stored_result();
        let values: [&(dyn ToSql + Sync); 10] =
            [&xid, &number, &state, &payload, &text, &source_code, &retryable, &keep_until, &self.txn_id, &result];
        let saved = self.database.execute(&self.prepared.save, &values).await;
        match saved.map_err(txn_error).map_err(TxnError::rejected_as_unavailable)? {
            1 => Ok(()),
            _ => Err(TxnError::unavailable(TRANSACTION_ENDED)),
        }
    }
}

fn read_row(row: &SqlRow) -> Result<Option<Row>, TxnError> {
    let state: i16 = row.try_get(0).map_err(txn_error)?;
    if state == IN_PROGRESS {
        return Ok(None);
    }
    let record = record_of_state(state.into()).ok_or_else(|| TxnError::unavailable(DAMAGED))?;
    let payload = row.try_get::<_, &[u8]>(1).map_err(txn_error)?.to_vec().into();
    let text: Option<String> = row.try_get(2).map_err(txn_error)?;
    let source_code: Option<String> = row.try_get(3).map_err(txn_error)?;
    let retryable: Option<bool> = row.try_get(4).map_err(txn_error)?;
    let owner = Row::read_owner(record, source_code.as_deref());
    let reason = text.map(|text| Reason::refused(text, source_code.unwrap_or_default(), retryable.unwrap_or_default()));
    let result: Option<Vec<u8>> = row.try_get(6).map_err(txn_error)?;
    Ok(Some(Row { record, payload, reason, is_step: result.is_some(), result: result.unwrap_or_default(), owner }))
}

/// PostgreSQL's text type can't hold this character.
fn without_nul(text: &str) -> String {
    text.replace('\0', "\u{fffd}")
}

impl fmt::Debug for PostgresStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresStore").finish_non_exhaustive()
    }
}
