//! The command line. Exit code 0: everything passed; 1: something failed; 2: wrong usage.

mod batch;
mod replay;
mod shrink;

use std::{
    process::ExitCode,
    time::{SystemTime, UNIX_EPOCH},
};

use clap::{CommandFactory as _, Parser, Subcommand, error::ErrorKind};
use verdict_sim_tests::{classic, plan::Kind, scenario::Scenario};

use super::mutants;

/// Test Verdict in a deterministic simulation
#[derive(Debug, Parser)]
#[command(name = "sim")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run many seeds
    Run(batch::Options),
    /// Run one seed again
    Replay(replay::Options),
    #[command(hide = true)]
    Report {
        #[command(flatten)]
        scenario: Scenario,
        #[arg(long)]
        seeds: u64,
        #[arg(long)]
        limit_ms: u64,
    },
    /// Run seeds twice and compare their histories
    Determinism {
        seed: u64,
        /// Run this many seeds, beginning with SEED
        #[arg(long, default_value_t = 1)]
        seeds: u64,
        /// The kind of run
        #[arg(long, value_enum, default_value_t)]
        kind: Kind,
    },
    /// Find a smaller scenario in which a seed still fails
    Shrink(shrink::Options),
    /// Compare a classic coordinator with Verdict in four situations of two-phase commit
    Scenarios {
        /// Update the table in docs/performance.md
        #[arg(long)]
        record: bool,
    },
    /// Measure how many seeds it takes to find each seeded bug
    Mutants(mutants::Arguments),
}

pub(super) fn seed_from_time() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |since| since.as_secs() * 1_000)
}

pub(super) fn main() -> ExitCode {
    match Arguments::parse().command {
        Command::Run(options) => batch::run(&options),
        Command::Replay(options) => replay::replay(&options),
        Command::Report { scenario, seeds, limit_ms } => replay::print_reports(&scenario, seeds, limit_ms),
        Command::Determinism { seed, seeds, kind } => replay::compare(kind, seed, seeds),
        Command::Shrink(options) => shrink::shrink(&options),
        Command::Mutants(arguments) => mutants::run(&arguments),
        Command::Scenarios { record } => scenarios(record),
    }
}

fn scenarios(record: bool) -> ExitCode {
    let table = classic::table();
    print!("{table}");
    if record && let Err(error) = classic::record(&table) {
        eprintln!("cannot update docs/performance.md: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Ends the program as a wrong command line does.
fn refuse_usage(why: &str) -> ! {
    Arguments::command().error(ErrorKind::ArgumentConflict, why).exit()
}

fn code(passed: bool) -> ExitCode {
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
