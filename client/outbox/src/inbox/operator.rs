//! What operators see and change in the inboxes of a database. `verdict inbox` uses it. Changes need a transaction.

use std::{collections::BTreeMap, time::SystemTime};

use serde::Serialize;

use super::{
    apply::{Order, lock_key},
    database::Database,
    parked::{EARLY, Parked, next_place, parked_at, unpark},
    version_records::add_version_record,
};
use crate::{event::micros, relay::BEHIND};

/// A message that a consumer has set aside.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ParkedMessage {
    pub consumer: String,
    pub id: String,
    pub topic: String,
    pub key: String,
    pub reason: String,
    pub parked_seconds: f64,
    /// The consumer is about to apply it.
    pub released: bool,
}

/// What a key goes on without.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Skipped {
    /// The message with this id, which was refused or has the version of another one. It is deleted.
    Refused(String),
    /// Messages up to this version, which have not arrived. If they arrive now, they have no effect.
    MissingUpTo(i64),
    /// Nothing: what held the key back is gone already, and the consumer is about to go on.
    Nothing,
}

/// The parked messages of all consumers, the first ones first.
///
/// # Errors
/// The database's errors.
pub async fn parked<D: Database>(mut database: D, limit: u32) -> Result<Vec<ParkedMessage>, D::Error> {
    let parked = "SELECT consumer, id, topic, event_key, reason, parked_at, released FROM verdict_inbox_parked \
                  ORDER BY consumer, event_key, place, parked_at LIMIT ?";
    let now = micros(SystemTime::now());
    let rows = database.query(parked, vec![i64::from(limit).into()]).await?;
    let message = |row: &Vec<super::Value>| ParkedMessage {
        consumer: row[0].text().to_owned(),
        id: row[1].text().to_owned(),
        topic: row[2].text().to_owned(),
        key: row[3].text().to_owned(),
        reason: row[4].text().to_owned(),
        parked_seconds: std::time::Duration::from_micros((now - row[5].integer()).try_into().unwrap_or(0))
            .as_secs_f64(),
        released: row[6].integer() == 1,
    };
    Ok(rows.iter().map(message).collect())
}

/// Requests that a consumer applies the parked messages of a key, or of all keys. Returns their number.
///
/// # Errors
/// The database's errors.
pub async fn release<D: Database>(mut database: D, consumer: &str, key: Option<&str>) -> Result<u64, D::Error> {
    let release = "UPDATE verdict_inbox_parked SET released = 1 WHERE released = 0 AND consumer = ?";
    match key {
        Some(key) => {
            let of_key = format!("{release} AND event_key = ?");
            database.execute(&of_key, vec![consumer.into(), key.into()]).await
        }
        None => database.execute(release, vec![consumer.into()]).await,
    }
}

/// Lets a key go on without what holds it back: its refused message, or those that have not arrived. Returns `None` if
/// nothing of the key is parked.
///
/// # Errors
/// The database's errors.
pub async fn skip<D: Database>(mut database: D, consumer: &str, key: &str) -> Result<Option<Skipped>, D::Error> {
    let database = &mut database;
    let last = lock_key(database, consumer, key).await?;
    let Some(first) = first_parked(database, consumer, key).await? else { return Ok(None) };
    let skipped = match first.reason.as_str() {
        BEHIND => Skipped::Nothing,
        EARLY => Skipped::MissingUpTo(first.place - 1),
        _ => {
            unpark(database, consumer, &first.id).await?;
            Skipped::Refused(first.id)
        }
    };
    if first.order == Order::Version {
        let applied = if first.reason == EARLY { first.place - 1 } else { first.place };
        let update = "UPDATE verdict_inbox_key SET version = ? WHERE consumer = ? AND event_key = ?";
        database.execute(update, vec![applied.max(last).into(), consumer.into(), key.into()]).await?;
        // Without a version record, the deleted message would be parked again if the broker repeats it.
        if let (Skipped::Refused(_), Ok(message)) = (&skipped, &first.message) {
            add_version_record(database, consumer, message, first.place, last).await?;
        }
    }
    // The consumer looks for released messages, and goes on with those behind them.
    if first.order != Order::Any
        && let Some(next) = first_parked(database, consumer, key).await?
    {
        let release = "UPDATE verdict_inbox_parked SET released = 1 WHERE consumer = ? AND id = ?";
        database.execute(release, vec![consumer.into(), next.id.into()]).await?;
    }
    Ok(Some(skipped))
}

async fn first_parked<D: Database>(database: &mut D, consumer: &str, key: &str) -> Result<Option<Parked>, D::Error> {
    let Some(place) = next_place(database, consumer, key, i64::MIN).await? else { return Ok(None) };
    Ok(parked_at(database, consumer, key, place).await?.into_iter().next())
}

/// The parked messages of one consumer.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ParkedCount {
    pub consumer: String,
    pub messages: i64,
    pub oldest_seconds: f64,
}

/// Counts the parked messages of each consumer that has some.
///
/// # Errors
/// The database's errors.
pub async fn count_parked<D: Database>(mut database: D) -> Result<Vec<ParkedCount>, D::Error> {
    let count = "SELECT consumer, COUNT(*), MIN(parked_at) FROM verdict_inbox_parked GROUP BY consumer";
    let rows = database.query(count, Vec::new()).await?;
    let counts = rows.iter().map(|row| ParkedCount {
        consumer: row[0].text().to_owned(),
        messages: row[1].integer(),
        oldest_seconds: crate::from_micros(row[2].integer()).elapsed().unwrap_or_default().as_secs_f64(),
    });
    Ok(counts.collect())
}

/// Counts the messages that each consumer remembers. Pass a connection outside a transaction: the count takes many short
/// statements, because a long one would block the writers of a SQLite database that is not in WAL mode.
///
/// # Errors
/// The database's errors.
pub async fn count_rows<D: Database>(mut database: D) -> Result<BTreeMap<String, i64>, D::Error> {
    const PAGE: i64 = 5_000;
    let first = "SELECT consumer FROM verdict_inbox ORDER BY consumer LIMIT 1";
    let next = "SELECT consumer FROM verdict_inbox WHERE consumer > ? ORDER BY consumer LIMIT 1";
    let page = "SELECT COUNT(*), COALESCE(MAX(id), '') FROM \
                (SELECT id FROM verdict_inbox WHERE consumer = ? AND id > ? ORDER BY id LIMIT ?) ids";
    let mut counts = BTreeMap::new();
    let mut found = database.query(first, Vec::new()).await?;
    while let Some(consumer) = found.into_iter().flatten().next() {
        let mut rows = 0;
        let mut after = super::Value::from("");
        while let Some(row) = database.query(page, vec![consumer.clone(), after, PAGE.into()]).await?.pop() {
            rows += row[0].integer();
            if row[0].integer() < PAGE {
                break;
            }
            after = row[1].clone();
            // SQLite's futures never yield.
            tokio::task::yield_now().await;
        }
        counts.insert(consumer.text().to_owned(), rows);
        found = database.query(next, vec![consumer]).await?;
    }
    Ok(counts)
}
