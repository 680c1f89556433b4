//! RabbitMQ. All events go to one durable topic exchange, with their topic as routing key. Bind queues to it before the relay
//! starts: an event that no queue receives is not published, and the relay waits.
//!
//! RabbitMQ can refuse a message and accept those behind it. So at most one event of a key is under way at a time. It also
//! stores what is sent again, so a takeover repeats up to one batch: an [`Inbox`](crate::Inbox) drops the repeated ones.
//!
//! A transient exchange is refused. AMQP does not show a publisher which queues are bound, so use quorum queues: a transient
//! queue loses confirmed messages in a crash, and a classic one with its server's disk.

mod connect;

/// The driver, in the version whose types are used here.
pub use lapin;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::future::join_all;
use lapin::{
    BasicProperties, Channel, Confirmation, Connection, ExchangeKind,
    message::Delivery,
    options::{BasicPublishOptions, ConfirmSelectOptions, ExchangeDeclareOptions},
    types::{AMQPValue, FieldTable},
};

use crate::{
    Endpoint, Error, Event, InvalidMessage, Message,
    durability::{Unsafe, unconfirmed},
    headers::{check_headers, from_headers, to_headers},
    relay::{Broker, Connect, PublishError},
};

/// The longest name in AMQP.
const MAX_SHORT_STRING: usize = 255;
/// The server's default in RabbitMQ 4. Older ones accept 128 MiB.
const MAX_MESSAGE_BYTES: usize = 16 << 20;
/// Delivery mode of messages that survive a restart.
const PERSISTENT: u8 = 2;
/// Reply codes of AMQP.
const ACCESS_REFUSED: u16 = 403;
const NOT_FOUND: u16 = 404;
const PRECONDITION_FAILED: u16 = 406;

/// Connects a relay to RabbitMQ.
#[derive(Clone, Debug)]
pub struct RabbitMq {
    endpoint: Endpoint,
    exchange: String,
    drop_unroutable: bool,
    max_message_bytes: usize,
    content_type: Option<String>,
    allows_loss: bool,
}

impl RabbitMq {
    pub fn new(url: impl Into<String>, exchange: impl Into<String>) -> Self {
        Self::at(Endpoint::new(url.into()), exchange)
    }

    /// With certificates, or with URLs from a file.
    pub fn at(endpoint: Endpoint, exchange: impl Into<String>) -> Self {
        Self {
            endpoint,
            exchange: exchange.into(),
            drop_unroutable: false,
            max_message_bytes: MAX_MESSAGE_BYTES,
            content_type: None,
            allows_loss: false,
        }
    }

    /// Publishes also to a transient exchange, whose bindings end with a restart. The relay then deletes events that the broker can lose.
    #[must_use]
    pub fn allow_event_loss(self) -> Self {
        Self { allows_loss: true, ..self }
    }

    /// Lets RabbitMQ drop events that no queue receives. Otherwise the relay waits until one does.
    #[must_use]
    pub fn drop_unroutable(self) -> Self {
        Self { drop_unroutable: true, ..self }
    }

    /// The server's `max_message_size`, if it is not 16 MiB. Larger events are parked.
    #[must_use]
    pub fn max_message_bytes(self, max_message_bytes: usize) -> Self {
        Self { max_message_bytes, ..self }
    }

    /// The content type of events that have no header `content-type`, such as `application/json`.
    #[must_use]
    pub fn content_type(self, content_type: impl Into<String>) -> Self {
        Self { content_type: Some(content_type.into()), ..self }
    }

    /// None also if AMQP's property cannot hold it. The header is still sent then.
    fn content_type_of<'a>(&'a self, event: &'a Event) -> Option<&'a str> {
        let header = event.headers.iter().find(|(name, _)| name.eq_ignore_ascii_case("content-type"));
        header.map(|(_, value)| value.as_str()).or(self.content_type.as_deref()).filter(|it| fits_property(it))
    }

    /// Checks the settings without connecting. Returns a host on another machine that is reached without TLS.
    ///
    /// # Errors
    /// What is invalid or not supported.
    pub fn validate(&self) -> Result<Option<String>, Error> {
        if !self.content_type.as_deref().is_none_or(fits_property) {
            return Err(format!("content_type must have 1 to {MAX_SHORT_STRING} bytes").into());
        }
        crate::endpoint::validate(self.servers()?)
    }

