//! What a relay or an inbox exporter measures.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use prometheus_client::{
    encoding::text::encode,
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::{self, Registry},
};
use verdict_engine::internal::panics;
use verdict_outbox::{
    LaneStatus,
    inbox::operator::ParkedCount,
    relay::{Activity, Observer},
};
use verdict_telemetry::metrics::{Label, Number, events::METRICS, new_histogram, register_process_counters};

/// What was last read from the database.
#[derive(Debug, Default)]
pub(crate) struct Tables {
    pub(crate) lanes: Vec<LaneStatus>,
    pub(crate) consumers: Vec<ParkedCount>,
}

#[derive(Debug)]
pub(crate) struct EventMetrics {
    published: Family<Label, Counter>,
    repeated: Family<Label, Counter>,
    takeovers: Family<Label, Counter>,
    fenced: Family<Label, Counter>,
    rewinds: Family<Label, Counter>,
    batch_seconds: Family<Label, Histogram, fn() -> Histogram>,
    ready: Mutex<BTreeMap<u16, bool>>,
    /// None while the database cannot be read, so that no old value is exported.
    tables: Mutex<Option<Tables>>,
    inbox_rows: Mutex<BTreeMap<String, i64>>,
}

impl EventMetrics {
    pub(crate) fn new(lanes: &[u16]) -> Self {
        // `increase` misses the first step of a series that does not begin at 0.
        let zeros = || {
            let family = Family::<Label, Counter>::default();
            lanes.iter().for_each(|lane| drop(family.get_or_create(&lane_label(*lane))));
            family
        };
        Self {
            published: zeros(),
            repeated: zeros(),
            takeovers: zeros(),
            fenced: zeros(),
            rewinds: zeros(),
            batch_seconds: Family::new_with_constructor(new_histogram),
            ready: Mutex::new(lanes.iter().map(|lane| (*lane, false)).collect()),
            tables: Mutex::new(None),
            inbox_rows: Mutex::default(),
        }
    }

    pub(crate) fn set_tables(&self, tables: Option<Tables>) {
        *self.tables.lock() = tables;
    }

    pub(crate) fn set_inbox_rows(&self, rows: BTreeMap<String, i64>) {
        *self.inbox_rows.lock() = rows;
    }

    /// Why the process is not ready.
    pub(crate) fn problem(&self) -> Option<String> {
        let lane = self.ready.lock().iter().find_map(|(lane, is_ready)| (!is_ready).then_some(*lane));
        let problem = lane.map(|lane| format!("lane {lane} cannot publish: see the log")).or_else(panics::not_ready);
        problem.or_else(|| self.tables.lock().is_none().then(|| "cannot read the database: see the log".to_owned()))
    }

    pub(crate) fn text(&self) -> String {
        let all = &mut Registry::with_prefix("verdict");
        let ready = Number::default();
        ready.set(self.problem().is_none().into());
        register(all, "outbox_ready", ready);
        register_process_counters(all);
        register(all, "outbox_published", self.published.clone());
        register(all, "outbox_repeated", self.repeated.clone());
        register(all, "outbox_takeovers", self.takeovers.clone());
        register(all, "outbox_fenced", self.fenced.clone());
        register(all, "outbox_rewinds", self.rewinds.clone());
        register(all, "outbox_batch_seconds", self.batch_seconds.clone());
        if let Some(Tables { lanes, consumers }) = &*self.tables.lock() {
            let by_lane =
                |value: fn(&LaneStatus) -> f64| gauges(lanes.iter().map(|it| (lane_label(it.lane), value(it))));
            register(all, "outbox_events", by_lane(|lane| lane.events.into()));
            register(all, "outbox_oldest_seconds", by_lane(|lane| lane.oldest_seconds.unwrap_or_default()));
            register(all, "outbox_parked", by_lane(|lane| lane.parked.into()));
            let by_consumer = |value: fn(&ParkedCount) -> f64| {
                gauges(consumers.iter().map(|it| ([("consumer", it.consumer.clone())], value(it))))
            };
            register(all, "inbox_parked", by_consumer(|parked| parked.messages as f64));
            register(all, "inbox_parked_oldest_seconds", by_consumer(|parked| parked.oldest_seconds));
            let rows = self.inbox_rows.lock().clone().into_iter();
            register(all, "inbox_rows", gauges(rows.map(|(name, rows)| ([("consumer", name)], rows as f64))));
        }
        let mut text = String::new();
        // Writing to a string does not fail.
        let _ = encode(&mut text, all);
        text
    }
}

impl Observer for EventMetrics {
    fn observe(&self, lane: u16, activity: Activity) {
        let add = |family: &Family<Label, Counter>, count| _ = family.get_or_create(&lane_label(lane)).inc_by(count);
        match activity {
            Activity::Published(events) => add(&self.published, events),
            Activity::Repeated(events) => add(&self.repeated, events),
            Activity::TookOver => add(&self.takeovers, 1),
            Activity::Fenced => add(&self.fenced, 1),
            Activity::Rewound => add(&self.rewinds, 1),
            Activity::BatchStored(took) => {
                self.batch_seconds.get_or_create(&lane_label(lane)).observe(took.as_secs_f64())
            }
            Activity::Ready(is_ready) => _ = self.ready.lock().insert(lane, is_ready),
            _ => {}
        }
    }
}

fn lane_label(lane: u16) -> Label {
    [("lane", lane.to_string())]
}

fn gauges(values: impl Iterator<Item = (Label, f64)>) -> Family<Label, Number> {
    let family = Family::<Label, Number>::default();
    values.for_each(|(label, value)| _ = family.get_or_create(&label).set(value));
    family
}

fn register(registry: &mut Registry, name: &str, metric: impl registry::Metric) {
    registry.register(name, METRICS.iter().find(|known| known.name == name).map_or("", |known| known.help), metric);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_of_any_thread_is_exported_and_makes_a_relay_unready() {
        let metrics = EventMetrics::new(&[]);
        metrics.set_tables(Some(Tables::default()));
        assert_eq!(metrics.problem(), None);
        panics::start_counting();
        assert!(std::thread::spawn(|| panic!("on purpose")).join().is_err());
        assert!(metrics.text().contains("\nverdict_panics_total 1\n"), "{}", metrics.text());
        assert!(metrics.problem().is_some_and(|problem| problem.contains("metrics.rs")));
    }
}
