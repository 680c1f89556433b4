//! The table `verdict_branches`. It shows which branches were committed, and which session holds a prepared one.

use std::time::Duration;

use verdict_client::wire::millis;

use super::{
    MysqlConnection,
    errors::{NO_SUCH_TABLE, TABLE_ACCESS_DENIED, error_code},
    name::XaName,
};
use crate::driver::{DriverError, Row};

/// Set in the `connection_id` of a row that was written at the start of its branch. The session is then in the low bits.
pub(crate) const EARLY: u64 = 1 << 62;
/// The session in the row and in the payload of a branch that leaves its session when it is prepared.
pub(crate) const DETACHED: u64 = 0;
pub(crate) const SESSION_MASK: u64 = (1 << 40) - 1;

pub(crate) const SCHEMA: &str = include_str!("../../mysql/verdict_branches.sql");

/// How long a row is kept after its transaction's birth and after it was written, by the database's clock.
pub(crate) const KEEP_FOR: Duration = Duration::from_secs(6 * 3600);
const QUIET_FOR: Duration = Duration::from_millis(250);
/// Milliseconds since the epoch. Not `NOW()`: local time repeats an hour when daylight saving time ends.
pub(crate) const NOW_MS: &str = "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(3)) DIV 1000";

/// The quoted name of the table, with its database, because an application may have changed its session's database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EvidenceTable(pub(crate) String);

/// The session that holds a prepared branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    pub(crate) connection: u64,
    /// The time since the row was written.
    pub(crate) held: Duration,
    /// Whether that was at the start of the branch, and not when it was prepared.
    pub(crate) is_early: bool,
    /// False if the branch has left its session. Also if the server has been restarted since, in a later second: then the
    /// number may belong to another session.
    pub(crate) is_current: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RowStatus {
    Committed,
    NotCommitted,
    /// The row may have been deleted because of its age, or with the table.
    Expired,
}

impl EvidenceTable {
    /// `None` if the connection has no default database.
    pub(crate) fn of(connection: &impl MysqlConnection) -> Option<Self> {
        Some(Self::within(connection.database()?))
    }

    fn within(database: &str) -> Self {
        Self(format!("`{}`.verdict_branches", database.replace('`', "``")))
    }

    /// Must run in the branch, in the session that prepares it.
    pub(crate) fn insert(&self, XaName { gtrid, bqual }: &XaName, is_early: bool) -> String {
        let Self(table) = self;
        let flag = if is_early { EARLY } else { 0 };
        format!(
            "INSERT INTO {table} (gtrid, bqual, connection_id) VALUES (X'{gtrid}', X'{bqual}', CONNECTION_ID() + {flag})"
        )
    }

    /// Creates the table if it is missing, so that a user without the right to create tables can use an existing one.
    pub(crate) async fn create<C: MysqlConnection>(&self, connection: &mut C) -> Result<(), C::Error> {
        let Self(table) = self;
        let named = || SCHEMA.replacen("verdict_branches (", &format!("{table} ("), 1);
        match connection.run(&format!("SELECT 1 FROM {table} LIMIT 0")).await {
            Err(error) if error_code(&error) == Some(NO_SUCH_TABLE) => connection.run(&named()).await,
            // The table may be missing too, and SELECT cannot be granted on it until it exists.
            Err(error) if error_code(&error) == Some(TABLE_ACCESS_DENIED) => {
                drop(connection.run(&named()).await);
                Err(error)
            }
            result => result,
        }
    }

    async fn exists<C: MysqlConnection>(&self, connection: &mut C) -> Result<bool, C::Error> {
        or_missing(connection.run(&format!("SELECT 1 FROM {} LIMIT 0", self.0)).await.map(|()| true))
    }

    /// Migration tools refuse a new database that has a table. Returns whether the table exists.
    pub(crate) async fn create_unless_empty<C: MysqlConnection>(&self, connection: &mut C) -> Result<bool, C::Error> {
        if self.exists(connection).await? {
            return Ok(true);
        }
        self.create_if_quiet(connection).await
    }

    /// For a table that is known to be missing: a user who may only create it can't ask for it first.
    pub(crate) async fn create_if_quiet<C: MysqlConnection>(&self, connection: &mut C) -> Result<bool, C::Error> {
        let database = hex::encode(connection.database().unwrap_or_default());
        let count =
            format!("SELECT COUNT(*) FROM information_schema.TABLES WHERE TABLE_SCHEMA = _utf8mb4 X'{database}'");
        let before: Option<[u64; 1]> = numbers(&connection.rows(&count).await?);
        if before == Some([0]) {
            return Ok(false);
        }
        // A dump drops this table and then creates it, which fails if it was created in between. So it is created only
        // while no other table comes or goes.
        tokio::time::sleep(QUIET_FOR).await;
        if numbers(&connection.rows(&count).await?) != before {
            return self.exists(connection).await;
        }
        self.create(connection).await.map(|()| true)
    }

