//! [`Inbox::apply`]: applies messages in an order, and sets aside those that can't be applied now.

use std::collections::BTreeMap;

use bytes::Bytes;
use tracing::warn;

use super::{
    Inbox,
    database::{Database, Value},
    mark::{BLOCKED, LOWEST_VERSION, Mark},
};
use crate::{
    Message,
    event::micros,
    headers::{from_headers, to_headers},
    relay::BEHIND,
};

/// Why a message is parked that was not refused: those before it have not arrived.
pub(super) const EARLY: &str = "early";

/// Where reading the parked messages of a key begins.
const FIRST: (i64, String) = (i64::MIN, String::new());

/// In which order a consumer applies the messages of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// In any order. A refused message holds back no other.
    Any,
    /// As they arrive. A refused message holds back the later ones of its key.
    Arrival,
    /// By their version: 1, 2, 3 … A message that arrives early is parked until those before it are applied.
    Version,
}

/// What [`Inbox::apply`] has done with a message. Commit and acknowledge it in each case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// The handler has applied it.
    Now,
    /// It was applied or parked before.
    Before,
    /// It was refused, or waits for an earlier message of its key.
    Parked,
}

/// Why a handler has not applied a message. Errors of the database become [`Self::Failed`] with `?`.
#[derive(Debug)]
pub enum NotApplied<E> {
    /// It can't be applied as things are. What the handler has changed is undone, and the message is parked for a person.
    Refused(String),
    /// Roll the transaction back. The broker delivers the message again.
    Failed(E),
}

impl<E> NotApplied<E> {
    pub fn refused(reason: impl Into<String>) -> Self {
        Self::Refused(reason.into())
    }
}

impl<E> From<E> for NotApplied<E> {
    fn from(error: E) -> Self {
        Self::Failed(error)
    }
}

/// A message that was set aside.
struct Parked {
    id: String,
    /// The error tells how the row is damaged. Such a row holds back others as a refused message does.
    message: Result<Message, String>,
    order: Order,
    /// Grows with each message of a key. The version, if that is the order.
    place: i64,
    reason: String,
    /// An operator has requested that it is applied.
    released: bool,
}

impl Inbox {
    /// Applies a message with `handler`, in the caller's transaction, once and in this order. If earlier messages of its key
    /// were missing and this is the last of them, the handler gets the parked ones that follow too.
    ///
    /// # Errors
    /// The database's errors, of the handler too. Roll the transaction back. A handler that ends the transaction, as DDL
    /// does in MariaDB and MySQL, blocks its message: each later call for it fails. See "Blocked messages" in docs/outbox.md.
    pub async fn apply<D: Database>(
        &self,
        mut database: D,
        message: &Message,
        order: Order,
        mut handler: impl AsyncFnMut(&mut D, &Message) -> Result<(), NotApplied<D::Error>>,
    ) -> Result<Applied, D::Error> {
        database.require_transaction().await?;
        let database = &mut database;
        let key = message.event.key.as_str();
        if let (Order::Version, Some(version)) = (order, message.event.version.filter(|version| *version >= 1)) {
            return self.apply_version(database, message, version, &mut handler).await;
        }
        if order == Order::Arrival {
            lock_key(database, &self.consumer, key).await?;
        }
        if !self.mark(database, message, Mark::Id).await? {
            if self.is_blocked(database, message).await? {
                return self.fail_blocked(database, message).await;
            }
            return Ok(self.count_repeat());
        }
        let applied = if order == Order::Version {
            self.park(database, message, Order::Any, "the message has no version of 1 or more").await?
        } else if order == Order::Arrival && self.next_parked(database, key, &FIRST).await?.is_some() {
            self.park(database, message, order, BEHIND).await?
        } else if let Err(reason) = self.run(database, message, Mark::Id, &mut handler).await? {
            self.park(database, message, order, &reason).await?
        } else {
            self.counters.record(true);
            Applied::Now
        };
        self.unmark_id(database, message).await?;
        Ok(applied)
    }

