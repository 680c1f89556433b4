//! Version records: which message had which version of a key.
//!
//! A producer whose database goes back in time uses versions again, so a known version does not prove a repeat. Each applied
//! version therefore gets a row in `verdict_inbox`. [`Inbox::clean`] deletes it like any id, except that of a key's latest
//! version. A message without a record is compared with that one by its time. All SDKs use these ids and rules.

use sha2::{Digest as _, Sha256};
use tracing::warn;

use super::{Inbox, database::Database};
use crate::{Message, event::micros};

/// In `verdict_inbox.finished`, for the latest version of a key. No release cleans such a row.
const KEPT: i64 = 3;
/// An id has digits for the key, the version and the message, in this order. So the records of a key sort by version.
const KEY_DIGITS: usize = 15;
const VERSION_DIGITS: usize = 16;
const MESSAGE_DIGITS: usize = 5;
/// In PostgreSQL an event has the time at which its transaction began, so it can seem newer than a higher version. A lead
/// of less than this proves nothing.
const OVERLAP_MICROS: i64 = 60_000_000;

/// A row of `verdict_inbox` for one version of a key.
#[derive(PartialEq, Eq)]
struct VersionRecord {
    id: String,
    written_at: i64,
}

impl VersionRecord {
    fn of(message: &Message, version: i64) -> Self {
        let id = prefix(&message.event.key, version) + &digest(&message.event.id.to_string(), MESSAGE_DIGITS);
        Self { id, written_at: micros(message.written_at) }
    }

    fn has_same_version(&self, other: &Self) -> bool {
        self.id.get(..KEY_DIGITS + VERSION_DIGITS) == other.id.get(..KEY_DIGITS + VERSION_DIGITS)
    }
}

impl Inbox {
    /// Whether the inbox has dealt with this message before. Its key is locked, and has the version `last`.
    pub(super) async fn is_repeat<D: Database>(
        &self,
        database: &mut D,
        message: &Message,
        version: i64,
        last: i64,
    ) -> Result<bool, D::Error> {
        let key = message.event.key.as_str();
        let own = VersionRecord::of(message, version);
        let is_known_version = version <= last;
        let mut records = self.records_from(database, key, version, "").await?;
        // A record may be newer than the snapshot. The lock is only for that: with it, two new keys in MySQL can deadlock.
        if is_known_version && !records.contains(&own) {
            records = self.records_from(database, key, version, D::FOR_UPDATE).await?;
        }
        if records.contains(&own) {
            return Ok(true);
        }
        let Some(other) = records.iter().max_by_key(|record| record.written_at) else {
            return Ok(is_known_version);
        };
        let lead = own.written_at.saturating_sub(other.written_at);
        if other.has_same_version(&own) {
            // An older message has lost its record, or comes from a producer whose clock is behind.
            return Ok(lead < 0 && !self.has_earlier_record(database, message, version).await?);
        }
        if lead <= 0 {
            return Ok(true);
        }
        if lead >= OVERLAP_MICROS {
            return Ok(false);
        }
        let is_unclear = is_known_version || !self.has_earlier_record(database, message, version).await?;
        if is_unclear {
            let text = "skipped a message that was written shortly after a higher version: check whether its producer went back";
            warn!(consumer = self.consumer, event = %message.event.id, key, version, "{text}");
        }
        Ok(is_unclear)
    }

    /// Whether a message was written after the one that has given its key the version `last`.
    pub(super) async fn is_written_after<D: Database>(
        &self,
        database: &mut D,
        message: &Message,
        last: i64,
    ) -> Result<bool, D::Error> {
        let records = self.records_from(database, &message.event.key, last, D::FOR_UPDATE).await?;
        Ok(records.iter().all(|record| record.written_at < micros(message.written_at)))
    }

    /// The records of the lowest version that has some, from `version` on.
    async fn records_from<D: Database>(
        &self,
        database: &mut D,
        key: &str,
        version: i64,
        lock: &str,
    ) -> Result<Vec<VersionRecord>, D::Error> {
        let query = format!(
            "SELECT id, written_at FROM verdict_inbox WHERE consumer = ? AND id BETWEEN ? AND ? ORDER BY id LIMIT 16{lock}"
        );
        let values = vec![self.consumer(), first_id(key, version).into(), last_id(key, i64::MAX).into()];
        let rows = database.query(&query, values).await?;
        let mut records: Vec<_> = rows
            .iter()
            .map(|row| VersionRecord { id: row[0].text().to_owned(), written_at: row[1].integer() })
            .collect();
        records.truncate(records.partition_point(|record| record.has_same_version(&records[0])));
        Ok(records)
    }

    /// Cleaning goes by age. If it has left an earlier record of the key, it has not deleted one of this message.
    async fn has_earlier_record<D: Database>(
        &self,
        database: &mut D,
        message: &Message,
        version: i64,
    ) -> Result<bool, D::Error> {
        let key = message.event.key.as_str();
        let query = "SELECT id FROM verdict_inbox WHERE consumer = ? AND id BETWEEN ? AND ? \
                     AND written_at <= ? AND finished = 1 LIMIT 1";
        let values = vec![
            self.consumer(),
            first_id(key, i64::MIN).into(),
            first_id(key, version).into(),
            micros(message.written_at).into(),
        ];
        Ok(!database.query(query, values).await?.is_empty())
    }
}

/// Records that a message has moved its key from the version `last` to `version`.
pub(super) async fn add_version_record<D: Database>(
    database: &mut D,
    consumer: &str,
    message: &Message,
    version: i64,
    last: i64,
) -> Result<(), D::Error> {
    let key = message.event.key.as_str();
    let record = VersionRecord::of(message, version);
    let insert = "INSERT INTO verdict_inbox (consumer, id, written_at, finished) VALUES (?, ?, ?, ?)";
    database.insert(insert, vec![consumer.into(), record.id.into(), record.written_at.into(), KEPT.into()]).await?;
    // The record of a higher version stays: it tells the messages of undone transactions from new ones.
    if last < version {
        let release = "UPDATE verdict_inbox SET finished = 1 WHERE consumer = ? AND id BETWEEN ? AND ?";
        database.execute(release, vec![consumer.into(), first_id(key, last).into(), last_id(key, last).into()]).await?;
    }
    Ok(())
}

fn first_id(key: &str, version: i64) -> String {
    prefix(key, version) + &"0".repeat(MESSAGE_DIGITS)
}

fn last_id(key: &str, version: i64) -> String {
    prefix(key, version) + &"g".repeat(MESSAGE_DIGITS)
}

fn prefix(key: &str, version: i64) -> String {
    digest(key, KEY_DIGITS) + &digits(&version.abs_diff(i64::MIN).to_be_bytes())
}

fn digest(text: &str, length: usize) -> String {
    digits(&Sha256::digest(text))[..length].to_owned()
}

/// Hexadecimal with the letters b to g, because Danish and Norwegian collations sort "aa" after "z".
fn digits(bytes: &[u8]) -> String {
    let halves = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    halves.map(|half| char::from(b"0123456789bcdefg"[usize::from(half)])).collect()
}
