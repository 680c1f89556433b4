//! Redis Streams. Each topic has a stream in each lane: `shop:0:trip.booked`. The id of an entry is the event's position, so
//! Redis stores no event twice.
//!
//! Redis confirms what it may lose, unless it runs with `appendfsync always` and `maxmemory-policy noeviction`.

mod connect;

use std::collections::{BTreeMap, btree_map::Entry};

/// The driver, in the version whose types are used here.
pub use redis;

use bytes::Bytes;
use redis::{
    AsyncCommands as _, ErrorKind, RedisError, Value,
    aio::MultiplexedConnection,
    streams::{StreamId, StreamInfoStreamReply},
};

use crate::{
    Endpoint, Error, Event, InvalidMessage, Message,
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
}

impl Redis {
    /// `name` begins the keys of all streams.
    ///
    /// # Errors
    /// The URL is invalid.
    pub fn new(url: &str, name: impl Into<String>) -> Result<Self, RedisError> {
        let redis = Self::at(Endpoint::new(url), name);
        redis.servers().map_err(|error| (ErrorKind::InvalidClientConfig, "invalid URL", error.to_string()))?;
        Ok(redis)
    }

    /// The same, with certificates or with URLs from a file.
    pub fn at(endpoint: Endpoint, name: impl Into<String>) -> Self {
        Self { endpoint, name: name.into() }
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
            RedisBroker { settings, max_value: MAX_VALUE, connection: None, prefix, last: BTreeMap::new() };
        broker.refresh_limits().await?;
        Ok(broker)
    }
}

/// A lane's streams.
#[derive(Debug)]
pub struct RedisBroker {
    settings: Redis,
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
                last.insert(read_last(connection, &stream).await.map_err(classify)?);
            }
        }
        let mut new = Vec::new();
        for (topic, last) in &self.last {
            let of_topic: Vec<_> = messages.iter().filter(|message| message.event.topic == *topic).cloned().collect();
            let stored = last.count_stored(&of_topic)?;
            new.extend(of_topic.into_iter().skip(stored));
        }
        if new.is_empty() {
            return Ok(());
        }
        // Redis adds all of them, or none.
        let mut transaction = redis::pipe();
        transaction.atomic();
        for message in &new {
            let id = format!("{}-{}", message.position / 1000, message.position % 1000);
            let add = transaction.cmd("XADD").arg(self.stream(&message.event.topic)).arg(id);
            for (name, value) in to_headers(message) {
                add.arg(name).arg(value);
            }
            add.arg(PAYLOAD).arg(message.event.payload.as_ref()).ignore();
        }
        transaction.exec_async(connection).await.map_err(|error| classify(error.into()))?;
        for message in new {
            let last = LastMessage { position: message.position, id: message.event.id };
            self.last.insert(message.event.topic, last);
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
