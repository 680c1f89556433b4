//! `sim shrink`.

use std::{process::ExitCode, time::Duration};

use clap::Args;
use verdict_sim_tests::{runner, scenario::Scenario, shrink};

use super::refuse_usage;

#[derive(Args, Debug)]
pub(super) struct Options {
    #[command(flatten)]
    scenario: Scenario,
    /// Search for this long, in seconds of wall time
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    budget: u64,
}

pub(super) fn shrink(options: &Options) -> ExitCode {
    let scenario = &options.scenario;
    if scenario.kind.is_scripted() {
        refuse_usage("a scripted run has no plan that could be made smaller");
    }
    let budget = Duration::from_secs(options.budget);
    match shrink::shrink(&runner::Program::current(), scenario, budget, |step| println!("{step}")) {
        None => {
            println!("seed {} passes: there is nothing to shrink", scenario.seed);
            ExitCode::SUCCESS
        }
        Some(shrunk) => {
            println!("smallest scenario after {} runs: {}", shrunk.runs, shrunk.size);
            println!("  VIOLATION {}", shrunk.violation);
            println!("  {}", Scenario { overrides: shrunk.overrides, ..scenario.clone() }.replay_command());
            ExitCode::FAILURE
        }
    }
}
