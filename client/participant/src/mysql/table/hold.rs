//! Rows that steps hold until their saga has ended.
use std::time::Duration;

use mysql_async::{Error, Transaction, Value, prelude::Queryable};
use verdict_client::{Verdict, wire::millis};
use verdict_types::BranchId;

use crate::{
    StepError,
    hold::{Held, changed, no_such_row},
    table::signed,
};

/// The time in milliseconds, by the clock of the database.
const NOW: &str = "CAST(UNIX_TIMESTAMP(NOW(3)) * 1000 AS SIGNED)";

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
        database: &mut Transaction<'_>,
        key: impl Into<Value> + Send,
        step: BranchId,
        time: Duration,
        verdict: &Verdict,
    ) -> Result<i64, StepError<Error>> {
        let Self { table, key: column } = self;
        let look = format!(
            "SELECT hold_by, COALESCE(hold_until_ms < {NOW}, FALSE), version FROM {table} WHERE {column} = ? FOR UPDATE"
        );
        let key: Value = key.into();
        let row = database.exec_first(look, (&key,)).await?;
        let (by, is_over, version) = row.ok_or_else(|| no_such_row(table))?;
        let held = Held { by, is_over, version };
        held.check_free(step.xid, verdict).await?;
        let hold = format!(
            "UPDATE {table} SET hold_by = ?, hold_until_ms = {NOW} + ?, version = version + 1 WHERE {column} = ?"
        );
        database.exec_drop(hold, (step.xid.to_string(), signed(millis(time)), key)).await?;
        Ok(held.version + 1)
    }

    /// Ends the hold. Returns false, and changes nothing, if the step's saga does not hold the row: then a compensation must
    /// leave it alone too.
    ///
    /// # Errors
    /// Database errors.
    pub async fn release(
        self,
        database: &mut Transaction<'_>,
        key: impl Into<Value> + Send,
        step: BranchId,
    ) -> Result<bool, Error> {
        let Self { table, key: column } = self;
        let release = format!(
            "UPDATE {table} SET hold_by = NULL, hold_until_ms = NULL, version = version + 1 \
             WHERE {column} = ? AND hold_by = ?"
        );
        database.exec_drop(release, (key.into(), step.xid.to_string())).await?;
        Ok(database.affected_rows() == 1)
    }

    /// Locks a row that an earlier step has seen in this version.
    ///
    /// # Errors
    /// Refuses with CHANGED if it has another version now.
    pub async fn check_version(
        self,
        database: &mut Transaction<'_>,
        key: impl Into<Value> + Send,
        version: i64,
    ) -> Result<(), StepError<Error>> {
        let Self { table, key: column } = self;
        let look = format!("SELECT 1 FROM {table} WHERE {column} = ? AND version = ? FOR UPDATE");
        let row: Option<u8> = database.exec_first(look, (key.into(), version)).await?;
        row.map(drop).ok_or_else(|| changed(table))
    }
}
