//! Records the latencies of a benchmark, and describes them.

use std::{collections::BTreeMap, fmt::Write as _, io::Write as _, time::Duration};

use hdrhistogram::Histogram;
use serde::Serialize;
use tokio::time::Instant;
use verdict_support::{
    format::{format_duration, format_number},
    output::new_table,
};

use super::{
    load::Load,
    work::{Failure, Shape},
};

const BAR_WIDTH: u64 = 40;
/// A cluster that commits less than this share of an open load does not keep up.
const KEEPS_UP: f64 = 0.9;

/// Counts the transactions that begin after the warm-up. Its histograms are in microseconds.
#[derive(Clone, Debug)]
pub(super) struct Recorder {
    origin: Instant,
    start: Instant,
    /// None if the measurement ends after a number of transactions.
    end: Option<Instant>,
    last_end: Instant,
    /// Commits between start and end, whenever they began.
    commits_in_time: u64,
    shows_progress: bool,
    committed: Histogram<u64>,
    repeated: Histogram<u64>,
    failed: Histogram<u64>,
    failures: BTreeMap<String, Failures>,
    this_second: (Histogram<u64>, u64),
    seconds: Vec<Second>,
}

#[derive(Debug, Serialize)]
pub(super) struct Report {
    #[serde(flatten)]
    shape: Shape,
    /// With closed load.
    clients: Option<u32>,
    /// With open load.
    offered_rate: Option<u32>,
    /// The duration. With a count, from the end of the warm-up to the last outcome.
    seconds: f64,
    /// The commits within `seconds`, for each second.
    rate: f64,
    /// Of the transactions that began within `seconds`, whenever they ended.
    committed: u64,
    /// Repeats of a key that got its first outcome. They are no commits.
    repeated: u64,
    pub(super) failed: u64,
    /// Terms that began during the run. None if the cluster had no leader afterwards.
    pub(super) elections: Option<u64>,
    latency_ms: Latencies,
    repeat_latency_ms: Latencies,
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

#[derive(Clone, Copy, Debug, Serialize)]
struct Second {
    committed: u64,
    failed: u64,
    p99_ms: Option<f64>,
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
    pub(super) fn new(warm_up: Duration, duration: Option<Duration>, shows_progress: bool) -> Self {
        let empty = Histogram::new_with_max(3_600_000_000, 3).expect("an hour and three digits are valid bounds");
        let origin = Instant::now();
        let start = origin + warm_up;
        let recorder = Self {
            origin,
            start,
            end: duration.map(|duration| start + duration),
            last_end: start,
            commits_in_time: 0,
            shows_progress,
            committed: empty.clone(),
            repeated: empty.clone(),
            failed: empty.clone(),
            failures: BTreeMap::new(),
            this_second: (empty, 0),
            seconds: Vec::new(),
        };
        if !warm_up.is_zero() {
            recorder.show(format_args!("warming up for {}", format_duration(warm_up)));
        }
        recorder
    }

    /// The start of the warm-up.
    pub(super) fn origin(&self) -> Instant {
        self.origin
    }

    /// The end of the warm-up.
    pub(super) fn start(&self) -> Instant {
        self.start
    }

    pub(super) fn record(&mut self, began: Instant, result: Result<(), Failure>) {
        let now = Instant::now();
        let is_in_time = self.end.map_or(began >= self.start, |end| (self.start..end).contains(&now));
        self.commits_in_time += u64::from(is_in_time && result.is_ok());
        if began < self.start {
            return;
        }
        self.last_end = now;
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

    /// A failure counts in the warm-up too, because it may be a wrong answer.
    pub(super) fn record_repeat(&mut self, began: Instant, result: Result<(), Failure>) {
        if result.is_err() {
            self.record(began.max(self.start), result);
        } else if began >= self.start {
            self.repeated.saturating_record(u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX));
        }
    }

    /// `waiting` is the number of transactions without an outcome.
    pub(super) fn end_second(&mut self, waiting: u64) {
        let Second { committed, failed, p99_ms } = self.take_second();
        let second = self.seconds.len();
        let committed = format_number(committed);
        let waiting = format_number(waiting);
        let p99 = p99_ms.map_or_else(|| "-".to_owned(), |time| format!("{time:.1} ms"));
        let is_over = self.end.is_some_and(|end| self.start + Duration::from_secs(second as u64) > end);
        let note = if is_over { ", which began before the end" } else { "" };
        self.show(format_args!(
            "{second:>4} s  {committed:>7} committed  p99 {p99}  {failed} failed  {waiting} waiting{note}"
        ));
    }

    fn take_second(&mut self) -> Second {
        let (latencies, failed) = &mut self.this_second;
        let p99_ms = (!latencies.is_empty()).then(|| millis(latencies.value_at_quantile(0.99)));
        let second = Second { committed: latencies.len(), failed: std::mem::take(failed), p99_ms };
        latencies.reset();
        self.seconds.push(second);
        second
    }

