//! Measures an operation of the disk while it runs, so that one which never ends shows too.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long an operation counts after its end. An idle replica starts the next one after a second.
const RECENT: Duration = Duration::from_millis(1_500);

/// Clones share the time.
#[derive(Debug, Clone, Default)]
pub(crate) struct Stopwatch(Arc<Mutex<Times>>);

#[derive(Debug, Default)]
struct Times {
    running_since: Option<Instant>,
    /// The duration and the end of the longest recent operation.
    longest: Option<(Duration, Instant)>,
}

impl Times {
    fn recent(&self, now: Instant) -> Duration {
        self.longest.filter(|(_, end)| now - *end <= RECENT).map_or(Duration::ZERO, |(took, _)| took)
    }

    fn stop(&mut self, now: Instant) {
        if let Some(since) = self.running_since.take().filter(|since| now - *since >= self.recent(now)) {
            self.longest = Some((now - since, now));
        }
    }
}

impl Stopwatch {
    pub(crate) fn restart(&self) {
        let mut times = self.0.lock();
        let now = Instant::now();
        times.stop(now);
        times.running_since = Some(now);
    }

    pub(crate) fn stop(&self) {
        self.0.lock().stop(Instant::now());
    }

    /// Zero while it is stopped.
    pub(crate) fn elapsed(&self) -> Duration {
        self.0.lock().running_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// The time of the running operation, or of a longer one that has just ended.
    pub(crate) fn latency(&self) -> Duration {
        self.elapsed().max(self.0.lock().recent(Instant::now()))
    }
}
