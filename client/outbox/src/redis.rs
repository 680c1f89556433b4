//! Redis Streams. Each topic has a stream in each lane: `shop:0:trip.booked`. The id of an entry is the event's position, so
//! Redis stores no event twice.
//!
//! A batch counts as stored once it is in the append-only file on disk. A server without that file is refused.

mod connect;
mod durability;

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

/// The driver, in the version whose types are used here.
pub use redis;

use bytes::Bytes;
use redis::{
    AsyncCommands as _, ErrorKind, RedisError, Value,
    aio::MultiplexedConnection,
    streams::{StreamId, StreamInfoStreamReply, StreamRangeReply},
};

use crate::{
    Endpoint, Error, Event, InvalidMessage, Message,
    durability::{Progress, unconfirmed},
    headers::{check_headers, from_headers, to_headers},
    relay::{Broker, Connect, LastMessage, PublishError},
};

/// The field of an entry that holds the payload. The others are headers.
const PAYLOAD: &str = "payload";
/// The default of `proto-max-bulk-len`, for a user that may not read the setting.
const MAX_VALUE: usize = 512 << 20;

/// Connects a relay to Redis.
#[derive(Clone, Debug)]
pub struct Redis {
    endpoint: Endpoint,
    name: String,
    allows_loss: bool,
    progress: Progress,
}

impl Redis {
    /// `name` begins the keys of all streams.
    ///
    /// # Errors
    /// The URL is invalid, or would send a password to another machine without TLS.
    pub fn new(url: &str, name: impl Into<String>) -> Result<Self, RedisError> {
        let redis = Self::at(Endpoint::new(url), name);
        redis.servers().map_err(|error| (ErrorKind::InvalidClientConfig, "invalid URL", error.to_string()))?;
        Ok(redis)
    }

    /// The same, with certificates or with URLs from a file.
    pub fn at(endpoint: Endpoint, name: impl Into<String>) -> Self {
        Self { endpoint, name: name.into(), allows_loss: false, progress: Progress::default() }
    }

    /// Publishes also to a server that does not sync its writes, or that evicts streams. The relay then deletes events that the broker can lose.
    #[must_use]
    pub fn allow_event_loss(self) -> Self {
        Self { allows_loss: true, ..self }
    }

    /// Checks the settings without connecting. Returns a host on another machine that is reached without TLS.
    ///
    /// # Errors
    /// What is invalid or not supported.
    pub fn validate(&self) -> Result<Option<String>, Error> {
        crate::endpoint::validate(self.servers()?)
    }
}

impl Connect for Redis {
    type Connection = RedisBroker;

    async fn connect(&self, lane: u16) -> Result<RedisBroker, Error> {
        let settings = self.clone();
        let prefix = format!("{}:{lane}", self.name);
        let mut broker =
            RedisBroker { settings, lane, max_value: MAX_VALUE, connection: None, prefix, last: BTreeMap::new() };
        broker.refresh_limits().await?;
        if let Some(connection) = broker.connection.as_mut().filter(|_| !self.allows_loss) {
            durability::confirm(connection).await?;
        }
        Ok(broker)
    }
}

/// A lane's streams.
#[derive(Debug)]
pub struct RedisBroker {
    settings: Redis,
    lane: u16,
    max_value: usize,
    /// `None` after an error.
    connection: Option<MultiplexedConnection>,
    prefix: String,
    /// The last message in the stream of each topic, as far as it is known. Empty after an error.
    last: BTreeMap<String, LastMessage>,
}

impl RedisBroker {
    fn stream(&self, topic: &str) -> String {
        format!("{}:{topic}", self.prefix)
    }

    async fn publish_on(
        &mut self,
        connection: &mut MultiplexedConnection,
        messages: &[Message],
    ) -> Result<(), PublishError> {
        for message in messages {
            let stream = self.stream(&message.event.topic);
            if let Entry::Vacant(last) = self.last.entry(message.event.topic.clone()) {
                let last = last.insert(read_last(connection, &stream).await.map_err(classify)?);
                self.settings.progress.compare(self.lane, &stream, last.position);
            }
        }
        let mut new = Vec::new();
        for (topic, last) in &self.last {
            let of_topic: Vec<_> = messages.iter().filter(|message| message.event.topic == *topic).cloned().collect();
            let stored = last.count_stored(&of_topic)?;
            check_stored(connection, &self.stream(topic), *last, &of_topic[..stored]).await?;
            new.extend(of_topic.into_iter().skip(stored));
        }
        if !new.is_empty() {
            self.add(connection, &new).await?;
        }
        if !self.settings.allows_loss {
            if new.is_empty() {
                self.write_marker(connection).await.map_err(unconfirmed)?;
            }
            durability::confirm(connection).await.map_err(unconfirmed)?;
        }
        for message in messages {
            self.settings.progress.confirm(self.lane, &self.stream(&message.event.topic), message.position);
        }
        for message in new {
            let last = LastMessage { position: message.position, id: message.event.id };
            self.last.insert(message.event.topic, last);
        }
        Ok(())
    }

    /// An earlier connection may have left messages only in memory, and Redis waits only for the writes of this one.
    async fn write_marker(&self, connection: &mut MultiplexedConnection) -> Result<(), Error> {
        let stream = format!("{}:sync", self.settings.name);
        Ok(redis::cmd("XADD").arg(stream).arg(&["MAXLEN", "0", "*", "sync", ""]).exec_async(connection).await?)
    }

