//! NATS JetStream. Each lane has a stream of its own, to which only the relay publishes: `shop-0` with the subjects
//! `shop.0.<topic>`.
//!
//! Each message names the number that it must get in the stream, so that NATS stores every message once, in order, also
//! when a relay that was paused goes on beside its successor.
//!
//! In a cluster a stream gets three replicas. A stream that is in memory, or that drops unread events, is refused.

mod connect;
mod stream;

use std::{
    error::Error as _,
    time::{Duration, Instant},
};

/// The driver, in the version whose types are used here.
pub use async_nats;

use async_nats::{
    HeaderMap,
    jetstream::{
        self, Context, ErrorCode,
        context::{PublishError as NatsError, PublishErrorKind},
        message::{PublishMessage, StreamMessage},
        stream::{Config, LastRawMessageErrorKind, Stream},
    },
};
use bytes::Bytes;
use verdict_connect::Secret;

use crate::{
    Endpoint, Error, Event, InvalidMessage, Message,
    durability::{Progress, Unsafe, unconfirmed},
    headers::{check_headers, from_headers, to_headers},
    relay::{Broker, Connect, LastMessage, PublishError},
};

/// The longest topic, in bytes. NATS limits the line that contains the subject.
const MAX_TOPIC: usize = 1000;
/// JetStream stores the length of a message's headers in 16 bits.
const MAX_HEADERS: usize = 65_535;
/// How long a confirmation may take, and how much longer for each byte of the message.
const ACK_TIMEOUT: (Duration, Duration) = (Duration::from_secs(5), Duration::from_micros(20));
/// How often a busy lane reads the settings of its stream, which can change at any time.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Connects a relay to NATS.
#[derive(Clone, Debug)]
pub struct Nats {
    endpoint: Endpoint,
    credentials: Option<Secret>,
    name: String,
    allows_loss: bool,
    progress: Progress,
}

impl Nats {
    /// `url` names one server or several, with commas. `name` begins the names of all streams. It has no spaces and no dots.
    pub fn new(url: impl Into<String>, name: impl Into<String>) -> Self {
        Self::at(Endpoint::new(url.into()), name)
    }

    /// The same, with certificates or with URLs from a file.
    pub fn at(endpoint: Endpoint, name: impl Into<String>) -> Self {
        Self { endpoint, credentials: None, name: name.into(), allows_loss: false, progress: Progress::default() }
    }

    /// Publishes also to a stream that is in memory, lacks replicas, or drops unread events. The relay then deletes events that the broker can lose.
    #[must_use]
    pub fn allow_event_loss(self) -> Self {
        Self { allows_loss: true, ..self }
    }

    /// Logs in with a `.creds` file, or with the seed of an NKey.
    #[must_use]
    pub fn credentials(self, credentials: Secret) -> Self {
        Self { credentials: Some(credentials), ..self }
    }

    /// Checks the settings without connecting. Returns a host on another machine that is reached without TLS.
    ///
    /// # Errors
    /// What is invalid or not supported.
    pub fn validate(&self) -> Result<Option<String>, Error> {
        crate::endpoint::validate(self.servers()?)
    }
}

impl Connect for Nats {
    type Connection = NatsBroker;

    async fn connect(&self, lane: u16) -> Result<NatsBroker, Error> {
        let (client, errors) = self.open().await?;
        let context = jetstream::new(client);
        let subject = format!("{}.{lane}", self.name);
        let name = format!("{}-{lane}", self.name);
        let stream = Config { name, subjects: vec![format!("{subject}.>")], ..Config::default() };
        let stream = stream::open(&context, stream, self.allows_loss).await?;
        let settings = self.clone();
        let mut broker = NatsBroker {
            settings,
            lane,
            errors,
            has_failed: false,
            context,
            stream,
            subject,
            last: None,
            checked: None,
        };
        broker.check_stream().await?;
        Ok(broker)
    }
}

/// A lane's stream.
#[derive(Debug)]
pub struct NatsBroker {
    settings: Nats,
    lane: u16,
    errors: connect::ServerErrors,
    has_failed: bool,
    context: Context,
    stream: Stream,
    subject: String,
    /// The number of the stream's last message, and what it is. Unknown after an error.
    last: Option<(u64, LastMessage)>,
    /// When the stream's settings were last found safe.
    checked: Option<Instant>,
}