    async fn apply_version<D: Database>(
        &self,
        database: &mut D,
        message: &Message,
        version: i64,
        handler: &mut impl AsyncFnMut(&mut D, &Message) -> Result<(), NotApplied<D::Error>>,
    ) -> Result<Applied, D::Error> {
        let key = message.event.key.as_str();
        let last = lock_key(database, &self.consumer, key).await?;
        if last < LOWEST_VERSION {
            return self.fail_blocked(database, message).await;
        }
        if version <= last {
            return Ok(self.count_repeat());
        }
        match self.parked_reason(database, message).await?.as_deref() {
            Some(BLOCKED) => return self.fail_blocked(database, message).await,
            Some(_) => return Ok(self.count_repeat()),
            None => {}
        }
        if version > last + 1 {
            return self.park(database, message, Order::Version, EARLY).await;
        }
        if let Err(reason) = self.run(database, message, Mark::Key, handler).await? {
            return self.park(database, message, Order::Version, &reason).await;
        }
        self.set_version(database, key, version).await?;
        self.apply_parked(database, key, version, handler).await?;
        self.counters.record(true);
        Ok(Applied::Now)
    }

    /// Runs the handler. If it refuses the message, undoes what it has changed and returns the reason.
    async fn run<D: Database>(
        &self,
        database: &mut D,
        message: &Message,
        mark: Mark,
        handler: &mut impl AsyncFnMut(&mut D, &Message) -> Result<(), NotApplied<D::Error>>,
    ) -> Result<Result<(), String>, D::Error> {
        database.execute("SAVEPOINT verdict_inbox", Vec::new()).await?;
        if matches!(mark, Mark::Key | Mark::Parked) {
            self.mark(database, message, mark).await?;
        }
        let (end, ran) = match handler(database, message).await {
            Ok(()) => ("RELEASE SAVEPOINT verdict_inbox", Ok(())),
            Err(NotApplied::Refused(reason)) => {
                let is_reserved = [BEHIND, EARLY, BLOCKED].contains(&reason.as_str());
                let reason = if is_reserved { format!("refused: {reason}") } else { reason };
                ("ROLLBACK TO SAVEPOINT verdict_inbox", Err(reason))
            }
            Err(NotApplied::Failed(error)) => {
                // It fails if the transaction has ended. The handler's error matters more.
                drop(self.forget(database, message, mark).await);
                return Err(error);
            }
        };
        let ended = database.execute(end, Vec::new()).await;
        if ended.is_err() {
            // It fails too if the transaction has failed, or the connection is lost.
            drop(self.mark_again(database, message, mark).await);
        }
        ended.map(|_| ran)
    }

    fn count_repeat(&self) -> Applied {
        self.counters.record(false);
        Applied::Before
    }

    /// Applies the parked messages that an operator has released with `verdict inbox redrive` or `skip`, and those that they
    /// held back. Call it from time to time, in a transaction of its own. Returns the number of applied messages.
    ///
    /// # Errors
    /// The database's errors, of the handler too. Roll the transaction back.
    pub async fn apply_released<D: Database>(
        &self,
        mut database: D,
        mut handler: impl AsyncFnMut(&mut D, &Message) -> Result<(), NotApplied<D::Error>>,
    ) -> Result<u64, D::Error> {
        database.require_transaction().await?;
        let keys = "SELECT DISTINCT event_key FROM verdict_inbox_parked WHERE consumer = ? AND released = 1 \
                    ORDER BY event_key LIMIT 100";
        let mut applied = 0;
        for row in database.query(keys, vec![self.consumer()]).await? {
            let last = lock_key(&mut database, &self.consumer, row[0].text()).await?;
            applied += self.apply_parked(&mut database, row[0].text(), last, &mut handler).await?;
        }
        Ok(applied)
    }

