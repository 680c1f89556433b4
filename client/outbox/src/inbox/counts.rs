//! What an [`Inbox`] counts in the consumer's process.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use super::Inbox;

/// An inbox does not see how a transaction ends: a message that is rolled back and comes again counts as applied twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counts {
    /// Messages that a handler has accepted, or that were new to `once`, `newer`, `newer_event` or `begin_effect`.
    pub applied: u64,
    /// Messages that were known already, or outdated by a later version.
    pub repeated: u64,
}

#[derive(Debug, Default)]
pub(super) struct Counters {
    applied: AtomicU64,
    repeated: AtomicU64,
}

impl Counters {
    /// Returns `is_new`.
    pub(super) fn record(&self, is_new: bool) -> bool {
        let counter = if is_new { &self.applied } else { &self.repeated };
        counter.fetch_add(1, Relaxed);
        is_new
    }
}

impl Inbox {
    /// What this inbox and its clones have counted.
    #[must_use]
    pub fn counts(&self) -> Counts {
        Counts { applied: self.counters.applied.load(Relaxed), repeated: self.counters.repeated.load(Relaxed) }
    }

    /// The counts in Prometheus's text format. Those of one consumer are added up, so pass no clone beside its original.
    #[must_use]
    pub fn metrics(inboxes: &[&Self]) -> String {
        let family = |name: &str, value: fn(Counts) -> u64| {
            let mut sums = BTreeMap::<&str, u64>::new();
            for inbox in inboxes {
                *sums.entry(inbox.consumer.as_str()).or_default() += value(inbox.counts());
            }
            let mut text = format!("# TYPE verdict_inbox_{name}_total counter\n");
            for (consumer, sum) in sums {
                let label = consumer.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
                text.push_str(&format!("verdict_inbox_{name}_total{{consumer=\"{label}\"}} {sum}\n"));
            }
            text
        };
        [family("applied", |counts| counts.applied), family("repeated", |counts| counts.repeated)].concat()
    }
}
