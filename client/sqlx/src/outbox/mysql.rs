//! The outbox's writer and the inbox in MariaDB or MySQL.

use sqlx::{
    AssertSqlSafe, Error, Executor as _, MySql, MySqlConnection, MySqlPool, Row as _,
    mysql::{MySqlDatabaseError, MySqlRow},
};
use verdict_outbox::{
    Event, OpenError,
    inbox::{Database, Value},
    statements::{headers, mysql as shared},
};

use super::{InboxConnection, bind};

/// The outbox of a MariaDB or MySQL database.
#[derive(Clone, Debug)]
pub struct MySqlOutbox {
    lanes: u16,
}

impl MySqlOutbox {
    /// Opens the outbox that `verdict outbox init` has created.
    ///
    /// # Errors
    /// The tables are missing.
    pub async fn open(pool: &MySqlPool) -> Result<Self, OpenError> {
        match sqlx::query_scalar::<_, i64>(shared::COUNT_LANES).fetch_one(pool).await {
            Ok(0) => Err(OpenError::Missing),
            Ok(lanes) => Ok(Self { lanes: lanes.try_into().unwrap_or(u16::MAX) }),
            Err(error) if has_code(&error, &[shared::NO_SUCH_TABLE]) => Err(OpenError::Missing),
            Err(error) => Err(OpenError::Database(error.into())),
        }
    }

    /// Writes an event in a transaction or a branch. It is published if that commits. Change the object that the event is
    /// about first: its row lock keeps the events of the key in order.
    ///
    /// # Errors
    /// The server's errors.
    pub async fn add(&self, transaction: &mut MySqlConnection, event: &Event) -> Result<(), Error> {
        InboxConnection(&mut *transaction).require_transaction().await?;
        let lanes = match transaction.fetch_all(shared::CURRENT_LANES).await {
            Err(error) if has_code(&error, &shared::ACCESS_DENIED) => self.lanes,
            rows => rows?.first().map_or(Ok(self.lanes), |row| row.try_get_unchecked(0))?,
        };
        let insert = sqlx::query(shared::INSERT_EVENT)
            .bind(event.lane(lanes))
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

impl Database for InboxConnection<'_, MySqlConnection> {
    type Error = Error;

    const LOCK_EXISTING_KEY: &'static str = shared::LOCK_EXISTING_KEY;
    const FOR_UPDATE: &'static str = " FOR UPDATE";

    async fn execute(&mut self, sql: &str, values: Vec<Value>) -> Result<u64, Error> {
        if values.is_empty() {
            return self.0.execute(AssertSqlSafe(sql.to_owned())).await.map(|_| 0);
        }
        Ok(self.0.execute(bind::<MySql>(sql.to_owned(), values)).await?.rows_affected())
    }

    async fn insert(&mut self, sql: &str, values: Vec<Value>) -> Result<bool, Error> {
        match Database::execute(self, sql, values).await {
            Err(error) if has_code(&error, &[shared::DUPLICATE_ENTRY]) => Ok(false),
            result => result.map(|_| true),
        }
    }

    async fn query(&mut self, sql: &str, values: Vec<Value>) -> Result<Vec<Vec<Value>>, Error> {
        let rows = self.0.fetch_all(bind::<MySql>(sql.to_owned(), values)).await?;
        rows.iter().map(|row| (0..row.len()).map(|column| read_value(row, column)).collect()).collect()
    }

    async fn require_transaction(&mut self) -> Result<(), Error> {
        if Database::execute(self, shared::PROBE_TRANSACTION, Vec::new()).await.is_err() {
            Database::execute(self, shared::REFUSE_AUTOCOMMIT, Vec::new()).await?;
        }
        Ok(())
    }
}

fn read_value(row: &MySqlRow, column: usize) -> Result<Value, Error> {
    let number = row.try_get::<Option<i64>, _>(column).map(Value::from);
    number.or_else(|_| row.try_get(column).map(Value::Bytes))
}

fn has_code(error: &Error, codes: &[u16]) -> bool {
    let error = error.as_database_error().and_then(|error| error.try_downcast_ref::<MySqlDatabaseError>());
    error.is_some_and(|error| codes.contains(&error.number()))
}