    /// Call this only when the branch is no longer prepared.
    pub(crate) async fn row_status<C: MysqlConnection>(
        &self,
        connection: &mut C,
        XaName { gtrid, bqual }: &XaName,
        birth_ms: u64,
    ) -> Result<RowStatus, C::Error> {
        let Self(table) = self;
        let query = format!(
            "SELECT EXISTS(SELECT 1 FROM {table} WHERE gtrid = X'{gtrid}' AND bqual = X'{bqual}'), \
             {NOW_MS}"
        );
        let Some([committed, now_ms]) = numbers(&or_missing(connection.rows(&query).await)?) else {
            return Ok(RowStatus::Expired);
        };
        Ok(match committed == 1 {
            true => RowStatus::Committed,
            false if birth_ms < now_ms.saturating_sub(millis(KEEP_FOR)) => RowStatus::Expired,
            false => RowStatus::NotCommitted,
        })
    }

    /// `None` if the branch has no row. The row of a prepared branch is visible only to uncommitted reads.
    pub(crate) async fn holder<C: MysqlConnection>(
        &self,
        connection: &mut C,
        XaName { gtrid, bqual }: &XaName,
    ) -> Result<Option<Holder>, C::Error> {
        let Self(table) = self;
        let query = format!(
            "SELECT connection_id, FLOOR(UNIX_TIMESTAMP(prepared_at)), \
             CAST(GREATEST(0, {NOW_MS} - UNIX_TIMESTAMP(prepared_at) * 1000) AS UNSIGNED) \
             FROM {table} WHERE gtrid = X'{gtrid}' AND bqual = X'{bqual}'"
        );
        connection.run("SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED").await?;
        let read = connection.rows(&query).await;
        if read.is_err() {
            // The level would apply to the next read.
            connection.run("ROLLBACK").await?;
        }
        let Some([holder, prepared_at, held_ms]) = numbers(&or_missing(read)?) else {
            return Ok(None);
        };
        let is_early = holder & EARLY != 0;
        let holder = if is_early { holder & SESSION_MASK } else { holder };
        // This session prepares no branches.
        let is_current = holder != DETACHED
            && Some(holder) != connection.session_id().map(u64::from)
            && prepared_at >= started_at(connection).await?;
        Ok(Some(Holder { connection: holder, held: Duration::from_millis(held_ms), is_early, is_current }))
    }
}

pub(crate) fn or_missing<T: Default, E: DriverError>(read: Result<T, E>) -> Result<T, E> {
    match read {
        Err(error) if error_code(&error) == Some(NO_SUCH_TABLE) => Ok(T::default()),
        read => read,
    }
}

/// The columns of the first row.
fn numbers<const N: usize>(rows: &[Row]) -> Option<[u64; N]> {
    let row = rows.first()?;
    (0..N).map(|column| row.parse(column)).collect::<Option<Vec<_>>>()?.try_into().ok()
}

/// How long the server has been running, in whole seconds.
pub(crate) async fn uptime<C: MysqlConnection>(connection: &mut C) -> Result<Duration, C::Error> {
    let rows = connection.rows("SHOW GLOBAL STATUS LIKE 'Uptime'").await?;
    Ok(Duration::from_secs(rows.first().and_then(|row| row.parse(1)).unwrap_or(0)))
}

/// The second in which the server was started, since the epoch. The clock is read before and after the uptime, because a
/// difference of seconds from two moments can be one too many.
async fn started_at<C: MysqlConnection>(connection: &mut C) -> Result<u64, C::Error> {
    const CLOCK: &str = "SELECT UNIX_TIMESTAMP()";
    loop {
        let now = numbers(&connection.rows(CLOCK).await?);
        let uptime = uptime(connection).await?.as_secs();
        if numbers(&connection.rows(CLOCK).await?) == now {
            return Ok(now.map_or(0, |[now]| now.saturating_sub(uptime)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::EvidenceTable;

    #[test]
    fn a_database_may_have_any_name() {
        assert_eq!(EvidenceTable::within("a`b").0, "`a``b`.verdict_branches");
    }
}
