//! [`Broker`]: what a relay needs of a message broker.

use thiserror::Error;
use uuid::Uuid;

use crate::{Error, Event, Message};

/// A connection to a message broker, for one lane. It reconnects by itself.
pub trait Broker: Send {
    /// Checks an event before it is published.
    ///
    /// # Errors
    /// Why the broker will never accept the event, for example because it is too large. The relay parks it.
    fn check(&self, event: &Event) -> Result<(), String>;

    /// Reads the limits again by which [`Self::check`] refuses events. It is called before refused events are redriven.
    fn refresh_limits(&mut self) -> impl Future<Output = Result<(), crate::Error>> + Send {
        async { Ok(()) }
    }

    /// The streams that have lost confirmed messages since the last call.
    fn take_rewound(&mut self) -> Vec<String> {
        Vec::new()
    }

    /// Publishes messages in this order, and returns once the broker has stored them all. If it can't store one, it must
    /// not store a later one of the same key.
    ///
    /// The broker may have the first of them already, because an earlier confirmation was lost. One that can tell stores
    /// only the others.
    fn publish(&mut self, messages: &[Message]) -> impl Future<Output = Result<(), PublishError>> + Send;
}

/// The last message that a broker has stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LastMessage {
    pub position: i64,
    pub id: Uuid,
}

impl LastMessage {
    /// How many of the first messages are stored.
    ///
    /// # Errors
    /// [`PublishError::PositionTaken`] if the broker's last message is another one with a higher position.
    pub fn count_stored(self, messages: &[Message]) -> Result<usize, PublishError> {
        let stored = messages.partition_point(|message| message.position <= self.position);
        match messages[..stored].last() {
            Some(last) if (last.position, last.event.id) != (self.position, self.id) => {
                Err(PublishError::PositionTaken { last: self.position })
            }
            _ => Ok(stored),
        }
    }

    /// `found` is in the broker, at a place among the messages that count as stored. If another outbox has published it, the
    /// broker has refused one of ours there, although it has taken later ones.
    #[cfg(any(feature = "nats", feature = "redis"))]
    pub(crate) fn require_own(self, found: &Message, own: &Message) -> Result<(), PublishError> {
        if found.source == own.source {
            return Ok(());
        }
        tracing::error!(
            other = %found.source,
            "another outbox publishes to the same stream, so events are repeated and lose their order: give each relay its own `name`"
        );
        Err(PublishError::PositionTaken { last: self.position })
    }
}

#[derive(Debug, Error)]
pub enum PublishError {
    /// The broker holds messages with higher positions, because the outbox was restored to an earlier time. Nothing was
    /// stored.
    #[error("the broker has messages up to position {last}")]
    PositionTaken { last: i64 },
    /// The relay publishes the rest again.
    #[error("the broker did not store all messages")]
    Failed {
        confirmed: usize,
        #[source]
        source: Error,
    },
    /// The same, but the broker works, and has refused a message for now. Another relay would get the same answer.
    #[error("the broker does not accept a message now")]
    Refused {
        confirmed: usize,
        #[source]
        source: Error,
    },
}

#[derive(Debug, Error)]
#[error("{0}")]
struct Permanent(String);

impl PublishError {
    /// The first `confirmed` messages are stored, and the broker will never accept one of the others. The relay finds it by
    /// sending fewer, and parks it.
    pub fn permanent(confirmed: usize, reason: impl std::fmt::Display) -> Self {
        Self::Refused { confirmed, source: Box::new(Permanent(reason.to_string())) }
    }

    pub(super) fn permanent_reason(&self) -> Option<&str> {
        let Self::Refused { source, .. } = self else { return None };
        source.downcast_ref().map(|Permanent(reason)| reason.as_str())
    }

    /// The first `confirmed` messages are stored. Some of the others may be.
    pub fn failed(confirmed: usize, source: impl Into<Error>) -> Self {
        Self::Failed { confirmed, source: source.into() }
    }

    /// The error for a list that begins with `stored` more messages.
    #[cfg(feature = "nats")]
    pub(crate) fn after(self, stored: usize) -> Self {
        match self {
            Self::Failed { confirmed, source } => Self::Failed { confirmed: confirmed + stored, source },
            Self::Refused { confirmed, source } => Self::Refused { confirmed: confirmed + stored, source },
            Self::PositionTaken { .. } => self,
        }
    }

    /// How many of the first messages are stored for certain.
    pub(super) fn confirmed(&self) -> usize {
        match self {
            Self::PositionTaken { .. } => 0,
            Self::Failed { confirmed, .. } | Self::Refused { confirmed, .. } => *confirmed,
        }
    }
}
