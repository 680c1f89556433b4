//! Notices a rollback that a table without transactions has ignored. The server reports that only with a warning.

use super::MysqlConnection;
use crate::{
    driver::Row,
    xa::{CheckResult, Severity},
};

pub(super) const REASON: &str = "the rollback did not undo its changes to a table without transactions, such as MyISAM or Aria. \
    Convert the tables that `verdict resource check` lists to InnoDB";
const INCOMPLETE_ROLLBACK: u16 = 1196;
/// A temporary table causes the same warning. This has a row if no other table can be the cause. It fails in MySQL.
const ONLY_TEMPORARY: &str = "SELECT 1 FROM information_schema.SESSION_STATUS \
    WHERE VARIABLE_NAME = 'COM_CREATE_TEMPORARY_TABLE' \
    AND VARIABLE_VALUE > 0 AND NOT EXISTS (SELECT 1 FROM information_schema.TABLES \
    JOIN information_schema.ENGINES USING (ENGINE) WHERE TRANSACTIONS = 'NO' AND TABLE_TYPE <> 'TEMPORARY' \
    AND TABLE_SCHEMA NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema'))";
const LIST_TABLES: &str = "SELECT CONCAT(TABLE_NAME, ' (', ENGINE, ')') FROM information_schema.TABLES \
    JOIN information_schema.ENGINES USING (ENGINE) WHERE TABLE_SCHEMA = DATABASE() AND TRANSACTIONS = 'NO' ORDER BY 1";
const MAX_LISTED: usize = 20;

/// Whether the last statement has that warning.
pub(super) async fn has_warning(connection: &mut impl MysqlConnection) -> bool {
    is_among(&connection.rows("SHOW WARNINGS").await.unwrap_or_default())
}

pub(super) fn is_among(warnings: &[Row]) -> bool {
    warnings.iter().any(|row| row.parse(1) == Some(INCOMPLETE_ROLLBACK))
}

pub(super) async fn is_only_temporary(connection: &mut impl MysqlConnection) -> bool {
    connection.rows(ONLY_TEMPORARY).await.is_ok_and(|rows| !rows.is_empty())
}

/// The warning for a database that has such tables.
pub(crate) async fn check_engines<C: MysqlConnection>(connection: &mut C) -> Result<Option<CheckResult>, C::Error> {
    let rows = connection.rows(LIST_TABLES).await?;
    let mut tables: Vec<_> = rows.iter().take(MAX_LISTED).filter_map(|row| row.parse::<String>(0)).collect();
    if rows.len() > MAX_LISTED {
        tables.push(format!("and {} more", rows.len() - MAX_LISTED));
    }
    Ok((!rows.is_empty()).then(|| CheckResult {
        setting: "tables without transactions",
        value: tables.join(", "),
        severity: Severity::Warning,
        advice: "an abort does not undo changes to them: convert each with ALTER TABLE name ENGINE = InnoDB".to_owned(),
    }))
}
