//! Observations of a transaction, and the figures that follow from them. They are the same for both coordinators.

use std::{fmt, sync::Arc, time::Duration};

use parking_lot::Mutex;
use verdict_protocol::Outcome;

use super::WALLET;
use crate::history::now;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Observation {
    /// The coordinator sent PREPARE to a participant.
    PrepareSent,
    /// The coordinator sent the decision to a participant.
    DecisionSent(Outcome),
    /// The coordinator received an acknowledgement.
    Acknowledged,
    /// A message between the coordinator and a participant, including the above.
    Message,
    /// A message between Verdict's nodes.
    PeerMessage,
    /// A participant's row was locked or unlocked.
    Locked(usize),
    Unlocked(usize),
    /// A participant or the classic coordinator forced a write, or one of Verdict's nodes did.
    Forced,
    NodeForced,
}

/// All observations with their times. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct Observed(Arc<Mutex<Vec<(Duration, Observation)>>>);

impl Observed {
    pub(super) fn add(&self, what: Observation) {
        self.0.lock().push((now(), what));
    }

    pub(super) fn events(&self) -> Vec<(Duration, Observation)> {
        self.0.lock().clone()
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}

/// A duration in tenths of a millisecond. It is rounded, because the simulator adds some nanoseconds for each step of
/// a task.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Millis(u128);

impl Millis {
    #[must_use]
    pub const fn new(whole: u128, tenths: u128) -> Self {
        Self(whole * 10 + tenths)
    }
}

impl From<Duration> for Millis {
    fn from(duration: Duration) -> Self {
        Self((duration.as_micros() + 50) / 100)
    }
}

impl fmt::Display for Millis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (whole, tenths) = (self.0 / 10, self.0 % 10);
        match whole {
            ..1_000 => write!(f, "{whole}.{tenths} ms"),
            _ => write!(f, "{},{:03}.{tenths} ms", whole / 1_000, whole % 1_000),
        }
    }
}

impl fmt::Debug for Millis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// The figures of a transaction. Times count from the first PREPARE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Figures {
    pub outcome: Outcome,
    /// When the decision was first sent.
    pub sent: Millis,
    /// When the last row was free.
    pub free: Millis,
    pub wallet_free: Millis,
    /// The longest time that a row was locked.
    pub held: Millis,
    /// When the last acknowledgement arrived.
    pub acknowledged: Millis,
    /// Messages between the coordinator and the participants until then.
    pub messages: usize,
    /// Messages between Verdict's nodes, including heartbeats.
    pub peer_messages: usize,
    /// Forced writes of the participants and the classic coordinator.
    pub forced: usize,
    /// Forced writes of all of Verdict's nodes.
    pub node_forced: usize,
}

impl Figures {
    /// Returns `None` until the transaction is decided and acknowledged.
    pub(super) fn of(observed: &Observed) -> Option<Self> {
        let events = observed.events();
        let begun = events.iter().find(|(_, what)| *what == Observation::PrepareSent)?.0;
        let since = |at: Duration| at.saturating_sub(begun);
        let last = |wanted: fn(&Observation) -> bool| events.iter().rfind(|(_, what)| wanted(what)).map(|(at, _)| *at);
        let (sent, outcome) = events.iter().find_map(|(at, what)| match what {
            Observation::DecisionSent(outcome) => Some((*at, *outcome)),
            _ => None,
        })?;
        let acknowledged = last(|what| *what == Observation::Acknowledged)?;
        let count =
            |wanted: Observation| events.iter().filter(|(at, what)| *at <= acknowledged && *what == wanted).count();
        let held = |participant: usize| {
            let locked = events.iter().find(|(_, what)| *what == Observation::Locked(participant))?.0;
            let free = events.iter().find(|(_, what)| *what == Observation::Unlocked(participant))?.0;
            Some((free, free.saturating_sub(locked)))
        };
        let rows: Vec<_> = (0..super::PARTICIPANTS.len()).filter_map(held).collect();
        Some(Self {
            outcome,
            sent: since(sent).into(),
            free: since(rows.iter().map(|(free, _)| *free).max()?).into(),
            wallet_free: since(rows.get(WALLET)?.0).into(),
            held: rows.iter().map(|(_, held)| *held).max()?.into(),
            acknowledged: since(acknowledged).into(),
            messages: count(Observation::Message),
            peer_messages: count(Observation::PeerMessage),
            forced: count(Observation::Forced),
            node_forced: count(Observation::NodeForced),
        })
    }
}

/// How often the row was unlocked in the second after its first release.
pub(super) fn commits_in_a_second(observed: &Observed, participant: usize) -> usize {
    let events = observed.events();
    let free: Vec<Duration> =
        events.iter().filter(|(_, what)| *what == Observation::Unlocked(participant)).map(|(at, _)| *at).collect();
    let second = Duration::from_secs(1);
    let within = |from: &Duration| free.iter().filter(|at| **at > *from && **at <= *from + second).count();
    free.first().map_or(0, within)
}
