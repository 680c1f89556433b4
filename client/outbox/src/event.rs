//! [`Event`], and [`Message`]: an event as it was published.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use serde::Serialize;
use uuid::Uuid;
use verdict_types::Xid;

/// Something that has happened to a business object. It is written in the transaction that made it happen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub id: Uuid,
    pub topic: String,
    /// The business object, for example `trip 7`. Events of one key are published in the order in which they were written.
    pub key: String,
    /// Number of the key's state after this change, counted by the application: 1, 2, 3 …
    pub version: Option<i64>,
    pub payload: Bytes,
    pub headers: BTreeMap<String, String>,
    /// The Verdict transaction that wrote the event, if there is one.
    pub xid: Option<Xid>,
}

impl Event {
    /// An event with a new id.
    pub fn new(topic: impl Into<String>, key: impl Into<String>, payload: impl Into<Bytes>) -> Self {
        Self {
            id: Uuid::new_v4(),
            topic: topic.into(),
            key: key.into(),
            version: None,
            payload: payload.into(),
            headers: BTreeMap::new(),
            xid: None,
        }
    }

    /// An event with a new id, whose payload is `content` as JSON.
    ///
    /// # Errors
    /// `content` can't be written as JSON, for example because it has a NaN.
    pub fn json(
        topic: impl Into<String>,
        key: impl Into<String>,
        content: &impl Serialize,
    ) -> Result<Self, serde_json::Error> {
        verdict_types::check_finite::<serde_json::Error>(content)?;
        Ok(Self::new(topic, key, serde_json::to_vec(content)?))
    }

    #[must_use]
    pub fn version(mut self, version: i64) -> Self {
        self.version = Some(version);
        self
    }

    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.insert(name.into(), value.into());
        self
    }

    pub(crate) fn headers_as_json(&self) -> String {
        // Maps of strings can always be written.
        serde_json::to_string(&self.headers).unwrap_or_default()
    }

    /// Reads the column `headers`, which other programs write too: a JSON object, `null` or nothing.
    #[cfg(any(feature = "postgres", feature = "mysql", feature = "sqlite"))]
    pub(crate) fn read_headers(text: &str) -> Result<BTreeMap<String, String>, &'static str> {
        if text.trim().is_empty() {
            return Ok(BTreeMap::new());
        }
        // They may contain a credential, which the parser's error could quote.
        let headers: Option<BTreeMap<String, serde_json::Value>> =
            serde_json::from_str(text).map_err(|_| "the headers are no JSON object")?;
        let text = |value| match value {
            serde_json::Value::String(text) => text,
            other => other.to_string(),
        };
        Ok(headers.into_iter().flatten().map(|(name, value)| (name, text(value))).collect())
    }

    /// The bytes of all parts whose length varies.
    pub(crate) fn size(&self) -> usize {
        let headers: usize = self.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
        self.payload.len() + self.key.len() + self.topic.len() + headers
    }

    pub(crate) fn key_hash(&self) -> u32 {
        crc32fast::hash(self.key.as_bytes())
    }

    /// The lane that publishes the events of this key.
    #[must_use]
    pub fn lane(&self, lanes: u16) -> u16 {
        let lane = self.key_hash() % u32::from(lanes.max(1));
        u16::try_from(lane).unwrap_or_default()
    }
}

/// An event as it was published. It has the same id and position each time it arrives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub event: Event,
    /// When the event was written, by the clock of its database.
    pub written_at: SystemTime,
    /// The lane of the outbox that the event comes from.
    pub source: Uuid,
    /// Grows with each event of the source. There are gaps.
    pub position: i64,
}

/// Microseconds since 1970.
#[must_use]
pub fn micros(time: SystemTime) -> i64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_micros()).unwrap_or(i64::MAX)
}

/// The time that is this many microseconds after 1970.
#[must_use]
pub fn from_micros(micros: i64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_micros(micros.try_into().unwrap_or_default())
}