impl NatsBroker {
    async fn check_stream(&mut self) -> Result<(), Error> {
        if self.settings.allows_loss || self.checked.is_some_and(|checked| checked.elapsed() < CHECK_EVERY) {
            return Ok(());
        }
        stream::secure(&self.context, self.stream.info().await?).await?;
        self.checked = Some(Instant::now());
        Ok(())
    }

    fn name(&self) -> &str {
        &self.stream.cached_info().config.name
    }

    async fn read_last(&self) -> Result<(u64, LastMessage), Error> {
        let info = self.stream.get_info().await?;
        if !self.settings.allows_loss {
            stream::secure(&self.context, &info).await?;
        }
        stream::check_in_sync(&info)?;
        let sequence = info.state.last_sequence;
        self.settings.progress.compare(self.lane, self.name(), sequence.cast_signed());
        if sequence == 0 {
            return Ok((0, LastMessage::default()));
        }
        let last = match self.stream.get_raw_message(sequence).await {
            Ok(stored) => Message::try_from(&stored)?,
            // It has expired.
            Err(error) if error.kind() == LastRawMessageErrorKind::NoMessageFound => {
                return Ok((sequence, LastMessage::default()));
            }
            Err(error) => return Err(error.into()),
        };
        Ok((sequence, LastMessage { position: last.position, id: last.event.id }))
    }

    /// Another outbox may have taken the number of a message, so that NATS has refused it and accepted the next one.
    /// `sequence` is the number of the last.
    async fn check_stored(&self, sequence: u64, last: LastMessage, stored: &[Message]) -> Result<(), PublishError> {
        for (earlier, own) in (1..sequence).rev().zip(stored.iter().rev().skip(1)) {
            match self.stream.get_raw_message(earlier).await {
                Ok(found) => {
                    last.require_own(&Message::try_from(&found).map_err(|error| unconfirmed(error.into()))?, own)?
                }
                // It has expired.
                Err(error) if error.kind() == LastRawMessageErrorKind::NoMessageFound => {}
                Err(error) => return Err(unconfirmed(error.into())),
            }
        }
        Ok(())
    }

    /// The driver reconnects with the password that it has. It is kept if no listed server answers, since it knows the other
    /// servers of the cluster.
    async fn reconnect_if_needed(&mut self) -> Result<(), Error> {
        let is_connected = self.context.client().connection_state() == async_nats::connection::State::Connected;
        if self.has_failed || !is_connected {
            match self.settings.connect(self.lane).await {
                Ok(broker) => *self = broker,
                Err(error) if !is_connected || error.is::<Unsafe>() => return Err(error),
                Err(error) => tracing::debug!(%error, "kept the connection to NATS"),
            }
        }
        Ok(())
    }

    /// The error for the message after the `confirmed` ones.
    fn classify(&self, confirmed: usize, message: &Message, error: NatsError) -> PublishError {
        let denied = format!("Violation for Publish to \"{}.{}\"", self.subject, message.event.topic);
        if let Some(denial) = self.errors.borrow().iter().find(|error| error.contains(&denied)) {
            return PublishError::permanent(confirmed, denial);
        }
        let reply = error.source().and_then(|source| source.downcast_ref::<jetstream::Error>());
        // Only messages that expire make room in a full subject. The code is the same as that of a full stream or disk.
        if let Some(full) = reply.filter(|reply| reply.to_string().contains("maximum messages per subject"))
            && self.stream.cached_info().config.max_age.is_zero()
        {
            return PublishError::permanent(confirmed, full);
        }
        match (error.kind(), reply.map(jetstream::Error::error_code)) {
            (PublishErrorKind::MaxPayloadExceeded, _)
            | (_, Some(ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM | ErrorCode::STREAM_HEADER_EXCEEDS_MAXIMUM)) => {
                PublishError::permanent(confirmed, error)
            }
            _ => PublishError::failed(confirmed, error),
        }
    }

