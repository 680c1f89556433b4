//! Whether a participant replies. A lost and a regained participant is logged once.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::{info, warn};
use verdict_client::{NotAnswered, with_causes};
use verdict_protocol::ResourceName;

/// A participant counts as lost when a call fails and none was answered for this long.
const LOST_AFTER: Duration = Duration::from_secs(2);
/// With more calls than this at a time a participant counts as slow.
const MAX_FAST_CALLS: usize = 32;

#[derive(Debug)]
pub(super) struct Contact {
    resource: ResourceName,
    /// Calls that wait for a reply.
    calls: AtomicUsize,
    state: Mutex<ContactState>,
}

#[derive(Debug, Default)]
struct ContactState {
    replied_at: Option<Instant>,
    /// The error with which the participant was lost.
    lost: Option<String>,
}

impl Contact {
    pub(super) fn new(resource: ResourceName) -> Self {
        Self { resource, calls: AtomicUsize::new(0), state: Mutex::default() }
    }

    /// Counts a call while it is running.
    pub(super) async fn count<T>(&self, call: impl Future<Output = T>) -> T {
        self.calls.fetch_add(1, Relaxed);
        let reply = call.await;
        self.calls.fetch_sub(1, Relaxed);
        reply
    }

    /// Whether many calls wait for a reply. Then a late reply is hardly a lost one.
    pub(super) fn is_slow(&self) -> bool {
        self.calls.load(Relaxed) > MAX_FAST_CALLS
    }

    /// Records the result of a call, which is `None` after a `timeout`. `expected` names the reply in the error.
    pub(super) fn record<T>(
        &self,
        reply: Option<Result<T, NotAnswered>>,
        expected: &str,
        timeout: Duration,
    ) -> Result<T, String> {
        let reply = match reply {
            Some(reply) => reply.map_err(|error| with_causes(&error)),
            None => Err(format!("no {expected} within {timeout:?}")),
        };
        match &reply {
            Ok(_) => self.record_reply(),
            Err(error) => self.record_failure(error),
        }
        reply
    }

    pub(super) fn is_lost(&self) -> bool {
        self.state.lock().lost.is_some()
    }

    /// Whether the participant replies, or the error with which it was lost. None before the first reply or loss.
    pub(super) fn status(&self) -> Option<Result<(), String>> {
        let state = self.state.lock();
        state.lost.clone().map(Err).or(state.replied_at.map(|_| Ok(())))
    }

    pub(super) fn has_replied_lately(&self) -> bool {
        let replied_at = self.state.lock().replied_at;
        replied_at.is_some_and(|at| at.elapsed() <= LOST_AFTER)
    }

    fn record_reply(&self) {
        let mut state = self.state.lock();
        state.replied_at = Some(Instant::now());
        let was_lost = state.lost.take().is_some();
        drop(state);
        if was_lost {
            info!("participant {} replied again", self.resource);
        }
    }

    fn record_failure(&self, error: &str) {
        let mut state = self.state.lock();
        let is_silent = state.replied_at.is_none_or(|at| at.elapsed() > LOST_AFTER);
        let is_newly_lost = is_silent && state.lost.replace(error.to_owned()).is_none();
        drop(state);
        if is_newly_lost {
            warn!(error, "lost participant {}: its branches wait until it replies", self.resource);
        }
    }
}
