//! The branch table's transactions.

use std::{fmt, sync::Arc};

use mysql_async::{Error, IsolationLevel, Transaction, prelude::Queryable};
use verdict_connect::mysql::Pool;
use verdict_types::{BranchId, LogTime, StepResult};

use super::{
    super::{errors::NO_SUCH_TABLE, settings::Settings},
    Handler, OpenError, TableOptions,
    errors::{is_locked, txn_error},
    lease::Lease,
    sql::{Damaged, Locked, RESTORE_AUTOCOMMIT, Tables},
};
use crate::{
    Fence, Purpose, Reservation, Stamp,
    call::{Call, Finish, Row},
    records::{Page, Query},
    table::{
        Attempt, BRANCH_BLOCKED, FIRST_FORMAT, Store, TableTxn, TxnError, TxnResult, cluster_to_save, is_up_to_date,
        reject_unknown_format, reject_unsafe_settings, run_call, should_commit,
    },
};

/// With a wrong value of these a commit is not durable, or fails.
const SETTINGS: [&str; 5] =
    ["version", "read_only", "innodb_force_recovery", "innodb_flush_log_at_trx_commit", "sync_binlog"];

pub(super) struct MysqlStore {
    pool: Pool,
    handler: Arc<dyn Handler>,
    isolation: Option<IsolationLevel>,
    tables: Tables,
}

impl MysqlStore {
    pub(super) async fn open(pool: Pool, handler: Arc<dyn Handler>, options: TableOptions) -> Result<Self, OpenError> {
        let TableOptions { cluster, isolation, .. } = options;
        let mut lease = Lease::take(&pool, None).await.map_err(OpenError::connect)?;
        let settings = Settings::read(lease.connection()).await.map_err(OpenError::connect)?;
        reject_unsafe_settings(settings.findings(), &SETTINGS)?;
        let database = lease.connection().opts().db_name().ok_or(OpenError::NoDatabase)?;
        let tables = Tables::of(database);
        // Before any DDL, which can't be rolled back.
        if let Some(found) = tables.read_format(lease.connection()).await.map_err(OpenError::schema)? {
            reject_unknown_format(found)?;
        }
        match lease.connection().query_drop(tables.probe()).await {
            // DDL commits implicitly.
            Err(Error::Server(error)) if error.code == NO_SUCH_TABLE => {
                lease.connection().query_drop(tables.create()).await.map_err(OpenError::schema)?;
            }
            found => found.map_err(OpenError::schema)?,
        }
        // In a transaction of its own: at SERIALIZABLE it takes a shared lock, with which two processes would deadlock below.
        let mut transaction = lease.begin().await.map_err(OpenError::connect)?;
        let found = tables.read_stamp(&mut transaction).await.map_err(OpenError::schema)?;
        let committed = transaction.commit().await;
        lease.record_result(committed).map_err(OpenError::schema)?;
        if found.map(|found| is_up_to_date(found, cluster)).transpose()? == Some(true) {
            return Ok(Self { pool, handler, isolation, tables });
        }
        let mut transaction = lease.begin().await.map_err(OpenError::connect)?;
        let found = tables.lock_stamp(&mut transaction).await.map_err(OpenError::schema)?;
        let found = found.ok_or(OpenError::Damaged)?;
        if let Some(cluster) = cluster_to_save(found, cluster)? {
            let claimed = Fence { cluster: Some(cluster), ..found.fence };
            tables.save_stamp(&mut transaction, &claimed).await.map_err(OpenError::schema)?;
        }
        let committed = transaction.commit().await;
        lease.record_result(committed).map_err(OpenError::schema)?;
        if found.format == FIRST_FORMAT {
            let mut transaction = lease.begin().await.map_err(OpenError::connect)?;
            tables.migrate(&mut transaction).await?;
            let committed = transaction.commit().await;
            lease.record_result(committed).map_err(OpenError::schema)?;
        }
        Ok(Self { pool, handler, isolation, tables })
    }

    async fn take(&self, isolation: Option<IsolationLevel>) -> Result<Lease, TxnError> {
        Lease::take(&self.pool, isolation).await.map_err(TxnError::no_connection)
    }

    /// False if another process is raising it at this moment.
    async fn raise_horizon(&self, horizon: LogTime) -> Result<bool, TxnError> {
        let mut lease = self.take(None).await?;
        let mut transaction = lease.begin().await.map_err(txn_error)?;
        let raised = self.tables.raise_horizon(&mut transaction, horizon).await;
        let ended = if raised.is_ok() { transaction.commit().await } else { transaction.rollback().await };
        lease.record_result(ended).map_err(txn_error)?;
        match raised {
            Ok(()) => Ok(true),
            Err(error) if is_locked(&error) => Ok(false),
            Err(error) => Err(txn_error(error)),
        }
    }
}

