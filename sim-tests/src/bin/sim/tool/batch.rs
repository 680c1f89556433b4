//! `sim run`.

use std::{
    path::PathBuf,
    process::ExitCode,
    time::{Duration, Instant},
};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use verdict_sim_tests::{
    flaws::Flaw,
    plan::Kind,
    report::Report,
    report_page,
    runner::{self, Batch, Flow},
};

use super::{
    code, refuse_usage,
    replay::{seconds, show},
    seed_from_time,
};

#[derive(Args, Debug)]
pub(super) struct Options {
    /// The kind of run
    #[arg(long, value_enum, default_value_t)]
    kind: Kind,
    /// Run this many seeds
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// Start with this seed (default: from the current time)
    #[arg(long)]
    first: Option<u64>,
    /// Run this many seeds at the same time
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Add a seeded bug
    #[arg(long)]
    flaw: Option<Flaw>,
    /// Continue after a failed seed
    #[arg(long)]
    keep_going: bool,
    /// Write report.json and report.html to this folder
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
}

/// How often the progress is printed if there is no terminal for a progress bar.
const PRINT_EVERY: Duration = Duration::from_secs(15);

pub(super) fn run(options: &Options) -> ExitCode {
    let first = options.first.unwrap_or_else(seed_from_time);
    let batch = Batch { kind: options.kind, first, seeds: options.seeds, jobs: options.jobs, flaw: options.flaw };
    batch.scenario(first).check().unwrap_or_else(|why| refuse_usage(&why));
    println!("{} seeds {first} to {}", batch.kind, first.saturating_add(batch.seeds.saturating_sub(1)));
    let begun = Instant::now();
    let mut progress = Progress::new(batch.seeds);
    let totals = runner::run_batch(&runner::Program::current(), &batch, |report| {
        progress.step(report);
        if report.passed() {
            return Flow::Continue;
        }
        progress.suspend(|| {
            show(report);
            println!("  {}", batch.scenario(report.seed).replay_command());
        });
        if options.keep_going { Flow::Continue } else { Flow::Stop }
    });
    progress.bar.finish_and_clear();
    let took = begun.elapsed();
    print!("{totals}");
    println!("{} of wall time", seconds(took));
    let problems = totals.problems();
    for problem in &problems {
        println!("FAILED: {problem}");
    }
    if let Some(folder) = &options.report {
        match report_page::write(folder, &batch, &totals, took) {
            Ok(page) => println!("report: {}", page.display()),
            Err(error) => {
                eprintln!("cannot write the report to {}: {error}", folder.display());
                return ExitCode::FAILURE;
            }
        }
    }
    code(problems.is_empty())
}

/// A progress bar, or a line from time to time if there is no terminal.
struct Progress {
    bar: ProgressBar,
    begun: Instant,
    printed: Instant,
    failed: u64,
}

impl Progress {
    fn new(seeds: u64) -> Self {
        let bar = ProgressBar::new(seeds);
        let pattern = ProgressStyle::with_template("{bar:40} {pos}/{len} seeds, {per_sec}, {eta} left {msg}");
        bar.set_style(pattern.expect("the template is right"));
        Self { bar, begun: Instant::now(), printed: Instant::now(), failed: 0 }
    }

    fn step(&mut self, report: &Report) {
        self.bar.inc(1);
        if !report.passed() {
            self.failed += 1;
            self.bar.set_message(format!("{} FAILED", self.failed));
        }
        if self.bar.is_hidden() && self.printed.elapsed() > PRINT_EVERY {
            self.printed = Instant::now();
            let (done, all, took) = (self.bar.position(), self.bar.length().unwrap_or(0), self.begun.elapsed());
            eprintln!("{done} of {all} seeds, {} failed, {}", self.failed, seconds(took));
        }
    }

    fn suspend(&self, print: impl FnOnce()) {
        self.bar.suspend(print);
    }
}
