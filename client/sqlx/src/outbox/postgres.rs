//! The outbox's writer and the inbox in PostgreSQL.

use sqlx::{AssertSqlSafe, Error, Executor as _, PgConnection, PgPool, Postgres, Row as _, postgres::PgRow};
use verdict_outbox::{
    Event, OpenError,
    inbox::{Database, Value},
    statements::{headers, postgres as shared},
};

use super::{InboxConnection, bind};

const UNDEFINED_TABLE: &str = "42P01";

/// The outbox of a PostgreSQL database.
#[derive(Clone, Debug)]
pub struct PgOutbox {
    lanes: u16,
}

impl PgOutbox {
    /// Opens the outbox that `verdict outbox init` has created.
    ///
    /// # Errors
    /// The tables are missing.
    pub async fn open(pool: &PgPool) -> Result<Self, OpenError> {
        match sqlx::query_scalar::<_, i64>(shared::COUNT_LANES).fetch_one(pool).await {
            Ok(0) => Err(check_visibility(pool).await.map_or_else(OpenError::Database, |()| OpenError::Missing)),
            Ok(lanes) => Ok(Self { lanes: lanes.try_into().unwrap_or(u16::MAX) }),
            Err(Error::Database(error)) if error.code().as_deref() == Some(UNDEFINED_TABLE) => Err(OpenError::Missing),
            Err(error) => Err(OpenError::Database(error.into())),
        }
    }

    /// Writes an event in a transaction or a branch. It is published if that commits. Change the object that the event is
    /// about first: its row lock keeps the events of the key in order.
    ///
    /// # Errors
    /// The server's errors.
    pub async fn add(&self, transaction: &mut PgConnection, event: &Event) -> Result<(), Error> {
        InboxConnection(&mut *transaction).require_transaction().await?;
        let may_read = transaction.fetch_one(shared::MAY_READ_LANES).await?.try_get(0)?;
        let (insert, hash) = shared::insert_event(event, may_read, self.lanes);
        let insert = sqlx::query(AssertSqlSafe(insert))
            .bind(hash)
            .bind(event.id.to_string())
            .bind(&event.topic)
            .bind(&event.key)
            .bind(event.version)
            .bind(&*event.payload)
            .bind(headers(event))
            .bind(event.xid.map(|xid| xid.as_bytes().to_vec()));
        transaction.execute(insert).await.map(drop)
    }
}

impl Database for InboxConnection<'_, PgConnection> {
    type Error = Error;

    const LOCK_EXISTING_KEY: &'static str = shared::LOCK_EXISTING_KEY;
    const FOR_UPDATE: &'static str = " FOR UPDATE";

    async fn execute(&mut self, sql: &str, values: Vec<Value>) -> Result<u64, Error> {
        if values.is_empty() {
            return self.0.execute(AssertSqlSafe(sql.to_owned())).await.map(|_| 0);
        }
        Ok(self.0.execute(bind::<Postgres>(shared::numbered(sql), values)).await?.rows_affected())
    }

    async fn insert(&mut self, sql: &str, values: Vec<Value>) -> Result<bool, Error> {
        Ok(Database::execute(self, &shared::unless_present(sql), values).await? == 1)
    }

    async fn query(&mut self, sql: &str, values: Vec<Value>) -> Result<Vec<Vec<Value>>, Error> {
        let rows = self.0.fetch_all(bind::<Postgres>(shared::numbered(sql), values)).await?;
        rows.iter().map(|row| (0..row.len()).map(|column| read_value(row, column)).collect()).collect()
    }

    async fn require_transaction(&mut self) -> Result<(), Error> {
        if Database::execute(self, shared::PROBE_TRANSACTION, Vec::new()).await.is_err() {
            Database::execute(self, shared::REFUSE_AUTOCOMMIT, Vec::new()).await?;
        }
        Ok(())
    }
}

fn read_value(row: &PgRow, column: usize) -> Result<Value, Error> {
    let number = row.try_get::<Option<i64>, _>(column).map(Value::from);
    number.or_else(|_| row.try_get(column).map(Value::Text)).or_else(|_| row.try_get(column).map(Value::Bytes))
}

/// Row-level security hides the lanes without an error.
async fn check_visibility(pool: &PgPool) -> Result<(), verdict_outbox::Error> {
    for row in pool.fetch_all(shared::CONDITIONS).await? {
        let (allows_all, advice) = shared::visibility_test(std::array::from_fn(|column| row.get(column)));
        if !pool.fetch_one(AssertSqlSafe(allows_all)).await?.try_get::<bool, _>(0)? {
            return Err(advice.into());
        }
    }
    Ok(())
}