    fn show(&self, line: std::fmt::Arguments<'_>) {
        if self.shows_progress {
            // The measurement goes on without a reader of its progress.
            drop(writeln!(std::io::stderr(), "{line}"));
        }
    }

    pub(super) fn into_report(mut self, shape: Shape, load: Load) -> Report {
        if !self.this_second.0.is_empty() || self.this_second.1 > 0 {
            self.take_second();
        }
        let end = self.end.map_or(self.last_end, |end| end.min(Instant::now()));
        let seconds = end.saturating_duration_since(self.start).as_secs_f64();
        let committed = self.committed.len();
        let buckets = self.committed.iter_log(128, 2.0).map(|bucket| Bucket {
            below_ms: millis(bucket.value_iterated_to() + 1),
            count: bucket.count_since_last_iteration(),
        });
        let (clients, offered_rate) = match load {
            Load::Closed { clients } => (Some(clients), None),
            Load::Open { rate } => (None, Some(rate)),
        };
        Report {
            shape,
            clients,
            offered_rate,
            seconds,
            rate: if seconds > 0.0 { self.commits_in_time as f64 / seconds } else { 0.0 },
            committed,
            repeated: self.repeated.len(),
            failed: self.failed.len(),
            elections: None,
            latency_ms: (&self.committed).into(),
            repeat_latency_ms: (&self.repeated).into(),
            failure_latency_ms: (&self.failed).into(),
            histogram: buckets.skip_while(|bucket| bucket.count == 0).collect(),
            failures: self.failures,
            each_second: self.seconds,
        }
    }
}

pub(super) fn text(report: &Report) -> String {
    let mut figures = new_table(&["", "COUNT", "P50 MS", "P90 MS", "P99 MS", "P99.9 MS", "MAX MS"]);
    let rows = [
        ("committed", report.committed, &report.latency_ms),
        ("repeated", report.repeated, &report.repeat_latency_ms),
        ("failed", report.failed, &report.failure_latency_ms),
    ];
    for (name, count, Latencies { p50, p90, p99, p999, max }) in rows.into_iter().filter(|row| row.1 > 0) {
        let head = [name.to_owned(), format_number(count)];
        figures.add_row(head.into_iter().chain([p50, p90, p99, p999, max].map(|time| format!("{time:.2}"))));
    }
    let mut histogram = new_table(&["BELOW MS", "COMMITS", ""]);
    for Bucket { below_ms, count } in &report.histogram {
        let bar = (0..(count * BAR_WIDTH).div_ceil(report.committed)).map(|_| '#').collect();
        histogram.add_row([format!("{below_ms:.2}"), format_number(*count), bar]);
    }
    let elections = report.elections.map_or_else(|| "unknown".to_owned(), |count| count.to_string());
    let mut text = format!("{}\n\n{figures}\n\n{histogram}\n\nElections: {elections}\n", headline(report));
    for (cause, Failures { count, first }) in &report.failures {
        let first = verdict_support::escape::one_line(first);
        // Writing to a string does not fail.
        let _ = writeln!(text, "{cause}: {} times; the first: {first}", format_number(*count));
    }
    text
}

fn headline(report: &Report) -> String {
    let rate = report.rate;
    let seconds = report.seconds;
    let load = match (report.offered_rate, report.clients) {
        (Some(offered), _) => format!("{} offered a second", format_number(offered.into())),
        (None, clients) => format!("{} at a time", format_number(clients.unwrap_or_default().into())),
    };
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a rate is small and not negative")]
    let whole = format_number(rate.round() as u64);
    let lags = report.offered_rate.is_some_and(|offered| rate < KEEPS_UP * f64::from(offered));
    let verdict = if lags { "\nThe cluster did not keep up with this load." } else { "" };
    format!("{}; {load}\n{whole} commits a second for {seconds:.1} s{verdict}", report.shape)
}

#[cfg(test)]
mod tests {
    use super::{super::work::Work, *};

    const SHAPE: Shape = Shape { work: Work::Votes, branches: 2, payload: 16, keys: false };

    /// Each of the transactions that began at these times commits now.
    fn commit(recorder: &mut Recorder, began: impl IntoIterator<Item = Instant>) {
        began.into_iter().for_each(|began| recorder.record(began, Ok(())));
    }

    #[test]
    fn commits_after_the_end_have_a_latency_and_add_nothing_to_the_rate() {
        let mut recorder = Recorder::new(Duration::ZERO, Some(Duration::from_secs(3_600)), false);
        let start = recorder.start();
        commit(&mut recorder, [start; 4]);
        (recorder.start, recorder.end) = (start - Duration::from_secs(2), Some(start));
        commit(&mut recorder, [start - Duration::from_secs(1); 16]);
        let report = recorder.into_report(SHAPE, Load::Open { rate: 10 });
        assert_eq!((report.committed, report.each_second[0].committed), (20, 20));
        assert!(text(&report).contains("2 commits a second for 2.0 s\nThe cluster did not keep up"), "{report:?}");
        assert!(!text(&Report { offered_rate: Some(2), ..report }).contains("keep up"));
    }
}
