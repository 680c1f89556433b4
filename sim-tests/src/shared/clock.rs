//! Wall clocks with errors.

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering},
};

use verdict_client::{Clock, LogTime};

use crate::{history::now, plan::Skew};

/// What an exact clock shows at the start of a run, in milliseconds since the epoch.
pub const BEGINNING_MS: i64 = 1_900_000_000_000;

#[derive(Clone, Debug)]
pub(crate) struct SkewedClock {
    pub skew: Skew,
    pub jump_ms: Arc<AtomicI64>,
    pub common_jump_ms: Arc<AtomicI64>,
    /// The resolution of the clock.
    pub step_ms: i64,
}

impl Clock for SkewedClock {
    fn now(&self) -> LogTime {
        let elapsed = i64::try_from(now().as_millis()).unwrap_or(i64::MAX);
        let Skew { offset_ms, drift } = self.skew;
        let jump_ms = self.jump_ms.load(Ordering::Relaxed) + self.common_jump_ms.load(Ordering::Relaxed);
        let shown = BEGINNING_MS + elapsed + elapsed * drift / 1_000_000 + offset_ms + jump_ms;
        LogTime::from_millis(u64::try_from(shown - shown % self.step_ms).unwrap_or(0))
    }
}
