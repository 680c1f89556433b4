//! The metrics and alerts of relays and inboxes.

use super::catalog::{Alert, Chart, Metric, counter, gauge, histogram};

pub const METRICS: &[Metric] = &[
    gauge("outbox_ready", &[], "1 if `/readyz` of this relay or inbox exporter succeeds"),
    gauge("outbox_events", &["lane"], "Events in the outbox"),
    gauge("outbox_oldest_seconds", &["lane"], "Age of the oldest event in the outbox"),
    gauge("outbox_parked", &["lane"], "Parked events"),
    counter("outbox_published", &["lane"], "Events of this relay that the broker has stored"),
    counter("outbox_repeated", &["lane"], "Events that this relay sent again for lack of a confirmation"),
    counter("outbox_takeovers", &["lane"], "How often this relay took a lane that was not released"),
    counter("outbox_fenced", &["lane"], "How often another relay took the lane from this one"),
    counter("outbox_rewinds", &["lane"], "How often a stream had lost events that the broker had confirmed"),
    histogram("outbox_batch_seconds", &["lane"], "Time until the broker had stored a batch"),
    gauge("inbox_parked", &["consumer"], "Parked messages"),
    gauge("inbox_parked_oldest_seconds", &["consumer"], "How long the oldest of them has been parked"),
    gauge("inbox_rows", &["consumer"], "Messages that the inbox remembers, counted every 5 minutes"),
    counter("inbox_applied", &["consumer"], "Applied messages, even if rolled back. The consumer exports it"),
    counter("inbox_repeated", &["consumer"], "Messages that were known or outdated. The consumer exports it"),
];

pub const ALERTS: &[Alert] = &[
    Alert {
        name: "VerdictOutboxLate",
        expression: "max by (job, lane) (verdict_outbox_oldest_seconds) > 30",
        lasts: "0m",
        summary: "An event is unpublished for more than 30 seconds. `verdict outbox status` shows why its lane stands still.",
    },
    Alert {
        name: "VerdictEventsParked",
        expression: "max by (job, lane) (verdict_outbox_parked) > 0",
        lasts: "10m",
        summary: "Events are parked for 10 minutes. `verdict outbox parked` shows why.",
    },
    Alert {
        name: "VerdictEventsLost",
        expression: "sum by (job, lane) (increase(verdict_outbox_rewinds_total[1h])) > 0",
        lasts: "0m",
        summary: "A broker has lost events that it had confirmed. The relay's log names the stream.",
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

pub const CHARTS: &[Chart] = &[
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
