//! Kafka. Each topic of events is a topic of Kafka: `shop.trip.booked`. The event's key is the message's key, so the events of
//! a key stay in one partition.
//!
//! Each batch is a transaction of an idempotent producer. Kafka refuses a relay that another one has replaced. If the reply to
//! a commit is lost, the batch is published again: an [`Inbox`](crate::Inbox) drops the repeated events.
//!
//! In a cluster a batch counts as stored once two replicas have it. Consumers read with `isolation.level=read_committed`.

mod connect;
mod producer;
mod replicas;

/// The driver, in the version whose types are used here.
pub use rdkafka;

use bytes::Bytes;
use rdkafka::{
    ClientConfig, Message as _,
    message::{Headers as _, OwnedMessage},
};
use tokio::task::spawn_blocking;
use verdict_connect::Secret;

use self::{producer::Producer, replicas::Written};
use crate::{
    Endpoint, Error, Event, InvalidMessage, Message,
    durability::{Progress, unconfirmed},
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
    allows_loss: bool,
    progress: Progress,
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

    /// Publishes also to a partition that only one server of a cluster has. The relay then deletes events that the broker can lose.
    #[must_use]
    pub fn allow_event_loss(self) -> Self {
        Self { allows_loss: true, ..self }
    }

    /// With further settings of the client library, for example for TLS.
    pub fn with_config(config: ClientConfig, name: impl Into<String>) -> Self {
        Self {
            config,
            endpoint: None,
            properties: None,
            name: name.into(),
            allows_loss: false,
            progress: Progress::default(),
        }
    }
}

impl Connect for Kafka {
    type Connection = KafkaBroker;

    async fn connect(&self, lane: u16) -> Result<KafkaBroker, Error> {
        let config = self.client_config()?;
        let max_bytes = config.get("message.max.bytes").and_then(|max| max.parse().ok()).unwrap_or(MAX_MESSAGE_BYTES);
        // A relay that cannot log in must not take the lane.
        let settings = self.clone();
        spawn_blocking(move || settings.check_cluster(&config)).await??;
        Ok(KafkaBroker { settings: self.clone(), lane, max_bytes, producer: None, unconfirmed: Written::new() })
    }
}

/// A producer for one lane.
pub struct KafkaBroker {
    settings: Kafka,
    lane: u16,
    max_bytes: usize,
    /// Created for the first batch: a new one makes Kafka refuse the one before, which may belong to the relay that holds the
    /// lane. `None` after an error, too.
    producer: Option<Producer>,
    /// What was committed without enough replicas. Nothing more is sent until they are back, because Kafka would store each
    /// repeat.
    unconfirmed: Written,
}

impl KafkaBroker {
    /// Runs a call that blocks.
    async fn ask<T: Send + 'static>(&mut self, call: impl FnOnce(&Producer) -> T + Send + 'static) -> Result<T, Error> {
        let producer = self.producer.take().ok_or("there is no producer")?;
        let (answer, producer) = spawn_blocking(move || (call(&producer), producer)).await?;
        self.producer = Some(producer);
        Ok(answer)
    }

    async fn wait_for_replicas(&mut self) -> Result<(), Error> {
        if self.unconfirmed.is_empty() || self.producer.is_none() {
            return Ok(());
        }
        let written = self.unconfirmed.clone();
        self.ask(move |producer| producer.find_refusal(&written)).await?.map_or(Ok(()), Err)
    }

    /// Checks the replicas after the commit: one may have dropped out while Kafka waited for it.
    async fn confirm(&mut self) -> Result<(), Error> {
        self.unconfirmed = self.producer.as_ref().map(Producer::take_written).unwrap_or_default();
        if !self.settings.allows_loss {
            let written = self.unconfirmed.clone();
            self.ask(move |producer| producer.check_replicas(&written)).await??;
        }
        for (topic, partitions) in std::mem::take(&mut self.unconfirmed) {
            // The library has no offset for a record that it had to send twice.
            for (number, offsets) in partitions.into_iter().filter(|(_, offsets)| offsets.first >= 0) {
                let stream = format!("{topic}, partition {number}");
                self.settings.progress.compare(self.lane, &stream, offsets.first - 1);
                self.settings.progress.confirm(self.lane, &stream, offsets.last);
            }
        }
        Ok(())
    }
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

    fn take_rewound(&mut self) -> Vec<String> {
        self.settings.progress.take_rewound(self.lane)
    }

    async fn publish(&mut self, messages: &[Message]) -> Result<(), PublishError> {
        let Some(first) = messages.first() else { return Ok(()) };
        self.wait_for_replicas().await.map_err(unconfirmed)?;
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
        published?;
        self.confirm().await.map_err(unconfirmed)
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
