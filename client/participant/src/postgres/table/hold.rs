//! Rows that steps hold until their saga has ended.
use std::time::Duration;

use deadpool_postgres::Transaction;
use tokio_postgres::{Error, types::ToSql};
use verdict_client::{Verdict, wire::millis};
use verdict_types::BranchId;

use crate::{
    StepError,
    hold::{Held, changed, no_such_row},
    table::signed,
};

/// The time in milliseconds, by the clock of the database.
const NOW: &str = "(extract(epoch FROM clock_timestamp()) * 1000)::bigint";

#[doc = include_str!("../../table/holdable_table.md")]
#[derive(Clone, Copy, Debug)]
pub struct HoldableTable<'a> {
    pub table: &'a str,
    /// The column that identifies a row.
    pub key: &'a str,
}

impl HoldableTable<'_> {
    /// Marks a row as taken by the step's saga, and returns its new version. After `time`, another saga may take it over if
    /// this one was aborted. The step needs a confirm, which calls [`Self::release`].
    ///
    /// # Errors
    /// Refuses with HELD if another saga holds the row, and with NO_ROW if there is none.
    pub async fn hold(
        self,
        database: &Transaction<'_>,
        key: &(dyn ToSql + Sync),
        step: BranchId,
        time: Duration,
        verdict: &Verdict,
    ) -> Result<i64, StepError<Error>> {
        let Self { table, key: column } = self;
        let look = format!(
            "SELECT hold_by, coalesce(hold_until_ms < {NOW}, false), version FROM {table} WHERE {column} = $1 FOR UPDATE"
        );
        let row = database.query_opt(&look, &[key]).await?.ok_or_else(|| no_such_row(table))?;
        let held = Held { by: row.get(0), is_over: row.get(1), version: row.get(2) };
        held.check_free(step.xid, verdict).await?;
        let hold = format!(
            "UPDATE {table} SET hold_by = $2, hold_until_ms = {NOW} + $3, version = version + 1 WHERE {column} = $1"
        );
        database.execute(&hold, &[key, &step.xid.to_string(), &signed(millis(time))]).await?;
        Ok(held.version + 1)
    }

    /// Ends the hold. Returns false, and changes nothing, if the step's saga does not hold the row: then a compensation must
    /// leave it alone too.
    ///
    /// # Errors
    /// PostgreSQL errors.
    pub async fn release(
        self,
        database: &Transaction<'_>,
        key: &(dyn ToSql + Sync),
        step: BranchId,
    ) -> Result<bool, Error> {
        let Self { table, key: column } = self;
        let release = format!(
            "UPDATE {table} SET hold_by = NULL, hold_until_ms = NULL, version = version + 1 \
             WHERE {column} = $1 AND hold_by = $2"
        );
        Ok(database.execute(&release, &[key, &step.xid.to_string()]).await? == 1)
    }

    /// Locks a row that an earlier step has seen in this version.
    ///
    /// # Errors
    /// Refuses with CHANGED if it has another version now.
    pub async fn check_version(
        self,
        database: &Transaction<'_>,
        key: &(dyn ToSql + Sync),
        version: i64,
    ) -> Result<(), StepError<Error>> {
        let Self { table, key: column } = self;
        let look = format!("SELECT 1 FROM {table} WHERE {column} = $1 AND version = $2 FOR UPDATE");
        database.query_opt(&look, &[key, &version]).await?.map(drop).ok_or_else(|| changed(table))
    }
}