#[tonic::async_trait]
impl Store for MysqlStore {
    async fn attempt<C: Call>(&self, call: &C, attempt: Attempt) -> Result<(TxnResult<C::Answer>, Fence), TxnError> {
        let mut lease = self.take(self.isolation).await?;
        let (result, ended) = {
            let database = lease.begin().await.map_err(txn_error).map_err(TxnError::rejected_as_unavailable)?;
            let mut txn = MysqlTxn { database, handler: &*self.handler, tables: &self.tables };
            let result = run_call(&mut txn, call, attempt).await;
            let ended =
                if should_commit(&result) { txn.database.commit().await } else { txn.database.rollback().await };
            (result, ended)
        };
        if ended.is_ok() {
            let restored = lease.connection().query_drop(RESTORE_AUTOCOMMIT).await;
            drop(lease.record_result(restored));
        }
        match ended {
            Err(error) if should_commit(&result) => Err(txn_error(error)),
            // If the rollback failed, the connection is closed, which also ends the transaction.
            Ok(()) | Err(_) => result,
        }
    }

    async fn save_stamp(&self, stamp: &Stamp) -> Result<(), TxnError> {
        let mut lease = self.take(None).await?;
        let mut transaction = lease.begin().await.map_err(txn_error)?;
        let found = self.tables.lock_stamp(&mut transaction).await.map_err(txn_error)?;
        let mut fence = found.ok_or_else(damaged)?.fence;
        // Another process may have saved it already.
        if fence.admit(stamp, Purpose::Outcome)? {
            self.tables.save_stamp(&mut transaction, &fence).await.map_err(txn_error)?;
        }
        let committed = transaction.commit().await;
        lease.record_result(committed).map_err(txn_error)
    }

    async fn purge(&self, horizon: LogTime) -> Result<usize, TxnError> {
        if !self.raise_horizon(horizon).await? {
            return Ok(0);
        }
        let mut lease = self.take(Some(IsolationLevel::ReadCommitted)).await?;
        let mut transaction = lease.begin().await.map_err(txn_error)?;
        let purged = self.tables.purge(&mut transaction, horizon).await.map_err(txn_error)?;
        let committed = transaction.commit().await;
        lease.record_result(committed).map_err(txn_error)?;
        Ok(purged)
    }

    async fn records(&self, query: Query) -> Result<Page, TxnError> {
        let mut lease = self.take(Some(IsolationLevel::ReadCommitted)).await?;
        let mut transaction = lease.begin().await.map_err(txn_error)?;
        let page = self.tables.records(&mut transaction, query).await.map_err(txn_error)?;
        let committed = transaction.commit().await;
        lease.record_result(committed).map_err(txn_error)?;
        page.ok_or_else(damaged)
    }

    async fn in_doubt(&self, limit: usize) -> Result<Vec<BranchId>, TxnError> {
        let mut lease = self.take(Some(IsolationLevel::ReadCommitted)).await?;
        let mut transaction = lease.begin().await.map_err(txn_error)?;
        let branches = self.tables.in_doubt(&mut transaction, limit).await.map_err(txn_error)?;
        let committed = transaction.commit().await;
        lease.record_result(committed).map_err(txn_error)?;
        branches.ok_or_else(damaged)
    }
}

fn damaged() -> TxnError {
    TxnError::unavailable("the branch table is damaged: restore it")
}

/// An open transaction.
struct MysqlTxn<'a> {
    database: Transaction<'a>,
    handler: &'a dyn Handler,
    tables: &'a Tables,
}

#[tonic::async_trait]
impl TableTxn for MysqlTxn<'_> {
    async fn lock(&mut self, branch: BranchId) -> Result<(Fence, Option<Row>), TxnError> {
        match self.tables.lock(&mut self.database, branch).await.map_err(txn_error)? {
            Ok(Locked { is_blocked: true, .. }) => Err(TxnError::unavailable(BRANCH_BLOCKED)),
            Ok(Locked { fence, row, .. }) => Ok((fence, row)),
            Err(Damaged) => Err(damaged()),
        }
    }

    async fn reserve(
        &mut self,
        branch: BranchId,
        payload: &[u8],
        results: &[StepResult],
    ) -> Result<Reservation, TxnError> {
        self.handler.run_step(&mut self.database, branch, payload, results).await.map_err(txn_error)
    }

    async fn finish(
        &mut self,
        finish: Finish,
        branch: BranchId,
        payload: &[u8],
        result: &[u8],
    ) -> Result<(), TxnError> {
        let finished = match finish {
            Finish::Confirm => self.handler.confirm_step(&mut self.database, branch, payload, result),
            Finish::Cancel => self.handler.undo_step(&mut self.database, branch, payload, result),
        };
        finished.await.map_err(txn_error)
    }

    async fn save(&mut self, branch: BranchId, row: &Row, keep_until: LogTime) -> Result<(), TxnError> {
        let saved = self.tables.save(&mut self.database, branch, row, keep_until).await;
        match saved.map_err(txn_error).map_err(TxnError::rejected_as_unavailable)? {
            true => Ok(()),
            false => Err(damaged()),
        }
    }
}

impl fmt::Debug for MysqlStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MysqlStore").finish_non_exhaustive()
    }
}