    async fn add(&self, connection: &mut MultiplexedConnection, new: &[Message]) -> Result<(), PublishError> {
        // Redis adds all of them, or none.
        let mut transaction = redis::pipe();
        transaction.atomic();
        let streams: BTreeSet<String> = new.iter().map(|message| self.stream(&message.event.topic)).collect();
        for stream in &streams {
            transaction.exists(stream);
        }
        for message in new {
            let id = entry_id(message.position);
            let add = transaction.cmd("XADD").arg(self.stream(&message.event.topic)).arg(id);
            for (name, value) in to_headers(message) {
                add.arg(name).arg(value);
            }
            add.arg(PAYLOAD).arg(message.event.payload.as_ref()).ignore();
        }
        let existed: Vec<bool> = transaction.query_async(connection).await.map_err(|error| classify(error.into()))?;
        for (stream, _) in streams.iter().zip(existed).filter(|(_, existed)| !existed) {
            self.settings.progress.compare(self.lane, stream, 0);
        }
        Ok(())
    }
}

/// A stream's key may hold another type, or be outside the user's permissions. A forbidden command concerns all events.
fn classify(error: Error) -> PublishError {
    let text = error.to_string();
    if text.contains("the wrong kind of value") || text.contains("permissions to access") {
        PublishError::permanent(0, text)
    } else {
        PublishError::failed(0, error)
    }
}

/// Redis does not stop a transaction at an entry that it refuses. So the last message does not prove the earlier ones.
async fn check_stored(
    connection: &mut MultiplexedConnection,
    stream: &str,
    last: LastMessage,
    stored: &[Message],
) -> Result<(), PublishError> {
    let [first, .., _] = stored else { return Ok(()) };
    let range = connection.xrange(stream, entry_id(first.position), entry_id(last.position)).await;
    let range: StreamRangeReply = range.map_err(|error| PublishError::failed(0, error))?;
    range
        .ids
        .iter()
        .filter_map(|entry| Message::try_from(entry).ok())
        .try_for_each(|found| last.require_own(&found, first))
}

fn entry_id(position: i64) -> String {
    format!("{}-{}", position / 1000, position % 1000)
}

/// The last message that a stream has had. Its id is unknown if it was trimmed.
async fn read_last(connection: &mut MultiplexedConnection, stream: &str) -> Result<LastMessage, Error> {
    if !connection.exists::<_, bool>(stream).await? {
        return Ok(LastMessage::default());
    }
    let info: StreamInfoStreamReply = connection.xinfo_stream(stream).await?;
    let (high, low) = info.last_generated_id.split_once('-').ok_or("Redis returned an unknown form of id")?;
    let id = Message::try_from(&info.last_entry).map(|message| message.event.id).unwrap_or_default();
    Ok(LastMessage { position: high.parse::<i64>()? * 1000 + low.parse::<i64>()?, id })
}

impl Broker for RedisBroker {
    fn check(&self, event: &Event) -> Result<(), String> {
        if event.headers.contains_key(PAYLOAD) {
            return Err(format!("the header name {PAYLOAD:?} is reserved"));
        }
        if event.size() > self.max_value {
            return Err(format!("the event has {} bytes, proto-max-bulk-len is {}", event.size(), self.max_value));
        }
        check_headers(event)
    }

    async fn refresh_limits(&mut self) -> Result<(), Error> {
        let connection = self.connection.insert(self.settings.client().await?);
        let limit = redis::cmd("CONFIG").arg("GET").arg("proto-max-bulk-len").query_async(connection).await;
        let limit = limit.ok().and_then(|limit: BTreeMap<String, usize>| limit.into_values().next());
        self.max_value = limit.unwrap_or(MAX_VALUE);
        self.last.clear();
        Ok(())
    }

    fn take_rewound(&mut self) -> Vec<String> {
        self.settings.progress.take_rewound(self.lane)
    }

    async fn publish(&mut self, messages: &[Message]) -> Result<(), PublishError> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.settings.client().await.map_err(|error| PublishError::failed(0, error))?,
        };
        let published = self.publish_on(&mut connection, messages).await;
        match &published {
            Err(PublishError::Failed { .. } | PublishError::Refused { .. }) => self.last.clear(),
            Ok(()) | Err(PublishError::PositionTaken { .. }) => self.connection = Some(connection),
        }
        published
    }
}

impl TryFrom<&StreamId> for Message {
    type Error = InvalidMessage;

    fn try_from(entry: &StreamId) -> Result<Self, InvalidMessage> {
        let fields = entry.map.iter().filter_map(|(name, value)| match value {
            Value::BulkString(value) => Some((name.as_str(), value.as_slice())),
            _ => None,
        });
        let (payload, headers): (Vec<_>, Vec<_>) = fields.partition(|(name, _)| *name == PAYLOAD);
        let payload = payload.first().map_or_else(Bytes::new, |(_, payload)| Bytes::copy_from_slice(payload));
        let headers = headers.into_iter().filter_map(|(name, value)| Some((name, str::from_utf8(value).ok()?)));
        from_headers(headers, payload)
    }
}
