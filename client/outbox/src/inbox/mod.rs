//! [`Inbox`]: what a consumer has applied. It is kept in the database that the consumer changes, and written in the same
//! transaction.

mod apply;
mod counts;
mod database;
mod mark;
pub mod operator;
mod parked;
mod version_records;

use std::{sync::Arc, time::Duration};

use tracing::warn;

pub use self::{
    apply::{Applied, NotApplied, Order},
    counts::Counts,
    database::{Database, Value},
};
use crate::{Message, event::micros};

/// For how long a message can come again. An inbox remembers messages for the sum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// The longest time between the first and the last attempt to deliver a message.
    pub retries: Duration,
    /// The longest time in which the consumer or the broker is down.
    pub outage: Duration,
    /// The age at which dead letters are published again, at most.
    pub redrive: Duration,
    /// The age from which messages are read again on purpose, at most.
    pub replay: Duration,
}

impl Window {
    #[must_use]
    pub fn total(&self) -> Duration {
        self.retries + self.outage + self.redrive + self.replay
    }
}

/// What a consumer has applied, in its own database.
///
/// Each method takes a transaction of the caller: `&Transaction` of `tokio_postgres` or `&mut Transaction` of `mysql_async`.
/// The crate `verdict-sqlx` adapts the transactions of sqlx.
/// For SQLite, `sqlite::Inbox` has the same methods. Acknowledge a message after the commit, whatever the method returned.
#[derive(Clone, Debug)]
pub struct Inbox {
    consumer: String,
    window: Duration,
    counters: Arc<counts::Counters>,
}

/// How far an effect outside the database has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It has not begun. Cause it, then call [`Inbox::finish_effect`].
    New,
    /// It has begun, and nothing is known about its end: a consumer died, or another one is at work.
    Interrupted,
    Finished,
}

impl Inbox {
    /// The inbox of a consumer. `Outbox::init` and `verdict outbox init` create its tables.
    pub fn new(consumer: impl Into<String>, window: Window) -> Self {
        Self { consumer: consumer.into(), window: window.total(), counters: Arc::default() }
    }

    /// Records that the transaction applies a message. Returns `false` if one has done so before: then skip the message.
    ///
    /// # Errors
    /// The database's errors. Roll the transaction back.
    pub async fn once<D: Database>(&self, mut database: D, message: &Message) -> Result<bool, D::Error> {
        database.require_transaction().await?;
        Ok(self.counters.record(self.remember(&mut database, message, true).await?))
    }

    /// Records that the transaction applies this version of a key. Returns `false` if a later one, or this one, has been
    /// applied: then skip the message. It cannot notice a producer that went back: for an event, use [`Self::newer_event`].
    ///
    /// # Errors
    /// The database's errors. Roll the transaction back.
    pub async fn newer<D: Database>(&self, mut database: D, key: &str, version: i64) -> Result<bool, D::Error> {
        database.require_transaction().await?;
        let insert = "INSERT INTO verdict_inbox_key (consumer, event_key, version) VALUES (?, ?, ?)";
        if database.insert(insert, vec![self.consumer(), key.into(), version.into()]).await? {
            return Ok(self.counters.record(true));
        }
        let update = "UPDATE verdict_inbox_key SET version = ? WHERE consumer = ? AND event_key = ? AND version < ?";
        let changed =
            database.execute(update, vec![version.into(), self.consumer(), key.into(), version.into()]).await?;
        Ok(self.counters.record(changed == 1))
    }

    /// For messages that hold the whole state. Records that the transaction applies this one, unless a later state or this one
    /// has been applied: then it returns `false`, and you skip the message.
    ///
    /// The higher version is the later state, and a message without one has version 0. If a producer went back and uses
    /// versions again, it is the message that was written later.
    ///
    /// # Errors
    /// The database's errors. Roll the transaction back.
    pub async fn newer_event<D: Database>(&self, mut database: D, message: &Message) -> Result<bool, D::Error> {
        database.require_transaction().await?;
        let database = &mut database;
        let key = message.event.key.as_str();
        let version = message.event.version.unwrap_or(0);
        let last = apply::lock_key_from(database, &self.consumer, key, version.saturating_sub(1)).await?;
        if self.is_repeat(database, message, version, last).await? {
            return Ok(self.counters.record(false));
        }
        if version <= last {
            let text = "received a new message with a known version: its producer went back";
            warn!(consumer = self.consumer, event = %message.event.id, key, version, "{text}");
            if !self.is_written_after(database, message, last).await? {
                return Ok(self.counters.record(false));
            }
        }
        self.set_version(database, key, version).await?;
        version_records::add_version_record(database, &self.consumer, message, version, last).await?;
        Ok(self.counters.record(true))
    }

