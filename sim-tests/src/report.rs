//! The results of one seed, and of a batch of seeds.

use std::{any::Any, collections::BTreeMap, fmt, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    chart::Chart,
    histogram::Histogram,
    names::{self, Name},
    plan::Kind,
    situations,
};

/// An invariant that did not hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Violation {
    #[serde(deserialize_with = "names::read")]
    pub invariant: Name,
    pub what: String,
}

/// Counts by name. Names that begin with `!` are situations that a batch must reach.
pub type Counters = BTreeMap<&'static str, u64>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    pub seed: u64,
    /// Of the whole history.
    pub hash: u64,
    pub lines: u64,
    pub simulated: Duration,
    pub violations: Vec<Violation>,
    #[serde(deserialize_with = "names::read_keys")]
    pub counters: Counters,
    /// Histograms of durations, by name.
    #[serde(deserialize_with = "names::read_keys")]
    pub histograms: BTreeMap<Name, Histogram>,
    /// The longest time that something was blocked while a majority was connected (I7).
    pub longest: Option<(Duration, String)>,
    /// The same, of the waits that ended after a node had gone away that never returned.
    pub longest_without_node: Option<(Duration, String)>,
    pub chart: Chart,
    /// The history, if it was requested or the seed failed.
    pub trace: Vec<String>,
}

impl Report {
    /// The report of a seed that has not run to its end.
    pub(crate) fn failed(seed: u64, invariant: Name, what: String) -> Self {
        Self { seed, violations: vec![Violation { invariant, what }], ..Self::default() }
    }

    pub(crate) fn panicked(seed: u64, invariant: Name, panic: &(dyn Any + Send)) -> Self {
        let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
        Self::failed(seed, invariant, text.unwrap_or("a panic without a message").to_owned())
    }

    #[must_use]
    pub fn passed(&self) -> bool {
        self.violations.is_empty()
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.what)
    }
}

/// The number of failed seeds that are kept in detail.
const SHOWN: usize = 40;
/// The number of passed seeds that are kept in detail.
const SAMPLE: usize = 8;
/// Batches of at least this size must reach all required situations.
pub const WHOLE_BATCH: u64 = 200;

#[derive(Clone, Debug)]
pub struct SeedSummary {
    pub seed: u64,
    pub hash: u64,
    pub violations: Vec<Violation>,
    pub chart: Chart,
}

/// The results of many seeds. Their size does not depend on the number of seeds.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    pub kind: Kind,
    pub seeds: u64,
    pub simulated: Duration,
    pub counters: Counters,
    pub histograms: BTreeMap<&'static str, Histogram>,
    /// The longest time that something was blocked, its seed, and what it was.
    pub longest: Option<(Duration, u64, String)>,
    pub longest_without_node: Option<(Duration, u64, String)>,
    pub failed: u64,
    /// The first seeds that failed.
    pub failures: Vec<SeedSummary>,
    /// The first seeds that passed.
    pub sample: Vec<SeedSummary>,
}

impl Totals {
    pub fn add(&mut self, report: &Report) {
        self.seeds += 1;
        self.simulated += report.simulated;
        self.failed += u64::from(!report.passed());
        let (kept, most) = if report.passed() { (&mut self.sample, SAMPLE) } else { (&mut self.failures, SHOWN) };
        if kept.len() < most {
            let Report { seed, hash, violations, chart, .. } = report.clone();
            kept.push(SeedSummary { seed, hash, violations, chart });
        }
        let with_seed = |wait: &Option<(Duration, String)>| wait.clone().map(|(of, what)| (of, report.seed, what));
        self.longest = self.longest.take().max(with_seed(&report.longest));
        self.longest_without_node = self.longest_without_node.take().max(with_seed(&report.longest_without_node));
        for (name, count) in &report.counters {
            let total = self.counters.entry(name).or_default();
            // Some counters are maxima.
            *total = if name.ends_with("at most") { (*total).max(*count) } else { *total + count };
        }
        for (name, histogram) in &report.histograms {
            self.histograms.entry(name).or_default().add(histogram);
        }
    }

    /// Each required situation: how often the batch reached it, and how often it must.
    #[must_use]
    pub fn coverage(&self) -> Vec<(&'static str, u64, u64)> {
        let of = |name: &&'static str| {
            let least = if self.seeds < WHOLE_BATCH { 0 } else { LEAST * self.seeds / LEAST_IN };
            (*name, self.counters.get(name).copied().unwrap_or(0), least)
        };
        situations::required(self.kind).iter().map(of).collect()
    }

    /// Why the batch failed. Empty if it passed.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        let mut wrong = Vec::new();
        if self.failed > 0 {
            wrong.push(format!("{} of {} seeds failed", self.failed, self.seeds));
        }
        for (name, met, _) in self.coverage().into_iter().filter(|(_, met, least)| met < least) {
            wrong.push(format!("a required situation is too rare, {met} times in {} seeds: {name}", self.seeds));
        }
        wrong
    }
}

/// A batch must reach each required situation `LEAST` times for every `LEAST_IN` seeds.
const LEAST: u64 = 10;
const LEAST_IN: u64 = 400;

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hours = self.simulated.as_secs_f64() / 3600.0;
        writeln!(f, "{} {} seeds, {} failed, {hours:.2} simulated hours", self.seeds, self.kind, self.failed)?;
        for (name, count) in &self.counters {
            writeln!(f, "{count:>10}  {name}")?;
        }
        for (name, histogram) in self.histograms.iter().filter(|(_, histogram)| histogram.count() > 0) {
            writeln!(f, "    {name}: {histogram}")?;
        }
        if let Some((of, seed, what)) = &self.longest {
            writeln!(f, "longest time in doubt while a majority was connected: {of:.3?}, in seed {seed}: {what}")?;
        }
        if let Some((of, seed, what)) = &self.longest_without_node {
            writeln!(f, "longest time in doubt with a node that never returned: {of:.3?}, in seed {seed}: {what}")?;
        }
        Ok(())
    }
}
