//! Records the latencies of a benchmark, and describes them.

use std::{collections::BTreeMap, fmt::Write as _, io::Write as _, time::Duration};

use hdrhistogram::Histogram;
use serde::Serialize;
use tokio::time::Instant;

use super::{
    load::Load,
    work::{Failure, Work},
};
use crate::support::{format::format_number, output::new_table};

const BAR_WIDTH: u64 = 40;

/// Counts the transactions that begin after the warm-up. Its histograms are in microseconds.
#[derive(Clone, Debug)]
pub(super) struct Recorder {
    start: Instant,
    last_end: Instant,
    shows_progress: bool,
    committed: Histogram<u64>,
    failed: Histogram<u64>,
    failures: BTreeMap<String, Failures>,
    this_second: (Histogram<u64>, u64),
    seconds: Vec<Second>,
}

#[derive(Debug, Serialize)]
pub(super) struct Report {
    work: Work,
    branches: u32,
    /// With closed load.
    clients: Option<u32>,
    /// With open load.
    offered_rate: Option<u32>,
    /// From the end of the warm-up to the last outcome.
    seconds: f64,
    /// Commits a second.
    rate: f64,
    committed: u64,
    pub(super) failed: u64,
    /// Terms that began during the run. None if the cluster did not answer afterwards.
    pub(super) elections: Option<u64>,
    latency_ms: Latencies,
    failure_latency_ms: Latencies,
    /// By cause.
    failures: BTreeMap<String, Failures>,
    /// Of the commits.
    histogram: Vec<Bucket>,
    each_second: Vec<Second>,
}

#[derive(Debug, Serialize)]
struct Latencies {
    p50: f64,
    p90: f64,
    p99: f64,
    p999: f64,
    max: f64,
}

#[derive(Clone, Debug, Serialize)]
struct Failures {
    count: u64,
    first: String,
}

#[derive(Debug, Serialize)]
struct Bucket {
    below_ms: f64,
    count: u64,
}

#[derive(Clone, Debug, Serialize)]
struct Second {
    committed: u64,
    failed: u64,
    p99_ms: f64,
}

fn millis(micros: u64) -> f64 {
    micros as f64 / 1_000.0
}

impl From<&Histogram<u64>> for Latencies {
    fn from(histogram: &Histogram<u64>) -> Self {
        let [p50, p90, p99, p999, max] = [0.5, 0.9, 0.99, 0.999, 1.0].map(|at| millis(histogram.value_at_quantile(at)));
        Self { p50, p90, p99, p999, max }
    }
}

impl Recorder {
    pub(super) fn new(warm_up: Duration, shows_progress: bool) -> Self {
        let empty = Histogram::new_with_max(3_600_000_000, 3).expect("an hour and three digits are valid bounds");
        let start = Instant::now() + warm_up;
        let recorder = Self {
            start,
            last_end: start,
            shows_progress,
            committed: empty.clone(),
            failed: empty.clone(),
            failures: BTreeMap::new(),
            this_second: (empty, 0),
            seconds: Vec::new(),
        };
        recorder.show(format_args!("warming up for {warm_up:?}"));
        recorder
    }

    /// The end of the warm-up.
    pub(super) fn start(&self) -> Instant {
        self.start
    }

    pub(super) fn record(&mut self, began: Instant, result: Result<(), Failure>) {
        if began < self.start {
            return;
        }
        self.last_end = Instant::now();
        let micros = u64::try_from((self.last_end - began).as_micros()).unwrap_or(u64::MAX);
        match result {
            Ok(()) => {
                self.committed.saturating_record(micros);
                self.this_second.0.saturating_record(micros);
            }
            Err(Failure { cause, text }) => {
                self.failed.saturating_record(micros);
                self.this_second.1 += 1;
                self.failures.entry(cause).or_insert(Failures { count: 0, first: text }).count += 1;
            }
        }
    }

    pub(super) fn end_second(&mut self) {
        let (latencies, failed) = &mut self.this_second;
        let (committed, p99_ms) = (latencies.len(), millis(latencies.value_at_quantile(0.99)));
        let failed = std::mem::take(failed);
        latencies.reset();
        self.seconds.push(Second { committed, failed, p99_ms });
        let (second, committed) = (self.seconds.len(), format_number(committed));
        self.show(format_args!("{second:>4} s  {committed:>7} committed  p99 {p99_ms:.1} ms  {failed} failed"));
    }

    fn show(&self, line: std::fmt::Arguments<'_>) {
        if self.shows_progress {
            // The measurement goes on without a reader of its progress.
            drop(writeln!(std::io::stderr(), "{line}"));
        }
    }

    pub(super) fn into_report(self, work: Work, branches: u32, load: Load) -> Report {
        let (seconds, committed) = ((self.last_end - self.start).as_secs_f64(), self.committed.len());
        let buckets = self.committed.iter_log(128, 2.0).map(|bucket| Bucket {
            below_ms: millis(bucket.value_iterated_to() + 1),
            count: bucket.count_since_last_iteration(),
        });
        let (clients, offered_rate) = match load {
            Load::Closed { clients } => (Some(clients), None),
            Load::Open { rate } => (None, Some(rate)),
        };
        Report {
            work,
            branches,
            clients,
            offered_rate,
            seconds,
            rate: if committed == 0 { 0.0 } else { committed as f64 / seconds },
            committed,
            failed: self.failed.len(),
            elections: None,
            latency_ms: (&self.committed).into(),
            failure_latency_ms: (&self.failed).into(),
            histogram: buckets.skip_while(|bucket| bucket.count == 0).collect(),
            failures: self.failures,
            each_second: self.seconds,
        }
    }
}

pub(super) fn text(report: &Report) -> String {
    let mut figures = new_table(&["", "COUNT", "PER SECOND", "P50 MS", "P90 MS", "P99 MS", "P99.9 MS", "MAX MS"]);
    let rows =
        [("committed", report.committed, &report.latency_ms), ("failed", report.failed, &report.failure_latency_ms)];
    for (name, count, Latencies { p50, p90, p99, p999, max }) in rows.into_iter().filter(|row| row.1 > 0) {
        let head = [name.to_owned(), format_number(count), format!("{:.0}", count as f64 / report.seconds)];
        figures.add_row(head.into_iter().chain([p50, p90, p99, p999, max].map(|time| format!("{time:.2}"))));
    }
    let mut histogram = new_table(&["BELOW MS", "COMMITS", ""]);
    for Bucket { below_ms, count } in &report.histogram {
        let bar = (0..(count * BAR_WIDTH).div_ceil(report.committed)).map(|_| '#').collect();
        histogram.add_row([format!("{below_ms:.2}"), format_number(*count), bar]);
    }
    let elections = report.elections.map_or_else(|| "unknown".to_owned(), |count| count.to_string());
    let mut text = format!("{figures}\n\n{histogram}\n\nElections: {elections}\n");
    for (cause, Failures { count, first }) in &report.failures {
        let first = crate::support::escape::one_line(first);
        // Writing to a string does not fail.
        let _ = writeln!(text, "{cause}: {} times; the first: {first}", format_number(*count));
    }
    text
}