    /// Records that an effect outside the database begins: a payment, an SMS. Commit before you cause it.
    ///
    /// # Errors
    /// The database's errors. Roll the transaction back.
    pub async fn begin_effect<D: Database>(&self, mut database: D, message: &Message) -> Result<Effect, D::Error> {
        if self.counters.record(self.remember(&mut database, message, false).await?) {
            return Ok(Effect::New);
        }
        let finished = "SELECT finished FROM verdict_inbox WHERE consumer = ? AND id = ?";
        let row = database.query(finished, vec![self.consumer(), message.event.id.to_string().into()]).await?;
        let finished = row.first().is_some_and(|row| row[0].integer() == 1);
        Ok(if finished { Effect::Finished } else { Effect::Interrupted })
    }

    /// Records that an effect outside the database is known to have happened.
    ///
    /// # Errors
    /// The database's errors.
    pub async fn finish_effect<D: Database>(&self, mut database: D, message: &Message) -> Result<(), D::Error> {
        let finish = "UPDATE verdict_inbox SET finished = 1 WHERE consumer = ? AND id = ?";
        database.execute(finish, vec![self.consumer(), message.event.id.to_string().into()]).await.map(drop)
    }

    /// The position up to which the consumer has applied a log that it reads by itself: an offset in Kafka, the id of an
    /// entry in Redis. 0 at first.
    ///
    /// # Errors
    /// The database's errors.
    pub async fn position<D: Database>(&self, mut database: D, log: &str) -> Result<i64, D::Error> {
        let position = "SELECT position FROM verdict_inbox_log WHERE consumer = ? AND log = ?";
        let rows = database.query(position, vec![self.consumer(), log.into()]).await?;
        Ok(rows.first().map_or(0, |row| row[0].integer()))
    }

    /// Records that the transaction applies the messages of a log from one position to another. Returns `false` if another
    /// consumer has moved the position: then roll back, and read on from the new one.
    ///
    /// # Errors
    /// The database's errors. Roll the transaction back.
    pub async fn advance<D: Database>(&self, mut database: D, log: &str, from: i64, to: i64) -> Result<bool, D::Error> {
        database.require_transaction().await?;
        let insert = "INSERT INTO verdict_inbox_log (consumer, log, position) VALUES (?, ?, ?)";
        if from == 0 && database.insert(insert, vec![self.consumer(), log.into(), to.into()]).await? {
            return Ok(true);
        }
        let update = "UPDATE verdict_inbox_log SET position = ? WHERE consumer = ? AND log = ? AND position = ?";
        Ok(database.execute(update, vec![to.into(), self.consumer(), log.into(), from.into()]).await? == 1)
    }

    /// Forgets messages that were written longer than the window before the newest applied one. Call it from time to time,
    /// in a transaction of its own. A consumer that was down for long forgets nothing before it has caught up.
    ///
    /// # Errors
    /// The database's errors.
    pub async fn clean<D: Database>(&self, mut database: D) -> Result<u64, D::Error> {
        let newest = "SELECT MAX(written_at) FROM verdict_inbox WHERE consumer = ?";
        let newest = database.query(newest, vec![self.consumer()]).await?;
        let window = i64::try_from(self.window.as_micros()).unwrap_or(i64::MAX);
        let before = newest.first().map_or(0, |row| row[0].integer()).saturating_sub(window);
        let clean = "DELETE FROM verdict_inbox WHERE consumer = ? AND written_at < ? AND finished = 1 \
                     AND id NOT IN (SELECT id FROM verdict_inbox_parked WHERE consumer = ?)";
        database.execute(clean, vec![self.consumer(), before.into(), self.consumer()]).await
    }

    fn consumer(&self) -> Value {
        self.consumer.as_str().into()
    }

    /// Returns `false` if the message was remembered before.
    async fn remember<D: Database>(
        &self,
        database: &mut D,
        message: &Message,
        finished: bool,
    ) -> Result<bool, D::Error> {
        let insert = "INSERT INTO verdict_inbox (consumer, id, written_at, finished) VALUES (?, ?, ?, ?)";
        let id = message.event.id.to_string();
        let written_at = micros(message.written_at);
        database.insert(insert, vec![self.consumer(), id.into(), written_at.into(), i64::from(finished).into()]).await
    }
}
