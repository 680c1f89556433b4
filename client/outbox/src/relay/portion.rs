//! [`Portion`]: how much of a batch goes to the broker at once.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use crate::Message;

/// A portion that is stored within this time may grow. One that fails later may have been too large.
const QUICK: Duration = Duration::from_secs(2);
/// About the size of our own headers.
const OVERHEAD: usize = 256;

/// A limit in bytes. It outlasts connections, since a timeout ends them.
#[derive(Debug)]
pub(super) struct Portion(AtomicUsize);

impl Portion {
    pub(super) fn unlimited() -> Self {
        Self(AtomicUsize::new(usize::MAX))
    }

    /// How many of the first messages fit: at least one.
    pub(super) fn count(&self, messages: &[Message]) -> usize {
        let left = messages.iter().scan(self.0.load(Relaxed), |left, message| {
            *left = left.checked_sub(size(message))?;
            Some(())
        });
        left.count().max(1)
    }

    pub(super) fn adapt(&self, sent: &[Message], took: Duration, is_stored: bool) {
        let bytes: usize = sent.iter().map(size).sum();
        match (is_stored, took < QUICK) {
            (true, true) => _ = self.0.fetch_max(bytes * 2, Relaxed),
            // A broker that is slow at any size must not stay at single messages.
            (true, false) => _ = self.0.fetch_max(bytes + bytes / sent.len(), Relaxed),
            (false, false) => self.0.store(bytes / 4, Relaxed),
            (false, true) => {}
        }
    }

    /// Goes on with a single message, to find the one that the broker refuses.
    pub(super) fn restart(&self) {
        self.0.store(0, Relaxed);
    }
}

fn size(message: &Message) -> usize {
    message.event.size() + OVERHEAD
}
