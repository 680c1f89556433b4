//! Log time: the clock of the leader, whose readings are recorded in the log. It follows the clocks of a majority.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;
use tracing::warn;
use verdict_protocol::{Command, Event, LogClock, LogTime, ProposalId};

use super::{Group, GroupState};

/// How often log time is steered towards the majority's clocks.
const STEER_EVERY: Duration = Duration::from_secs(1);

/// Sends the coordinator the wake-ups that it asks for. Never returns.
pub(crate) async fn run_timer(group: Arc<Group>) {
    loop {
        let due = group.until_wake();
        tokio::select! {
            biased;
            () = group.wake_changed.notified() => {}
            () = sleep(due.unwrap_or(Duration::MAX / 4)), if due.is_some() => group.wake(),
        }
    }
}

/// Steers log time towards the clocks of the majority, and records in the log when these were set. Never returns.
pub(crate) async fn follow_clocks(group: Arc<Group>) {
    loop {
        sleep(STEER_EVERY).await;
        group.steer_clock();
        let max_difference_ms = group.read(|ledger, _| ledger.rules().max_skew_ms) / 2;
        let nodes = group.clocks.voter_count();
        if let Some(time) = majority_time(&mut group.clocks.readings(), nodes, max_difference_ms) {
            group.record_clock_offset(time, max_difference_ms);
        }
    }
}

impl Group {
    /// The present log time. Only the leader's clock is right.
    pub(crate) fn now(&self) -> LogTime {
        self.lock().now()
    }

    fn steer_clock(&self) {
        let mut state = self.lock();
        let monotonic_us = state.monotonic_us();
        state.clock.steer(monotonic_us, &mut self.clocks.readings());
    }

    /// Proposes to record the distance between log time and the majority's clocks, which show `time`, if it differs by
    /// more than `max_difference_ms` from the recorded one. Log time itself does not jump: it measures durations.
    fn record_clock_offset(&self, time: LogTime, max_difference_ms: u64) {
        let mut state = self.lock();
        let now = state.now();
        let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
        let offset_ms = signed(time.since(now)) - signed(now.since(time));
        if !state.coordinator.leads()
            || state.ledger.cluster().is_none()
            || offset_ms.abs_diff(state.ledger.clock_offset_ms()) <= max_difference_ms
        {
            return;
        }
        // The answer is not needed: if the proposal gets lost, the next comparison repeats it.
        let commands = vec![Command::RecordClockOffset { offset_ms }];
        state.propose(ProposalId(0), commands);
        drop(state);
        self.proposals_added.notify_one();
        warn!(
            offset_ms,
            "the clocks of a majority of the nodes were set: new transactions are judged by them from now on"
        );
    }

    /// How long until the coordinator's next wake-up. None if it asked for none.
    fn until_wake(&self) -> Option<Duration> {
        let mut state = self.lock();
        let now = state.now();
        state.wake_at.map(|at| Duration::from_millis(at.since(now)))
    }

    fn wake(self: &Arc<Self>) {
        let mut state = self.lock();
        let now = state.now();
        if state.wake_at.take_if(|at| *at <= now).is_some() {
            self.handle_events(state, [Event::TimerFired]);
        }
    }
}

impl GroupState {
    pub(super) fn now(&mut self) -> LogTime {
        let monotonic_us = self.monotonic_us();
        self.clock.now(monotonic_us)
    }

    /// Starts log time where the last applied entry left it, or at the median of the clocks if that is later.
    pub(super) fn start_clock(&mut self, readings: &mut [u64]) {
        self.clock = LogClock::start(self.ledger.at(), self.monotonic_us(), readings);
    }

    fn monotonic_us(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_micros()).unwrap_or(u64::MAX)
    }
}

/// The median clock, if a majority of all nodes' clocks differs from it by at most `max_difference_ms`.
fn majority_time(readings: &mut [u64], nodes: usize, max_difference_ms: u64) -> Option<LogTime> {
    readings.sort_unstable();
    let median = *readings.get(readings.len().checked_sub(1)? / 2)?;
    let near = readings.iter().filter(|other| median.abs_diff(**other) <= max_difference_ms).count();
    (near * 2 > nodes).then(|| LogTime::from_millis(median))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_is_known_only_if_a_majority_of_clocks_agrees() {
        let time =
            |readings: &[u64], nodes| majority_time(&mut readings.to_vec(), nodes, 5).map(|time| time.as_millis());
        assert_eq!(time(&[7], 1), Some(7));
        assert_eq!(time(&[7], 3), None);
        assert_eq!(time(&[900, 7, 9], 3), Some(9));
        assert_eq!(time(&[1, 900], 3), None);
        assert_eq!(time(&[1, 400, 900], 3), None);
    }
}
