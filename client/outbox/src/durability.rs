//! What all brokers share to lose no event: the refusal of unsafe settings, and the notice of a loss.
#![cfg_attr(not(all(feature = "nats", feature = "redis")), allow(dead_code, reason = "each broker uses a part"))]

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use thiserror::Error;

use crate::{Error, relay::PublishError};

/// The broker confirms events that it can lose. The text has the cause and the remedy, in few words: a lane's status
/// holds 255 characters.
#[derive(Debug, Error)]
#[error("{0}, or set allow_event_loss = true")]
pub(crate) struct Unsafe(String);

impl Unsafe {
    pub(crate) fn error(cause_and_remedy: impl Into<String>) -> Error {
        Box::new(Self(cause_and_remedy.into()))
    }
}

/// Keeps all messages of a call in the outbox. Another relay would find the same settings, so a refusal keeps the lane.
pub(crate) fn unconfirmed(source: Error) -> PublishError {
    if source.is::<Unsafe>() { PublishError::Refused { confirmed: 0, source } } else { PublishError::failed(0, source) }
}

/// How far the broker has confirmed each stream. Clones share it, so that it outlives a connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress(Arc<Mutex<BTreeMap<u16, Lane>>>);

#[derive(Debug, Default)]
struct Lane {
    ends: BTreeMap<String, i64>,
    rewound: Vec<String>,
}

impl Progress {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u16, Lane>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn confirm(&self, lane: u16, stream: &str, end: i64) {
        self.lock().entry(lane).or_default().ends.insert(stream.to_owned(), end);
    }

    /// Notes a stream that ends before what was confirmed, once for each loss.
    pub(crate) fn compare(&self, lane: u16, stream: &str, end: i64) {
        let mut lanes = self.lock();
        let lane = lanes.entry(lane).or_default();
        if lane.ends.get(stream).is_some_and(|confirmed| end < *confirmed) {
            lane.ends.remove(stream);
            lane.rewound.push(stream.to_owned());
        }
    }

    pub(crate) fn take_rewound(&self, lane: u16) -> Vec<String> {
        std::mem::take(&mut self.lock().entry(lane).or_default().rewound)
    }
}