    /// Applies the parked messages of a locked key whose turn it is. `last` is its version.
    async fn apply_parked<D: Database>(
        &self,
        database: &mut D,
        key: &str,
        mut last: i64,
        handler: &mut impl AsyncFnMut(&mut D, &Message) -> Result<(), NotApplied<D::Error>>,
    ) -> Result<u64, D::Error> {
        let mut applied = 0;
        let mut cursor = FIRST;
        let mut is_held_back = false;
        while let Some(parked) = self.next_parked(database, key, &cursor).await? {
            let place = parked.place;
            let id = parked.id;
            cursor = (place, id.clone());
            // Another message had the same version.
            let is_old = parked.order == Order::Version && place <= last;
            let is_next = match parked.order {
                Order::Any => parked.released,
                Order::Arrival => parked.released || parked.reason == BEHIND,
                Order::Version => is_old || place == last + 1 && (parked.released || parked.reason == EARLY),
            };
            if !is_next {
                if parked.order == Order::Any {
                    continue;
                }
                is_held_back = true;
                break;
            }
            let ran = match parked.message {
                _ if is_old => Ok(()),
                // A redrive of all keys must not repeat its work.
                Ok(message) if parked.reason == BLOCKED => {
                    self.log_blocked(&message);
                    Err(parked.reason)
                }
                Ok(message) => self.run(database, &message, Mark::Parked, handler).await?,
                Err(error) => {
                    warn!(consumer = self.consumer, event = id, key, error, "a row of verdict_inbox_parked is damaged");
                    Err(format!("its row is damaged, repair or skip it: {error}"))
                }
            };
            if let Err(reason) = ran {
                let update = "UPDATE verdict_inbox_parked SET reason = ?, released = 0 WHERE consumer = ? AND id = ?";
                database.execute(update, vec![reason.into(), self.consumer(), id.into()]).await?;
                if parked.order == Order::Any {
                    continue;
                }
                is_held_back = true;
                break;
            }
            let delete = "DELETE FROM verdict_inbox_parked WHERE consumer = ? AND id = ?";
            database.execute(delete, vec![self.consumer(), id.into()]).await?;
            if parked.order == Order::Version && !is_old {
                last = place;
                self.set_version(database, key, last).await?;
            }
            if !is_old {
                applied += 1;
                self.counters.record(true);
            }
        }
        if is_held_back {
            // They follow the one that holds them back. Until then this key must not keep others from their turn.
            let update =
                "UPDATE verdict_inbox_parked SET released = 0 WHERE consumer = ? AND event_key = ? AND released = 1";
            database.execute(update, vec![self.consumer(), key.into()]).await?;
        }
        Ok(applied)
    }

    async fn set_version<D: Database>(&self, database: &mut D, key: &str, version: i64) -> Result<(), D::Error> {
        let update = "UPDATE verdict_inbox_key SET version = ? WHERE consumer = ? AND event_key = ?";
        database.execute(update, vec![version.into(), self.consumer(), key.into()]).await.map(drop)
    }

    async fn parked_reason<D: Database>(
        &self,
        database: &mut D,
        message: &Message,
    ) -> Result<Option<String>, D::Error> {
        let parked = format!("SELECT reason FROM verdict_inbox_parked WHERE consumer = ? AND id = ?{}", D::FOR_UPDATE);
        let values = vec![self.consumer(), message.event.id.to_string().into()];
        Ok(database.query(&parked, values).await?.first().map(|row| row[0].text().to_owned()))
    }

