//! Writes the report of a batch: `report.json`, and `report.html`, a page that needs no server because it contains the
//! same JSON.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::{Value, json};

use crate::{
    histogram::Histogram,
    report::{SeedSummary, Totals},
    runner::Batch,
};

const PAGE: &str = include_str!("report_page.html");
/// Stands in the page where the JSON belongs.
const PLACEHOLDER: &str = "REPORT_JSON";

/// Writes both files into a folder, which is created if necessary. Returns the path of the page.
///
/// # Errors
/// The folder or a file cannot be written.
pub fn write(folder: &Path, batch: &Batch, totals: &Totals, took: Duration) -> io::Result<PathBuf> {
    let report = report(batch, totals, took);
    fs::create_dir_all(folder)?;
    fs::write(folder.join("report.json"), format!("{report:#}"))?;
    let path = folder.join("report.html");
    // Without `<`, no text in the report can end the script element that contains it.
    fs::write(&path, PAGE.replacen(PLACEHOLDER, &report.to_string().replace('<', "\\u003c"), 1))?;
    Ok(path)
}

/// All durations are in milliseconds, except those that name another unit.
fn report(batch: &Batch, totals: &Totals, took: Duration) -> Value {
    let problems = totals.problems();
    let coverage = totals.coverage().into_iter().map(|(name, met, least)| {
        let name = name.trim_start_matches("! ");
        json!({ "name": name, "met": met, "least": least })
    });
    let counters = totals.counters.iter().filter(|(name, _)| !name.starts_with("! "));
    let histograms = totals.histograms.iter().filter(|(_, histogram)| histogram.count() > 0);
    let longest = totals.longest.as_ref().map(|(lasted, seed, what)| {
        let lasted = fractional_ms(*lasted);
        json!({ "lasted": lasted, "seed": seed, "what": what })
    });
    let seeds = |seeds: &[SeedSummary]| seeds.iter().map(|summary| seed(batch, summary)).collect::<Vec<_>>();
    json!({
        "kind": batch.kind.to_string(),
        "first": batch.first,
        "seeds": totals.seeds,
        "flaw": batch.flaw.map(|flaw| flaw.to_string()),
        "passed": problems.is_empty(),
        "problems": problems,
        "failed": totals.failed,
        "simulated_hours": totals.simulated.as_secs_f64() / 3_600.0,
        "wall_seconds": took.as_secs_f64(),
        "jobs": batch.jobs,
        "coverage": coverage.collect::<Vec<_>>(),
        "counters": counters.collect::<Vec<_>>(),
        "durations": histograms.map(|(name, histogram)| durations(name, histogram)).collect::<Vec<_>>(),
        "longest": longest,
        "failures": seeds(&totals.failures),
        "sample": seeds(&totals.sample),
    })
}

fn durations(name: &str, histogram: &Histogram) -> Value {
    let steps = histogram.steps().into_iter().map(|(to, count)| (fractional_ms(to), count));
    json!({
        "name": name,
        "count": histogram.count(),
        "p50": fractional_ms(histogram.quantile(0.5)),
        "p99": fractional_ms(histogram.quantile(0.99)),
        "p999": fractional_ms(histogram.quantile(0.999)),
        "max": fractional_ms(histogram.max()),
        // The upper end of each step, and how many durations are in it.
        "steps": steps.collect::<Vec<_>>(),
    })
}

fn seed(batch: &Batch, summary: &SeedSummary) -> Value {
    json!({
        "seed": summary.seed,
        "hash": format!("{:016x}", summary.hash),
        "violations": summary.violations.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "reproduce": batch.scenario(summary.seed).replay_command(),
        "chart": summary.chart,
    })
}

fn fractional_ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1_000.0
}
