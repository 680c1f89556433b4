//! What operators see and change in an outbox. `verdict outbox` uses it.

use std::{collections::BTreeMap, time::Duration};

use serde::Serialize;
use uuid::Uuid;

use crate::{Error, OpenError};

/// An outbox, as operators use it.
pub trait Operator: Send {
    /// Creates the tables that are missing, and `lanes` lanes.
    fn init(&mut self, lanes: u16) -> impl Future<Output = Result<(), OpenError>> + Send;

    /// The lanes, in order.
    fn lanes(&mut self) -> impl Future<Output = Result<Vec<LaneStatus>, OpenError>> + Send;

    /// The last error of each lane that stands still, as its relay has recorded it.
    fn lane_problems(&mut self) -> impl Future<Output = Result<BTreeMap<u16, String>, Error>> + Send {
        async { Ok(BTreeMap::new()) }
    }

    /// Counts the events in lanes that do not exist. No relay publishes them.
    fn strays(&mut self) -> impl Future<Output = Result<u64, Error>> + Send;

    /// The parked events, in the order in which they were written, up to `limit`.
    fn parked(&mut self, limit: u32) -> impl Future<Output = Result<Vec<ParkedStatus>, Error>> + Send;

    /// Requests that the parked events of a key, or of all keys, are published again. The relay does so within a second.
    /// Returns their number.
    fn redrive(&mut self, key: Option<&str>) -> impl Future<Output = Result<u64, Error>> + Send;

    /// Deletes a parked event. If no refused event of its key is left, the others are published. Returns `false` if there
    /// is no such event.
    fn discard(&mut self, id: Uuid) -> impl Future<Output = Result<bool, Error>> + Send;

    /// The same, and records the event with the reason in `verdict_discarded`.
    fn discard_with_reason(&mut self, _id: Uuid, _reason: &str) -> impl Future<Output = Result<bool, Error>> + Send {
        async { Err("this outbox cannot record a reason".into()) }
    }

    /// Gives each lane a new source, so that brokers and consumers can tell a copy of a database from the original.
    fn replace_sources(&mut self) -> impl Future<Output = Result<(), Error>> + Send {
        async { Err("this outbox cannot replace its sources".into()) }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct LaneStatus {
    pub lane: u16,
    /// The relay that works on the lane. Empty if none has taken it.
    pub holder: String,
    /// Seconds since the relay renewed its lease. It does so every second.
    pub renewed_seconds: f64,
    /// Events in the outbox.
    pub events: u32,
    /// The age of the oldest one.
    pub oldest_seconds: Option<f64>,
    pub parked: u32,
}

impl LaneStatus {
    /// No relay works on the lane.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.holder.is_empty() || self.renewed_seconds > Duration::from_secs(5).as_secs_f64()
    }
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ParkedStatus {
    pub id: Uuid,
    pub topic: String,
    pub key: String,
    pub version: Option<i64>,
    pub reason: String,
    pub parked_seconds: f64,
    /// The relay is about to publish it again.
    pub redrive: bool,
}
