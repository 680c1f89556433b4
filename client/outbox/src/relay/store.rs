//! [`Store`]: what a relay needs of the database.

use std::{fmt::Write as _, time::SystemTime};

use uuid::Uuid;
use verdict_types::Xid;

use crate::{Error, Event};

/// A batch holds events up to this size, and one event of any size.
pub const MAX_BATCH_BYTES: usize = 4 << 20;

/// One lane of an outbox. After an error the relay drops the store and connects anew.
pub trait Store: Send {
    /// Reads the state of the lane. `None` if there is no such lane.
    fn state(&mut self) -> impl Future<Output = Result<Option<LaneState>, Error>> + Send;

    /// Applies a change in one transaction, if the lane's number is still `n`, and increases the number by one. Returns
    /// `false` if another relay has changed the lane.
    fn advance(&mut self, n: i64, change: &Advance<'_>) -> impl Future<Output = Result<bool, Error>> + Send;

    /// Reads the next committed events in the order of their numbers, up to `limit` and [`MAX_BATCH_BYTES`], without those
    /// of the recorded batch. Each event is returned once, until events are redriven: the relay records or parks all of
    /// them before it reads on.
    fn read(&mut self, recorded: &[i64], limit: usize) -> impl Future<Output = Result<Vec<StoredEvent>, Error>> + Send;

    /// Reads the events with these numbers, in this order. Some may be gone.
    fn read_batch(&mut self, numbers: &[i64]) -> impl Future<Output = Result<Vec<StoredEvent>, Error>> + Send;

    /// Reads the keys that have parked events.
    fn parked_keys(&mut self) -> impl Future<Output = Result<Vec<ParkedKey>, Error>> + Send;
}

/// The state of a lane in `verdict_relay`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaneState {
    /// Grows with each change. It is lease and fence: a change names the number that it expects.
    pub n: i64,
    pub source: Uuid,
    /// The position of the batch's first event.
    pub position: i64,
    /// The numbers of the events that are being published.
    pub batch: Vec<i64>,
    /// The relay that works on the lane, for people. Empty if it has released the lane. While the lane stands still,
    /// a line with the cause follows.
    pub holder: String,
    /// The database's clock.
    pub now: SystemTime,
}

/// An event with its number in the outbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredEvent {
    pub seq: i64,
    pub written_at: SystemTime,
    pub event: Event,
}

/// A change of a lane.
#[derive(Clone, Debug, Default)]
pub struct Advance<'a> {
    pub position: i64,
    pub batch: &'a [i64],
    pub holder: &'a str,
    /// Published events, to delete.
    pub published: &'a [i64],
    /// Events to move to `verdict_parked`, with the reason.
    pub park: &'a [(i64, String)],
    /// Keys whose parked events return to the outbox, with their old numbers. Reading begins anew.
    pub redrive: &'a [String],
}

/// A key with parked events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParkedKey {
    pub key: String,
    /// An operator has requested that its events are published again.
    pub redrive: bool,
    /// One of its events was refused.
    pub refused: bool,
    /// One of its events waits for the end of this transaction.
    pub waits_for: Option<Xid>,
}

/// Why an event is parked that was not refused itself: an earlier one of its key is parked.
pub const BEHIND: &str = "behind";
/// Why an event is parked whose transaction has not ended: see [`Transactions`](super::Transactions).
pub const WAITING: &str = "waiting";

/// Writes numbers as in `verdict_relay.batch`: `17-480,483`.
#[must_use]
pub fn format_batch(numbers: &[i64]) -> String {
    let mut text = String::new();
    for run in numbers.chunk_by(|one, next| one + 1 == *next) {
        let separator = if text.is_empty() { "" } else { "," };
        // Writing to a string can't fail.
        let _ = match run {
            [one] => write!(text, "{separator}{one}"),
            _ => write!(text, "{separator}{}-{}", run[0], run[run.len() - 1]),
        };
    }
    text
}

/// Reads what [`format_batch`] wrote.
///
/// # Errors
/// The text is damaged.
pub fn parse_batch(text: &str) -> Result<Vec<i64>, Error> {
    let mut numbers = Vec::new();
    for run in text.split(',').filter(|run| !run.is_empty()) {
        let (first, last) = run.split_once('-').unwrap_or((run, run));
        numbers.extend(first.parse::<i64>()?..=last.parse::<i64>()?);
    }
    Ok(numbers)
}
