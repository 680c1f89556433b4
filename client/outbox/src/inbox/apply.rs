//! [`Inbox::apply`]: applies messages in an order, and sets aside those that can't be applied now.

use tracing::warn;

use super::{
    Inbox,
    database::Database,
    mark::{BLOCKED, LOWEST_VERSION, Mark},
    parked::{EARLY, Parked, WENT_BACK, next_place, parked_at, unpark},
    version_records::add_version_record,
};
use crate::{Message, relay::BEHIND};

/// In which order a consumer applies the messages of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// In any order. A refused message holds back no other.
    Any,
    /// As they arrive. A refused message holds back the later ones of its key.
    Arrival,
    /// By their version: 1, 2, 3 … A message that arrives early is parked until those before it are applied. So is
    /// a new message with a known version, until an operator decides: its producer went back in time.
    Version,
}

/// What [`Inbox::apply`] has done with a message. Commit and acknowledge it in each case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// The handler has applied it.
    Now,
    /// It was applied or parked before.
    Before,
    /// It was refused, waits for an earlier message of its key, or has the version of another message.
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
        } else if order == Order::Arrival && next_place(database, &self.consumer, key, i64::MIN).await?.is_some() {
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
        if self.is_repeat(database, message, version, last).await? {
            return Ok(self.count_repeat());
        }
        let mut same_version = parked_at(database, &self.consumer, key, version).await?;
        same_version.retain(|parked| parked.order == Order::Version);
        match same_version.iter().find(|parked| parked.id == message.event.id.to_string()) {
            Some(own) if own.reason == BLOCKED => return self.fail_blocked(database, message).await,
            Some(_) => return Ok(self.count_repeat()),
            None => {}
        }
        if version <= last {
            // Later versions would be applied over the gap. So the key goes back with its producer, and they are early.
            self.set_version(database, key, version - 1).await?;
            return self.park(database, message, Order::Version, WENT_BACK).await;
        }
        if !same_version.is_empty() {
            return self.park(database, message, Order::Version, WENT_BACK).await;
        }
        if version > last + 1 {
            return self.park(database, message, Order::Version, EARLY).await;
        }
        if let Err(reason) = self.run(database, message, Mark::Key, handler).await? {
            return self.park(database, message, Order::Version, &reason).await;
        }
        self.set_version(database, key, version).await?;
        add_version_record(database, &self.consumer, message, version, last).await?;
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
                let is_reserved = [BEHIND, EARLY, BLOCKED, WENT_BACK].contains(&reason.as_str());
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
        let mut place = i64::MIN;
        while let Some(next) = next_place(database, &self.consumer, key, place).await? {
            place = next;
            for mut parked in parked_at(database, &self.consumer, key, place).await? {
                if parked.order == Order::Version && place <= last {
                    last = place - 1;
                    self.go_back_to(database, key, &mut parked).await?;
                }
                if parked.is_due(last) && self.retry(database, key, &parked, handler).await? {
                    applied += 1;
                    if parked.order == Order::Version {
                        last = place;
                    }
                } else if parked.order != Order::Any {
                    // The others follow this one. Until then the key must not keep other keys from their turn.
                    let update = "UPDATE verdict_inbox_parked SET released = 0 \
                                  WHERE consumer = ? AND event_key = ? AND released = 1";
                    database.execute(update, vec![self.consumer(), key.into()]).await?;
                    return Ok(applied);
                }
            }
        }
        Ok(applied)
    }

    /// Another message has taken the version of a parked one. Makes that version the next again, for an operator to decide.
    async fn go_back_to<D: Database>(&self, database: &mut D, key: &str, parked: &mut Parked) -> Result<(), D::Error> {
        self.set_version(database, key, parked.place - 1).await?;
        if parked.reason == EARLY && !parked.released {
            warn!(consumer = self.consumer, event = parked.id, key, reason = WENT_BACK, "parked a message");
            WENT_BACK.clone_into(&mut parked.reason);
            self.park_again(database, &parked.id, WENT_BACK).await?;
        }
        Ok(())
    }

    /// Runs the handler for a parked message. Returns `false` if the message stays parked.
    async fn retry<D: Database>(
        &self,
        database: &mut D,
        key: &str,
        parked: &Parked,
        handler: &mut impl AsyncFnMut(&mut D, &Message) -> Result<(), NotApplied<D::Error>>,
    ) -> Result<bool, D::Error> {
        let ran = match &parked.message {
            // A redrive of all keys must not repeat its work.
            Ok(message) if parked.reason == BLOCKED => {
                self.log_blocked(message);
                Err(BLOCKED.to_owned())
            }
            Ok(message) => self.run(database, message, Mark::Parked, handler).await?.map(|()| message),
            Err(error) => {
                warn!(
                    consumer = self.consumer,
                    event = parked.id,
                    key,
                    error,
                    "a row of verdict_inbox_parked is damaged"
                );
                Err(format!("its row is damaged, repair or skip it: {error}"))
            }
        };
        let message = match ran {
            Ok(message) => message,
            Err(reason) => return self.park_again(database, &parked.id, &reason).await.map(|()| false),
        };
        unpark(database, &self.consumer, &parked.id).await?;
        if parked.order == Order::Version {
            self.set_version(database, key, parked.place).await?;
            add_version_record(database, &self.consumer, message, parked.place, parked.place - 1).await?;
        }
        Ok(self.counters.record(true))
    }

    pub(super) async fn set_version<D: Database>(
        &self,
        database: &mut D,
        key: &str,
        version: i64,
    ) -> Result<(), D::Error> {
        let update = "UPDATE verdict_inbox_key SET version = ? WHERE consumer = ? AND event_key = ?";
        database.execute(update, vec![version.into(), self.consumer(), key.into()]).await.map(drop)
    }
}

/// Locks a key, so that one consumer at a time works on it. Returns the last applied version.
pub(super) async fn lock_key<D: Database>(database: &mut D, consumer: &str, key: &str) -> Result<i64, D::Error> {
    lock_key_from(database, consumer, key, 0).await
}

/// The same, and a new key gets the version `initial`.
pub(super) async fn lock_key_from<D: Database>(
    database: &mut D,
    consumer: &str,
    key: &str,
    initial: i64,
) -> Result<i64, D::Error> {
    let lock = format!(
        "INSERT INTO verdict_inbox_key (consumer, event_key, version) VALUES (?, ?, ?) {}",
        D::LOCK_EXISTING_KEY
    );
    database.execute(&lock, vec![consumer.into(), key.into(), initial.into()]).await?;
    let version =
        format!("SELECT version FROM verdict_inbox_key WHERE consumer = ? AND event_key = ?{}", D::FOR_UPDATE);
    let rows = database.query(&version, vec![consumer.into(), key.into()]).await?;
    Ok(rows.first().map_or(0, |row| row[0].integer()))
}
