//! [`Settings`] of a relay, and what it reports to an [`Observer`].

use std::{fmt::Debug, sync::Arc, time::Duration};

use serde::Deserialize;

use super::RelayOptions;

/// For [`Relay::start_with`](super::Relay::start_with).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Settings {
    pub options: RelayOptions,
    pub on_refused: OnRefused,
    pub observer: Option<Arc<dyn Observer>>,
}

impl Settings {
    pub fn new(options: impl Into<RelayOptions>) -> Self {
        Self { options: options.into(), on_refused: OnRefused::default(), observer: None }
    }
}

/// What happens at an event that is unreadable, or that the broker will never accept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum OnRefused {
    /// It is parked with the later events of its key.
    #[default]
    Park,
    /// Its lane waits until the cause is removed.
    Stop,
}

/// Turns the activity of a relay into metrics. It must not block.
pub trait Observer: Debug + Send + Sync {
    fn observe(&self, lane: u16, activity: Activity);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Activity {
    /// The broker has stored this many events.
    Published(u64),
    /// This many events are sent again.
    Repeated(u64),
    /// The broker took this long to store a batch.
    BatchStored(Duration),
    /// This relay took a lane that its holder had not released.
    TookOver,
    /// Another relay took the lane from this one.
    Fenced,
    /// A stream ends before an event that the broker had confirmed to this relay.
    Rewound,
    /// Whether the relay works on the lane or stands by, without an error.
    Ready(bool),
}