    async fn open(&self) -> Result<(Connection, Channel), Error> {
        let connection = self.client().await?;
        // An existing exchange may have other arguments, and the user may lack the permission to configure it.
        let passive = ExchangeDeclareOptions { passive: true, ..durable() };
        let channel = match self.declare(&connection, passive).await {
            Err(error) if reply_code(&error) == Some(NOT_FOUND) => self.declare(&connection, durable()).await?,
            Err(error) if reply_code(&error) == Some(ACCESS_REFUSED) => connection.create_channel().await?,
            channel => channel?,
        };
        if !self.allows_loss && self.is_transient(&connection).await {
            return Err(Unsafe::error(
                "the exchange loses its bindings in a restart: create it again as a durable one",
            ));
        }
        channel.confirm_select(ConfirmSelectOptions::default()).await?;
        Ok((connection, channel))
    }

    /// Only a declaration that matches shows a property of an exchange. None matches for a user that may not configure it,
    /// or for an exchange with other arguments.
    async fn is_transient(&self, connection: &Connection) -> bool {
        let Err(error) = self.declare(connection, durable()).await else { return false };
        reply_code(&error) == Some(PRECONDITION_FAILED)
            && self.declare(connection, ExchangeDeclareOptions::default()).await.is_ok()
    }

    async fn declare(&self, connection: &Connection, options: ExchangeDeclareOptions) -> Result<Channel, lapin::Error> {
        let channel = connection.create_channel().await?;
        let exchange = self.exchange.as_str().into();
        channel.exchange_declare(exchange, ExchangeKind::Topic, options, FieldTable::default()).await?;
        Ok(channel)
    }
}

fn durable() -> ExchangeDeclareOptions {
    ExchangeDeclareOptions { durable: true, ..ExchangeDeclareOptions::default() }
}

fn fits_property(text: &str) -> bool {
    (1..=MAX_SHORT_STRING).contains(&text.len())
}

fn reply_code(error: &lapin::Error) -> Option<u16> {
    if let lapin::ErrorKind::ProtocolError(error) = error.kind() { Some(error.get_id()) } else { None }
}

/// The server has closed the channel because of one message: its size, a header, or the permission for its topic.
fn is_permanent(error: &Error) -> bool {
    match error.downcast_ref().and_then(reply_code) {
        Some(ACCESS_REFUSED) => error.to_string().contains("access to topic"),
        code => code == Some(PRECONDITION_FAILED),
    }
}

impl Connect for RabbitMq {
    type Connection = RabbitMqBroker;

    async fn connect(&self, _lane: u16) -> Result<RabbitMqBroker, Error> {
        let connection = self.open().await?;
        let max_headers = usize::try_from(connection.0.configuration().frame_max())?;
        Ok(RabbitMqBroker {
            settings: self.clone(),
            connection: Some(connection),
            max_headers,
            stored: BTreeSet::new(),
        })
    }
}

/// A connection to the exchange.
#[derive(Debug)]
pub struct RabbitMqBroker {
    settings: RabbitMq,
    /// `None` after an error.
    connection: Option<(Connection, Channel)>,
    /// All headers of a message must fit into this many bytes. 0 is no limit.
    max_headers: usize,
    /// Positions of the current batch that are confirmed, after an earlier attempt failed.
    stored: BTreeSet<i64>,
}

impl Broker for RabbitMqBroker {
    fn check(&self, event: &Event) -> Result<(), String> {
        check_headers(event)?;
        if let Some(name) = ["CC", "BCC"].into_iter().find(|name| event.headers.contains_key(*name)) {
            return Err(format!("the header {name:?} is an instruction to RabbitMQ"));
        }
        let names = event.headers.keys().chain([&event.topic]);
        if let Some(name) = names.clone().find(|name| name.len() > MAX_SHORT_STRING) {
            return Err(format!("{name:?} is longer than {MAX_SHORT_STRING} bytes"));
        }
        // Room for our own headers, whose lengths vary little.
        let headers: usize = event.headers.iter().map(|(name, value)| name.len() + value.len() + 8).sum();
        let headers = headers + event.key.len() + 2 * event.topic.len() + 1024;
        if self.max_headers > 0 && headers > self.max_headers {
            return Err(format!("the headers need {headers} bytes, the server's frame_max is {}", self.max_headers));
        }
        let (size, max) = (event.payload.len(), self.settings.max_message_bytes);
        if size > max { Err(format!("the event has {size} bytes, max_message_size is {max}")) } else { Ok(()) }
    }

