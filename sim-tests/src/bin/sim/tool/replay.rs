//! `sim replay` and `sim determinism`.

use std::{
    io::{self, BufWriter, Write as _},
    process::ExitCode,
    time::Duration,
};

use clap::Args;
use verdict_sim_tests::{plan::Kind, report::Report, runner, scenario::Scenario};

use super::{code, refuse_usage};

#[derive(Args, Debug)]
pub(super) struct Options {
    #[command(flatten)]
    scenario: Scenario,
    /// Print the events of the run
    #[arg(long)]
    trace: bool,
    /// Print only events from this second of simulated time on
    #[arg(long, value_name = "SECONDS", requires = "trace")]
    from: Option<f64>,
    /// Print only events up to this second of simulated time
    #[arg(long, value_name = "SECONDS", requires = "trace")]
    to: Option<f64>,
    /// Print only lines that contain this text, for example a host such as node-1, a transaction id, or FAULT
    #[arg(long, value_name = "TEXT", requires = "trace")]
    grep: Option<String>,
}

pub(super) fn replay(options: &Options) -> ExitCode {
    options.scenario.check().unwrap_or_else(|why| refuse_usage(&why));
    if options.from.zip(options.to).is_some_and(|(from, to)| from > to) {
        refuse_usage("--from must not be later than --to");
    }
    let report = runner::run_here(&options.scenario, options.trace, runner::HANG_TIMEOUT);
    if options.trace {
        let mut out = BufWriter::new(io::stdout().lock());
        for line in report.trace.iter().filter(|line| is_wanted(options, line)) {
            // The reader may have closed the pipe.
            if writeln!(out, "{line}").is_err() {
                break;
            }
        }
    }
    show(&report);
    for (name, count) in &report.counters {
        println!("{count:>10}  {name}");
    }
    for (name, histogram) in report.histograms.iter().filter(|(_, histogram)| histogram.count() > 0) {
        println!("    {name}: {histogram}");
    }
    code(report.passed())
}

/// Prints what [`runner::Program`] reads.
pub(super) fn print_reports(first: &Scenario, seeds: u64, limit_ms: u64) -> ExitCode {
    let print = |place: u64| {
        let scenario = Scenario { seed: first.seed + place, ..first.clone() };
        let report = runner::run_here(&scenario, false, Duration::from_millis(limit_ms));
        let json = serde_json::to_string(&Report { trace: Vec::new(), ..report }).expect("all keys are strings");
        writeln!(io::stdout(), "{json}").is_ok()
    };
    code((0..seeds).all(print))
}

fn is_wanted(options: &Options, line: &str) -> bool {
    let at: f64 = line.split_whitespace().next().and_then(|at| at.parse().ok()).unwrap_or_default();
    options.from.is_none_or(|from| at >= from)
        && options.to.is_none_or(|to| at <= to)
        && options.grep.as_ref().is_none_or(|text| line.contains(text.as_str()))
}

pub(super) fn show(report: &Report) {
    let Report { seed, lines, hash, simulated, .. } = report;
    println!("seed {seed}: {lines} lines, trace hash {hash:016x}, {:.1} s simulated", simulated.as_secs_f64());
    for violation in &report.violations {
        println!("  VIOLATION {violation}");
    }
}

pub(super) fn compare(kind: Kind, first: u64, seeds: u64) -> ExitCode {
    let mut same = true;
    let program = runner::Program::current();
    let trace = |seed| runner::run_here(&Scenario::new(kind, seed), true, runner::HANG_TIMEOUT);
    for seed in first..first.saturating_add(seeds) {
        let scenario = Scenario::new(kind, seed);
        let (one, other) = (program.run(&scenario), program.run(&scenario));
        if (one.hash, one.lines) == (other.hash, other.lines) {
            println!("seed {seed}: {} lines, the same history twice: {:016x}", one.lines, one.hash);
            continue;
        }
        same = false;
        println!("seed {seed}: the histories differ: {:016x} and {:016x}", one.hash, other.hash);
        let (one, other) = (trace(seed), trace(seed));
        let lines = one.trace.iter().zip(&other.trace);
        match lines.enumerate().find(|(_, (one, other))| one != other) {
            Some((at, (one, other))) => println!("  the first difference is in line {at}:\n  {one}\n  {other}"),
            None => println!("  when they were run again, one trace was the beginning of the other"),
        }
    }
    code(same)
}

pub(super) fn seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}