    async fn park<D: Database>(
        &self,
        database: &mut D,
        message: &Message,
        order: Order,
        reason: &str,
    ) -> Result<Applied, D::Error> {
        let key = message.event.key.as_str();
        let place = match (order, message.event.version) {
            (Order::Version, Some(version)) => version,
            _ => {
                lock_key(database, &self.consumer, key).await?;
                self.last_place(database, key).await? + 1
            }
        };
        if reason != BEHIND && reason != EARLY {
            warn!(consumer = self.consumer, event = %message.event.id, key, reason, "parked a message that was refused");
        }
        let headers: BTreeMap<_, _> = to_headers(message).into_iter().collect();
        let insert = "INSERT INTO verdict_inbox_parked \
                      (consumer, id, event_key, place, apply_order, topic, payload, headers, reason, released, parked_at) \
                      VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, 0, ?)";
        let values = vec![
            self.consumer(),
            message.event.id.to_string().into(),
            key.into(),
            place.into(),
            (order as i64).into(),
            message.event.topic.as_str().into(),
            Value::Bytes(message.event.payload.to_vec()),
            // Maps of strings can always be written.
            serde_json::to_string(&headers).unwrap_or_default().into(),
            reason.into(),
            micros(std::time::SystemTime::now()).into(),
        ];
        database.insert(insert, values).await?;
        Ok(Applied::Parked)
    }

    async fn last_place<D: Database>(&self, database: &mut D, key: &str) -> Result<i64, D::Error> {
        let last = format!(
            "SELECT place FROM verdict_inbox_parked WHERE consumer = ? AND event_key = ? ORDER BY place DESC LIMIT 1{}",
            D::FOR_UPDATE
        );
        let rows = database.query(&last, vec![self.consumer(), key.into()]).await?;
        Ok(rows.first().map_or(0, |row| row[0].integer()))
    }

    /// The first parked message of a key behind this place and id.
    async fn next_parked<D: Database>(
        &self,
        database: &mut D,
        key: &str,
        (place, id): &(i64, String),
    ) -> Result<Option<Parked>, D::Error> {
        let next = format!(
            "SELECT id, place, apply_order, reason, released, payload, headers FROM verdict_inbox_parked \
             WHERE consumer = ? AND event_key = ? AND (place > ? OR place = ? AND id > ?) ORDER BY place, id LIMIT 1{}",
            D::FOR_UPDATE
        );
        let values = vec![self.consumer(), key.into(), (*place).into(), (*place).into(), id.as_str().into()];
        let rows = database.query(&next, values).await?;
        let Some([id, place, order, reason, released, payload, headers]) = rows.first().map(Vec::as_slice) else {
            return Ok(None);
        };
        let order =
            [Order::Any, Order::Arrival, Order::Version].into_iter().find(|known| *known as i64 == order.integer());
        Ok(Some(Parked {
            id: id.text().to_owned(),
            message: order.ok_or_else(|| "unknown apply_order".to_owned()).and_then(|_| read_message(headers, payload)),
            order: order.unwrap_or(Order::Arrival),
            place: place.integer(),
            reason: reason.text().to_owned(),
            released: released.integer() == 1,
        }))
    }
}

fn read_message(headers: &Value, payload: &Value) -> Result<Message, String> {
    let headers: BTreeMap<String, String> =
        serde_json::from_str(headers.text()).map_err(|error| format!("headers: {error}"))?;
    let headers = headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let payload = match payload {
        Value::Bytes(bytes) => bytes.as_slice(),
        Value::Text(text) => text.as_bytes(),
        Value::Null | Value::Integer(_) => return Err("the payload is neither bytes nor text".to_owned()),
    };
    from_headers(headers, Bytes::copy_from_slice(payload)).map_err(|error| error.to_string())
}

/// Locks a key, so that one consumer at a time works on it. Returns the last applied version.
pub(super) async fn lock_key<D: Database>(database: &mut D, consumer: &str, key: &str) -> Result<i64, D::Error> {
    let lock = "INSERT INTO verdict_inbox_key (consumer, event_key, version) VALUES (?, ?, 0) ";
    database.execute(&format!("{lock}{}", D::LOCK_EXISTING_KEY), vec![consumer.into(), key.into()]).await?;
    let version =
        format!("SELECT version FROM verdict_inbox_key WHERE consumer = ? AND event_key = ?{}", D::FOR_UPDATE);
    let rows = database.query(&version, vec![consumer.into(), key.into()]).await?;
    Ok(rows.first().map_or(0, |row| row[0].integer()))
}
