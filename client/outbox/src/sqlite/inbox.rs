//! [`Inbox`] in SQLite.

use futures_util::FutureExt as _;
use rusqlite::{Connection, Error, Result, types::Value as SqliteValue};

use crate::{
    Message,
    inbox::{Applied, Counts, Database, Effect, Inbox as AsyncInbox, NotApplied, Order, Value, Window},
};

/// What a consumer has applied, in its own database. See [`crate::Inbox`], which has the same methods for other databases.
#[derive(Clone, Debug)]
pub struct Inbox(AsyncInbox);

#[allow(clippy::missing_errors_doc, reason = "they return SQLite's errors")]
impl Inbox {
    /// The inbox of a consumer. [`Outbox::init`](super::Outbox::init) creates its tables.
    pub fn new(consumer: impl Into<String>, window: Window) -> Self {
        Self(AsyncInbox::new(consumer, window))
    }

    /// See [`crate::Inbox::once`].
    pub fn once(&self, transaction: &Connection, message: &Message) -> Result<bool> {
        ready(self.0.once(Blocking(transaction), message))
    }

    /// See [`crate::Inbox::newer`].
    pub fn newer(&self, transaction: &Connection, key: &str, version: i64) -> Result<bool> {
        ready(self.0.newer(Blocking(transaction), key, version))
    }

    /// See [`crate::Inbox::newer_event`].
    pub fn newer_event(&self, transaction: &Connection, message: &Message) -> Result<bool> {
        ready(self.0.newer_event(Blocking(transaction), message))
    }

    /// See [`crate::Inbox::apply`].
    pub fn apply(
        &self,
        transaction: &Connection,
        message: &Message,
        order: Order,
        mut handler: impl FnMut(&Connection, &Message) -> Result<(), NotApplied<Error>>,
    ) -> Result<Applied> {
        let handler = async |database: &mut Blocking<'_>, message: &Message| handler(database.0, message);
        ready(self.0.apply(Blocking(transaction), message, order, handler))
    }

    /// See [`crate::Inbox::apply_released`].
    pub fn apply_released(
        &self,
        transaction: &Connection,
        mut handler: impl FnMut(&Connection, &Message) -> Result<(), NotApplied<Error>>,
    ) -> Result<u64> {
        let handler = async |database: &mut Blocking<'_>, message: &Message| handler(database.0, message);
        ready(self.0.apply_released(Blocking(transaction), handler))
    }

    /// See [`crate::Inbox::begin_effect`].
    pub fn begin_effect(&self, transaction: &Connection, message: &Message) -> Result<Effect> {
        ready(self.0.begin_effect(Blocking(transaction), message))
    }

    /// See [`crate::Inbox::finish_effect`].
    pub fn finish_effect(&self, transaction: &Connection, message: &Message) -> Result<()> {
        ready(self.0.finish_effect(Blocking(transaction), message))
    }

    /// See [`crate::Inbox::position`].
    pub fn position(&self, transaction: &Connection, log: &str) -> Result<i64> {
        ready(self.0.position(Blocking(transaction), log))
    }

    /// See [`crate::Inbox::advance`].
    pub fn advance(&self, transaction: &Connection, log: &str, from: i64, to: i64) -> Result<bool> {
        ready(self.0.advance(Blocking(transaction), log, from, to))
    }

    /// See [`crate::Inbox::counts`].
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.0.counts()
    }

    /// See [`crate::Inbox::metrics`].
    #[must_use]
    pub fn metrics(inboxes: &[&Self]) -> String {
        AsyncInbox::metrics(&inboxes.iter().map(|inbox| &inbox.0).collect::<Vec<_>>())
    }

    /// See [`crate::Inbox::clean`].
    pub fn clean(&self, transaction: &Connection) -> Result<u64> {
        ready(self.0.clean(Blocking(transaction)))
    }
}

fn ready<T>(future: impl Future<Output = T>) -> T {
    future.now_or_never().expect("SQLite blocks instead of waiting")
}

/// A connection to SQLite as [`Database`]. Its futures are ready at once.
#[derive(Debug)]
pub struct Blocking<'a>(pub &'a Connection);

impl Database for Blocking<'_> {
    type Error = Error;

    const LOCK_EXISTING_KEY: &'static str =
        "ON CONFLICT (consumer, event_key) DO UPDATE SET version = verdict_inbox_key.version";
    const FOR_UPDATE: &'static str = "";

    async fn execute(&mut self, sql: &str, values: Vec<Value>) -> Result<u64> {
        Ok(self.0.prepare_cached(sql)?.execute(parameters(values))? as u64)
    }

    async fn require_transaction(&mut self) -> Result<()> {
        super::require_transaction(self.0)
    }

    async fn insert(&mut self, sql: &str, values: Vec<Value>) -> Result<bool> {
        Ok(self.execute(&format!("{sql} ON CONFLICT DO NOTHING"), values).await? == 1)
    }

    async fn query(&mut self, sql: &str, values: Vec<Value>) -> Result<Vec<Vec<Value>>> {
        let mut statement = self.0.prepare_cached(sql)?;
        let columns = statement.column_count();
        let mut rows = statement.query(parameters(values))?;
        let mut found = Vec::new();
        while let Some(row) = rows.next()? {
            let value = |column| row.get(column).map(read_value);
            found.push((0..columns).map(value).collect::<Result<_>>()?);
        }
        Ok(found)
    }
}

fn parameters(values: Vec<Value>) -> rusqlite::ParamsFromIter<Vec<SqliteValue>> {
    let value = |value| match value {
        Value::Null => SqliteValue::Null,
        Value::Integer(value) => SqliteValue::Integer(value),
        Value::Text(value) => SqliteValue::Text(value),
        Value::Bytes(value) => SqliteValue::Blob(value),
    };
    rusqlite::params_from_iter(values.into_iter().map(value).collect())
}

fn read_value(value: SqliteValue) -> Value {
    match value {
        SqliteValue::Integer(value) => Value::Integer(value),
        SqliteValue::Text(value) => Value::Text(value),
        SqliteValue::Blob(value) => Value::Bytes(value),
        SqliteValue::Null | SqliteValue::Real(_) => Value::Null,
    }
}