    async fn send(&mut self, messages: &[Message], mut sequence: u64) -> Result<(), PublishError> {
        let largest = messages.iter().map(|message| message.event.size()).max().unwrap_or_default();
        self.context.set_timeout(ACK_TIMEOUT.0 + ACK_TIMEOUT.1 * u32::try_from(largest).unwrap_or(u32::MAX));
        let mut replies = Vec::with_capacity(messages.len());
        let mut failure = None;
        for message in messages {
            let mut headers = HeaderMap::new();
            for (name, value) in to_headers(message) {
                headers.insert(name, value);
            }
            let payload = message.event.payload.clone();
            let publish = PublishMessage::build().payload(payload).headers(headers).expected_last_sequence(sequence);
            match self.context.send_publish(format!("{}.{}", self.subject, message.event.topic), publish).await {
                Ok(reply) => replies.push(reply),
                Err(error) => {
                    failure = Some(error);
                    break;
                }
            }
            sequence += 1;
        }
        let sent = replies.len();
        for (confirmed, reply) in replies.into_iter().enumerate() {
            reply.await.map_err(|error| self.classify(confirmed, &messages[confirmed], error))?;
        }
        match failure {
            Some(error) => Err(self.classify(sent, &messages[sent], error)),
            None => Ok(()),
        }
    }
}

impl Broker for NatsBroker {
    fn check(&self, event: &Event) -> Result<(), String> {
        check_headers(event)?;
        if event.key.trim() != event.key {
            return Err(format!(
                "the key {:?} begins or ends with white space, which clients of NATS remove",
                event.key
            ));
        }
        if let Some(name) = event.headers.keys().find(|name| name.to_ascii_lowercase().starts_with("nats-")) {
            return Err(format!("the header {name:?} is an instruction to NATS"));
        }
        let token =
            |part: &str| !part.is_empty() && !part.contains(|char: char| char.is_whitespace() || "*>".contains(char));
        if event.topic.len() > MAX_TOPIC || !event.topic.split('.').all(token) {
            return Err(format!("{:?} can't be the end of a subject in NATS", event.topic));
        }
        // Room for our own headers, whose lengths vary little.
        let headers: usize = event.headers.iter().map(|(name, value)| name.len() + value.len() + 4).sum();
        let size = event.payload.len() + event.key.len() + event.topic.len() + headers + 512;
        if size - event.payload.len() > MAX_HEADERS {
            return Err(format!("the headers need {} bytes, NATS stores {MAX_HEADERS}", size - event.payload.len()));
        }
        let of_stream = usize::try_from(self.stream.cached_info().config.max_message_size).unwrap_or_default();
        for (name, limit) in
            [("server's max_payload", self.context.client().max_payload()), ("stream's max_msg_size", of_stream)]
        {
            if limit > 0 && size > limit {
                return Err(format!("the event needs {size} bytes, the {name} is {limit}"));
            }
        }
        Ok(())
    }

    async fn refresh_limits(&mut self) -> Result<(), Error> {
        self.stream.info().await?;
        Ok(())
    }

    fn take_rewound(&mut self) -> Vec<String> {
        self.settings.progress.take_rewound(self.lane)
    }

    async fn publish(&mut self, messages: &[Message]) -> Result<(), PublishError> {
        self.reconnect_if_needed().await.map_err(unconfirmed)?;
        self.has_failed = true;
        self.check_stream().await.map_err(unconfirmed)?;
        let (sequence, last) = match self.last.take() {
            Some(last) => last,
            None => self.read_last().await.map_err(unconfirmed)?,
        };
        let stored = last.count_stored(messages)?;
        self.check_stored(sequence, last, &messages[..stored]).await?;
        self.send(&messages[stored..], sequence).await.map_err(|error| error.after(stored))?;
        let last = messages.last().map_or(last, |last| LastMessage { position: last.position, id: last.event.id });
        let sequence = sequence + (messages.len() - stored) as u64;
        self.settings.progress.confirm(self.lane, self.name(), sequence.cast_signed());
        self.last = Some((sequence, last));
        self.has_failed = false;
        Ok(())
    }
}

impl TryFrom<&async_nats::Message> for Message {
    type Error = InvalidMessage;

    fn try_from(message: &async_nats::Message) -> Result<Self, InvalidMessage> {
        read_message(message.headers.as_ref(), &message.payload)
    }
}

impl TryFrom<&StreamMessage> for Message {
    type Error = InvalidMessage;

    fn try_from(message: &StreamMessage) -> Result<Self, InvalidMessage> {
        read_message(Some(&message.headers), &message.payload)
    }
}

fn read_message(headers: Option<&HeaderMap>, payload: &Bytes) -> Result<Message, InvalidMessage> {
    let headers = headers.into_iter().flat_map(HeaderMap::iter);
    let first = headers.filter_map(|(name, values)| Some((name.as_ref(), values.first()?.as_str())));
    from_headers(first, payload.clone())
}
