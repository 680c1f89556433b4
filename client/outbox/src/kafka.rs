//! Kafka. Each topic of events is a topic of Kafka: `shop.trip.booked`. The event's key is the message's key, so the events of
//! a key stay in one partition.
//!
//! Each batch is a transaction of an idempotent producer. Kafka refuses a relay that another one has replaced. If the reply to
//! a commit is lost, the batch is published again: an [`Inbox`](crate::Inbox) drops the repeated events.
//!
//! Use `min.insync.replicas=2` and three replicas. Consumers read with `isolation.level=read_committed`.

mod connect;
mod producer;

/// The driver, in the version whose types are used here.
pub use rdkafka;

use bytes::Bytes;
use rdkafka::{
    ClientConfig, Message as _,
    message::{Headers as _, OwnedMessage},
};
use tokio::task::spawn_blocking;
use verdict_connect::Secret;

use self::producer::Producer;
use crate::{
    Endpoint, Error, Event, InvalidMessage, Message,
    headers::{check_headers, from_headers},
    relay::{Broker, Connect, PublishError},
};

/// The longest name of a topic.
const MAX_TOPIC: usize = 249;
/// The library's default of `message.max.bytes`.
const MAX_MESSAGE_BYTES: usize = 1_000_000;

/// Connects a relay to Kafka.
#[derive(Clone, Debug)]
pub struct Kafka {
    config: ClientConfig,
    endpoint: Option<Endpoint>,
    properties: Option<Secret>,
    name: String,
}

impl Kafka {
    /// `servers` is `HOST:PORT,…`. `name` begins the names of all topics.
    pub fn new(servers: impl Into<String>, name: impl Into<String>) -> Self {
        Self::at(Endpoint::new(servers.into()), name)
    }

    /// The same, with certificates or with servers from a file.
    pub fn at(endpoint: Endpoint, name: impl Into<String>) -> Self {
        Self { endpoint: Some(endpoint), ..Self::with_config(ClientConfig::new(), name) }
    }

    /// Adds settings of librdkafka, such as a login: lines of `NAME=VALUE`.
    #[must_use]
    pub fn properties(self, properties: Secret) -> Self {
        Self { properties: Some(properties), ..self }
    }

    /// Puts each key into the partition that Java's producer and Debezium choose. The default is by CRC-32.
    #[must_use]
    pub fn java_partitioner(mut self) -> Self {
        self.config.set("partitioner", "murmur2_random");
        self
    }

    /// With further settings of the client library, for example for TLS.
    pub fn with_config(config: ClientConfig, name: impl Into<String>) -> Self {
        Self { config, endpoint: None, properties: None, name: name.into() }
    }
}

impl Connect for Kafka {
    type Connection = KafkaBroker;

    async fn connect(&self, _lane: u16) -> Result<KafkaBroker, Error> {
        let config = self.client_config()?;
        let max_bytes = config.get("message.max.bytes").and_then(|max| max.parse().ok()).unwrap_or(MAX_MESSAGE_BYTES);
        // A relay that cannot log in must not take the lane.
        spawn_blocking(move || Producer::connect(&config).map(drop)).await??;
        Ok(KafkaBroker { settings: self.clone(), max_bytes, producer: None })
    }
}

/// A producer for one lane.
pub struct KafkaBroker {
    settings: Kafka,
    max_bytes: usize,
    /// Created for the first batch: a new one makes Kafka refuse the one before, which may belong to the relay that holds the
    /// lane. `None` after an error, too.
    producer: Option<Producer>,
}

impl std::fmt::Debug for KafkaBroker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KafkaBroker").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl Broker for KafkaBroker {
    fn check(&self, event: &Event) -> Result<(), String> {
        check_headers(event)?;
        let topic = topic(&self.settings.name, event);
        let valid = |char: char| char.is_ascii_alphanumeric() || "._-".contains(char);
        if event.topic.is_empty() || topic.len() > MAX_TOPIC || !topic.chars().all(valid) {
            return Err(format!("{topic:?} can't be a topic of Kafka"));
        }
        let max = self.max_bytes;
        // Room for our own headers, whose lengths vary little.
        let headers: usize = event.headers.iter().map(|(name, value)| name.len() + value.len() + 8).sum();
        let size = event.payload.len() + 2 * event.key.len() + event.topic.len() + headers + 512;
        if size > max { Err(format!("the event needs {size} bytes, message.max.bytes is {max}")) } else { Ok(()) }
    }

    async fn publish(&mut self, messages: &[Message]) -> Result<(), PublishError> {
        let Some(first) = messages.first() else { return Ok(()) };
        let settings = self.settings.clone();
        let source = first.source;
        let producer = self.producer.take();
        let messages = messages.to_vec();
        let publishing = spawn_blocking(move || {
            match producer.map_or_else(|| Producer::take_over(settings.client_config()?, source), Ok) {
                Ok(producer) => producer.publish(&settings.name, &messages),
                Err(error) => (None, Err(PublishError::failed(0, error))),
            }
        });
        let (producer, published) = publishing.await.map_err(|error| PublishError::failed(0, error))?;
        self.producer = producer;
        published
    }
}

fn topic(name: &str, event: &Event) -> String {
    format!("{name}.{}", event.topic)
}

impl TryFrom<&OwnedMessage> for Message {
    type Error = InvalidMessage;

    fn try_from(message: &OwnedMessage) -> Result<Self, InvalidMessage> {
        let headers = message.headers().into_iter().flat_map(|headers| headers.iter());
        let headers = headers.filter_map(|header| Some((header.key, str::from_utf8(header.value?).ok()?)));
        from_headers(headers, Bytes::copy_from_slice(message.payload().unwrap_or_default()))
    }
}
