//! Finds out on a promoted standby whether a transaction of the former primary was committed.
//!
//! `pg_xact_status` alone does not show it: a standby that never received a transaction gives its number to a new one.
//! The number is still the old transaction's in two cases:
//!
//! - The standby has replayed the log up to a position at which the agent saw the primary past that number.
//! - Its commit time (`track_commit_timestamp`) is not after the last one that the standby replayed. This assumes that
//!   the standby's clock is behind by less than the failover took.

use std::collections::VecDeque;

use crate::driver::postgres::{
    evidence::Evidence,
    statements::{SYSTEM, TIMELINE},
};

/// Ten minutes of sweeps under load.
const MAX_POSITIONS: usize = 600;

/// Positions in the log, oldest first. Each comes with a number below which all had been assigned by then.
#[derive(Default)]
pub(super) struct LogPositions(VecDeque<(Evidence, u64)>);

impl LogPositions {
    pub(super) fn record(&mut self, next: Evidence, position: u64) {
        // A crash can take back numbers whose records were not flushed.
        self.0.retain(|(seen, _)| !is_later(*seen, next));
        if self.0.back().is_none_or(|(seen, _)| *seen != next) {
            self.0.push_back((next, position));
        }
        if self.0.len() > MAX_POSITIONS {
            self.0.pop_front();
        }
    }

    /// A query that returns `committed` only if that is shown.
    pub(super) fn status_query(&self, evidence: Evidence) -> Option<String> {
        let xid8 = evidence.xid8;
        let system = evidence.system?;
        let timeline = evidence.timeline;
        let seen = self.0.iter().find(|(seen, _)| is_later(*seen, evidence));
        let position = seen.map_or_else(|| "NULL".to_owned(), |(_, position)| position.to_string());
        // The checkpoint shows that the last replay followed that timeline, and was no recovery from a later crash.
        Some(format!(
            "SELECT pg_xact_status('{xid8}'::xid8) FROM pg_control_checkpoint() WHERE {SYSTEM} = {system} \
             AND {TIMELINE} = {timeline}::int8 + 1 AND {timeline} IN (timeline_id, prev_timeline_id) \
             AND CASE WHEN pg_last_wal_replay_lsn() - '0/0' >= {position} THEN true \
             WHEN current_setting('track_commit_timestamp')::bool \
             THEN pg_xact_commit_timestamp(xid('{xid8}'::xid8)) <= pg_last_xact_replay_timestamp() END"
        ))
    }
}

fn is_later(one: Evidence, other: Evidence) -> bool {
    (one.system, one.timeline) == (other.system, other.timeline) && one.xid8 > other.xid8
}
