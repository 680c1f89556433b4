//! Finds the tables without a key, which replicas and replays of the binary log cannot be trusted with.

use mysql_async::{Conn, Result, prelude::Queryable as _};

use crate::xa::{CheckResult, Severity};

const MAX_LISTED: usize = 20;
/// `PRI` also marks the columns of a unique key that stands in for the primary one.
const LIST_TABLES: &str = "SELECT TABLE_NAME FROM information_schema.TABLES \
    WHERE @@log_bin AND TABLE_SCHEMA = DATABASE() AND TABLE_TYPE = 'BASE TABLE' AND TABLE_NAME NOT IN \
    (SELECT TABLE_NAME FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = DATABASE() AND COLUMN_KEY = 'PRI') ORDER BY 1";

/// The warning for a database that has such tables, and a binary log.
pub(super) async fn check_keys(connection: &mut Conn) -> Result<Option<CheckResult>> {
    let mut tables: Vec<String> = connection.query(LIST_TABLES).await?;
    let unlisted = tables.len().saturating_sub(MAX_LISTED);
    tables.truncate(MAX_LISTED);
    tables.extend((unlisted > 0).then(|| format!("and {unlisted} more")));
    Ok((!tables.is_empty()).then(|| CheckResult {
        setting: "tables without a primary key",
        value: tables.join(", "),
        severity: Severity::Warning,
        advice: "give each one a primary key: a replica stops at rows that a prepared branch has locked in such a table, and \
                 on MySQL a replay after a dump can be refused"
            .to_owned(),
    }))
}
