//! Measures an operation of the disk while it runs, so that one which never ends shows too.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Clones share the time.
#[derive(Debug, Clone, Default)]
pub(crate) struct Stopwatch(Arc<Mutex<Option<Instant>>>);

impl Stopwatch {
    pub(crate) fn restart(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    pub(crate) fn stop(&self) {
        *self.0.lock() = None;
    }

    /// Zero while it is stopped.
    pub(crate) fn elapsed(&self) -> Duration {
        self.0.lock().map_or(Duration::ZERO, |since| since.elapsed())
    }
}
