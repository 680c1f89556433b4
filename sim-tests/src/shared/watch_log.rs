//! What the watcher has received.

use parking_lot::Mutex;
use verdict_client::WatchEvent;

/// The events that one process of the watcher received.
#[derive(Clone, Debug, Default)]
pub struct WatchSegment {
    /// The index after which it begins.
    pub after: u64,
    /// Without progress marks.
    pub received: Vec<WatchEvent>,
    /// The last index whose events were all received.
    pub seen: u64,
}

/// All segments; the last one may still grow.
#[derive(Debug, Default)]
pub struct WatchLog(Mutex<Vec<WatchSegment>>);

impl WatchLog {
    #[must_use]
    pub fn segments(&self) -> Vec<WatchSegment> {
        self.0.lock().clone()
    }

    /// Starts a new segment, and returns the index after which it begins.
    pub(crate) fn start_segment(&self) -> u64 {
        let mut segments = self.0.lock();
        let after = segments.last().map_or(0, |segment| segment.seen);
        segments.push(WatchSegment { after, received: Vec::new(), seen: after });
        after
    }

    pub(crate) fn record(&self, watched: WatchEvent, seen: u64) {
        let mut segments = self.0.lock();
        let Some(segment) = segments.last_mut() else { return };
        segment.seen = seen;
        if !matches!(watched, WatchEvent::Mark { .. }) {
            segment.received.push(watched);
        }
    }
}