    async fn publish(&mut self, messages: &[Message]) -> Result<(), PublishError> {
        let (connection, channel) = match self.connection.take() {
            Some(connection) => connection,
            None => self.settings.open().await.map_err(unconfirmed)?,
        };
        let mut keys: BTreeMap<&str, Vec<&Message>> = BTreeMap::new();
        for message in messages.iter().filter(|message| !self.stored.contains(&message.position)) {
            keys.entry(&message.event.key).or_default().push(message);
        }
        let publishing = keys.into_values().map(|messages| self.settings.publish_in_turn(&channel, messages));
        let mut failure = None;
        for (stored, error) in join_all(publishing).await {
            self.stored.extend(stored);
            failure = if error.as_ref().is_some_and(is_permanent) { error } else { failure.or(error) };
        }
        let is_connected = channel.status().connected();
        if is_connected {
            self.connection = Some((connection, channel));
        }
        // The relay does not send these again.
        let confirmed = messages.iter().take_while(|message| self.stored.remove(&message.position)).count();
        match failure {
            None => Ok(()),
            Some(error) if is_permanent(&error) => Err(PublishError::permanent(confirmed, error)),
            Some(source) if is_connected => Err(PublishError::Refused { confirmed, source }),
            Some(error) => Err(PublishError::failed(confirmed, error)),
        }
    }
}

impl RabbitMq {
    /// Publishes the messages of one key, each after the one before is confirmed. Returns the positions of the confirmed ones, and
    /// the error that ended it.
    async fn publish_in_turn(&self, channel: &Channel, messages: Vec<&Message>) -> (Vec<i64>, Option<Error>) {
        let mut stored = Vec::with_capacity(messages.len());
        for message in messages {
            if let Err(error) = self.publish_one(channel, message).await {
                return (stored, Some(error));
            }
            stored.push(message.position);
        }
        (stored, None)
    }

    async fn publish_one(&self, channel: &Channel, message: &Message) -> Result<(), Error> {
        let Event { id, topic, payload, .. } = &message.event;
        let mut headers = FieldTable::default();
        for (name, value) in to_headers(message) {
            headers.insert(name.into(), AMQPValue::LongString(value.into()));
        }
        let mut properties = BasicProperties::default()
            .with_delivery_mode(PERSISTENT)
            .with_message_id(id.to_string().into())
            .with_headers(headers);
        if let Some(content_type) = self.content_type_of(&message.event) {
            properties = properties.with_content_type(content_type.into());
        }
        let options = BasicPublishOptions { mandatory: !self.drop_unroutable, ..BasicPublishOptions::default() };
        let exchange = self.exchange.as_str().into();
        let topic = topic.as_str().into();
        match channel.basic_publish(exchange, topic, options, payload, properties).await?.await? {
            Confirmation::Ack(None) => Ok(()),
            Confirmation::Ack(Some(_)) => {
                Err(format!("no queue receives the topic {:?}: bind one to the exchange", message.event.topic).into())
            }
            Confirmation::Nack(_) => Err("a queue refuses the message: it may be full".into()),
            Confirmation::NotRequested => Err("the server does not confirm messages".into()),
        }
    }
}

impl TryFrom<&Delivery> for Message {
    type Error = InvalidMessage;

    fn try_from(delivery: &Delivery) -> Result<Self, InvalidMessage> {
        let headers = delivery.properties.headers().iter().flat_map(|headers| headers.into_iter());
        let headers = headers.filter_map(|(name, value)| match value {
            AMQPValue::LongString(value) => Some((name.as_str(), str::from_utf8(value.as_bytes()).ok()?)),
            _ => None,
        });
        from_headers(headers, Bytes::copy_from_slice(&delivery.data))
    }
}
