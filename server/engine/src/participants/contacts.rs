//! Whether a participant replies. A lost and a regained participant is logged once.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::{info, warn};
use verdict_client::{NotAnswered, with_causes};
use verdict_participant::ErrorReply;
use verdict_protocol::{CallFailure, ErrorKind, ResourceName, shorten};

use super::error_kinds::kind_of;
use crate::congestion::Congestion;

/// A participant counts as lost when a call fails and none has succeeded for this long.
const LOST_AFTER: Duration = Duration::from_secs(2);
/// A participant with slow steps is probed after this time without a reply.
const PROBE_AFTER: Duration = Duration::from_millis(450);
/// With more calls than this at a time a participant counts as busy.
const MAX_FAST_CALLS: usize = 32;
/// Open calls to one participant. Over HTTP each has a connection. New work is refused at half of them.
pub(super) const MAX_CALLS: usize = 8_192;
/// The last error is kept for each branch.
const MAX_ERROR_BYTES: usize = 1_000;

/// A database cannot fail over within a shorter pause between two replies.
const SHORTEST_OUTAGE: Duration = Duration::from_millis(200);

/// When a participant has done work for this node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Activity {
    pub(super) began_at: Option<Instant>,
    pub(super) worked_at: Option<Instant>,
    /// The time of its last error, or the end of its last pause.
    pub(super) paused_until: Option<Instant>,
}

impl Activity {
    pub(super) fn is_pausing(&self, now: Instant) -> bool {
        self.worked_at.is_none_or(|at| now.saturating_duration_since(at) >= SHORTEST_OUTAGE)
    }

    fn record_work(&mut self, now: Instant) {
        if self.is_pausing(now) {
            self.paused_until = Some(now);
        }
        self.began_at.get_or_insert(now);
        self.worked_at = Some(now);
    }
}

/// Why an attempt failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// The participant is alive, and replied with this error.
    Replied(CallFailure),
    Unreached(CallFailure),
    /// The participant is alive, and has not replied to a step or an undo yet.
    StillRunning(String),
}

impl Failure {
    pub(super) fn unreached(text: String) -> Self {
        Self::Unreached(CallFailure::other(text))
    }

    pub(super) fn of(error: &NotAnswered) -> Self {
        let text = shorten(&verdict_protocol::without_url_secrets(&with_causes(error)), MAX_ERROR_BYTES).into_owned();
        let failure = CallFailure { kind: kind_of(error), text };
        if ErrorReply::is_cause_of(error) { Self::Replied(failure) } else { Self::Unreached(failure) }
    }
}

#[derive(Debug)]
pub(super) struct Contact {
    pub(super) resource: ResourceName,
    state: Mutex<ContactState>,
}

#[derive(Debug, Default)]
struct ContactState {
    /// Calls that wait for a reply.
    calls: usize,
    /// Of the calls that should be quick: all but those of sagas.
    congestion: Congestion,
    /// With an error too.
    replied_at: Option<Instant>,
    succeeded_at: Option<Instant>,
    probed_at: Option<Instant>,
    activity: Activity,
    /// The error with which the participant was lost.
    lost: Option<CallFailure>,
}

impl Contact {
    pub(super) fn new(resource: ResourceName) -> Self {
        Self { resource, state: Mutex::default() }
    }

    pub(super) fn begin_call(&self, is_step: bool) {
        let mut state = self.state.lock();
        state.calls += 1;
        state.congestion.add(usize::from(!is_step));
    }

    pub(super) fn end_call(&self, is_step: bool) {
        let mut state = self.state.lock();
        state.calls -= 1;
        state.congestion.remove(usize::from(!is_step));
    }

    /// Whether many calls wait for a reply. Then a late reply is hardly a lost one.
    pub(super) fn is_busy(&self) -> bool {
        self.state.lock().calls > MAX_FAST_CALLS
    }

    pub(super) fn is_full(&self) -> bool {
        self.state.lock().calls >= MAX_CALLS
    }

    pub(super) fn is_congested(&self, now: Instant) -> bool {
        let state = self.state.lock();
        state.calls >= MAX_CALLS / 2 || state.congestion.is_standing(now)
    }

    /// Whether a probe is due. The next one is not due for a while.
    pub(super) fn begin_probe(&self) -> bool {
        let mut state = self.state.lock();
        let is_due = state.replied_at.max(state.probed_at).is_none_or(|at| at.elapsed() >= PROBE_AFTER);
        if is_due {
            state.probed_at = Some(Instant::now());
        }
        is_due
    }

    /// Records the result of a message. `began` is the start of its call; none for a probe.
    pub(super) fn record<T>(&self, reply: Result<T, NotAnswered>, began: Option<Instant>) -> Result<T, Failure> {
        let result = reply.map_err(|error| Failure::of(&error));
        match &result {
            Ok(_) => self.record_reply(began),
            Err(Failure::Replied(_)) if began.is_none() => self.record_reply(None),
            Err(Failure::Replied(error)) => {
                self.state.lock().replied_at = Some(Instant::now());
                self.record_failure(error);
            }
            Err(Failure::Unreached(CallFailure { kind: ErrorKind::NotLogged, .. }) | Failure::StillRunning(_)) => {}
            Err(Failure::Unreached(error)) => self.record_failure(error),
        }
        result
    }

    /// `expected` names the reply that did not come.
    pub(super) fn record_timeout(&self, expected: &str, waited: Duration) -> Failure {
        let error = CallFailure::other(format!("no {expected} within {waited:?}"));
        self.record_failure(&error);
        Failure::Unreached(error)
    }

    /// Whether it is lost, and has not even replied with an error.
    pub(super) fn is_silent(&self) -> bool {
        !self.has_replied_lately() && self.state.lock().lost.is_some()
    }

    /// Whether the participant replies, or the error with which it was lost. None before the first reply or loss.
    pub(super) fn status(&self) -> Option<Result<(), CallFailure>> {
        let state = self.state.lock();
        state.lost.clone().map(Err).or(state.replied_at.map(|_| Ok(())))
    }

    pub(super) fn activity(&self) -> Activity {
        self.state.lock().activity
    }

    pub(super) fn has_replied_lately(&self) -> bool {
        let replied_at = self.state.lock().replied_at;
        replied_at.is_some_and(|at| at.elapsed() <= LOST_AFTER)
    }

    fn record_reply(&self, began: Option<Instant>) {
        let mut state = self.state.lock();
        let now = Instant::now();
        (state.replied_at, state.succeeded_at) = (Some(now), Some(now));
        if let Some(began) = began {
            state.congestion.record(began, now);
            state.activity.record_work(now);
        }
        let was_lost = state.lost.take().is_some();
        drop(state);
        if was_lost {
            info!("participant {} replied again", self.resource);
        }
    }

    fn record_failure(&self, error: &CallFailure) {
        let mut state = self.state.lock();
        state.activity.paused_until = Some(Instant::now());
        let only_fails = state.succeeded_at.is_none_or(|at| at.elapsed() > LOST_AFTER);
        let is_newly_lost = only_fails && state.lost.replace(error.clone()).is_none();
        drop(state);
        if is_newly_lost {
            warn!(error = error.text, "lost participant {}: no call succeeds, will retry", self.resource);
        }
    }
}
