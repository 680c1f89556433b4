//! The metrics and alerts of relays and inboxes.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use prometheus_client::{
    encoding::text::encode,
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::{self, Registry},
};
use verdict_outbox::{
    LaneStatus,
    inbox::operator::ParkedCount,
    relay::{Activity, Observer},
};
use verdict_server::internal::panics;

use super::{
    Label, Number,
    catalog::{Alert, Chart, Metric, counter, gauge, histogram},
    new_histogram,
};

pub(crate) const METRICS: &[Metric] = &[
    gauge("outbox_ready", &[], "1 if `/readyz` of this relay or inbox exporter succeeds"),
    gauge("outbox_events", &["lane"], "Events in the outbox"),
    gauge("outbox_oldest_seconds", &["lane"], "Age of the oldest event in the outbox"),
    gauge("outbox_parked", &["lane"], "Parked events"),
    counter("outbox_published", &["lane"], "Events of this relay that the broker has stored"),
    counter("outbox_repeated", &["lane"], "Events that this relay sent again for lack of a confirmation"),
    counter("outbox_takeovers", &["lane"], "How often this relay took a lane that was not released"),
    counter("outbox_fenced", &["lane"], "How often another relay took the lane from this one"),
    histogram("outbox_batch_seconds", &["lane"], "Time until the broker had stored a batch"),
    gauge("inbox_parked", &["consumer"], "Parked messages"),
    gauge("inbox_parked_oldest_seconds", &["consumer"], "How long the oldest of them has been parked"),
    gauge("inbox_rows", &["consumer"], "Messages that the inbox remembers, counted every 5 minutes"),
    counter("inbox_applied", &["consumer"], "Applied messages, even if rolled back. The consumer exports it"),
    counter("inbox_repeated", &["consumer"], "Messages that were known or outdated. The consumer exports it"),
];

pub(crate) const ALERTS: &[Alert] = &[
    Alert {
        name: "VerdictOutboxLate",
        expression: "max by (job, lane) (verdict_outbox_oldest_seconds) > 30",
        lasts: "0m",
        summary: "An event is unpublished for more than 30 seconds. `verdict outbox status` names the relay, whose log has the cause.",
    },
    Alert {
        name: "VerdictEventsParked",
        expression: "max by (job, lane) (verdict_outbox_parked) > 0",
        lasts: "10m",
        summary: "Events are parked for 10 minutes. `verdict outbox parked` shows why.",
    },
    Alert {
        name: "VerdictRelayTakeovers",
        expression: "sum by (job, lane) (increase(verdict_outbox_takeovers_total[1h])) > 10",
        lasts: "0m",
        summary: "A lane was taken over more than 10 times in an hour: its relays crash, pause or lose the database.",
    },
    Alert {
        name: "VerdictRelayNotReady",
        expression: "verdict_outbox_ready == 0 or up{job=~\"verdict-relay.*\"} == 0",
        lasts: "1m",
        summary: "A relay is down, or cannot use its database or broker. Its log has the cause.",
    },
    Alert {
        name: "VerdictMessagesParked",
        expression: "max by (job, consumer) (verdict_inbox_parked_oldest_seconds) > 600",
        lasts: "0m",
        summary: "A message of a consumer is parked for 10 minutes. `verdict inbox parked` shows why.",
    },
];

pub(crate) const CHARTS: &[Chart] = &[
    Chart {
        title: "Events per second",
        unit: "ops",
        lines: &[
            ("sum by (job) (rate(verdict_outbox_published_total[1m]))", "{{job}} published"),
            ("sum by (job) (rate(verdict_outbox_repeated_total[1m]))", "{{job}} repeated"),
        ],
    },
    Chart {
        title: "Waiting events",
        unit: "short",
        lines: &[
            ("max by (job, lane) (verdict_outbox_events)", "{{job}} {{lane}}"),
            ("max by (job, lane) (verdict_outbox_parked)", "{{job}} {{lane}} parked"),
            ("max by (consumer) (verdict_inbox_parked)", "parked by {{consumer}}"),
        ],
    },
    Chart {
        title: "Delay of events",
        unit: "s",
        lines: &[
            ("max by (job) (verdict_outbox_oldest_seconds)", "{{job}} oldest"),
            (
                "histogram_quantile(0.99, sum by (le, job) (rate(verdict_outbox_batch_seconds_bucket[1m])))",
                "{{job}} batch p99",
            ),
        ],
    },
    Chart {
        title: "Changes of relays",
        unit: "short",
        lines: &[
            ("sum by (instance) (increase(verdict_outbox_takeovers_total[5m]))", "{{instance}} took over"),
            ("sum by (instance) (increase(verdict_outbox_fenced_total[5m]))", "{{instance}} was fenced"),
        ],
    },
    Chart {
        title: "Consumed messages per second",
        unit: "ops",
        lines: &[
            ("sum by (consumer) (rate(verdict_inbox_applied_total[1m]))", "{{consumer}} applied"),
            ("sum by (consumer) (rate(verdict_inbox_repeated_total[1m]))", "{{consumer}} repeated"),
        ],
    },
    Chart {
        title: "Rows of inboxes",
        unit: "short",
        lines: &[("max by (consumer) (verdict_inbox_rows)", "{{consumer}}")],
    },
];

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
        super::register(all, "panics", &super::panics::PanicCounter);
        register(all, "outbox_published", self.published.clone());
        register(all, "outbox_repeated", self.repeated.clone());
        register(all, "outbox_takeovers", self.takeovers.clone());
        register(all, "outbox_fenced", self.fenced.clone());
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
