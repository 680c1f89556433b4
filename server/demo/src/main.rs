//! `verdict demo` as a program of its own. It builds sooner than `verdict`, because it has no relay and no other commands.

use std::{error::Error, process::ExitCode};

use clap::{Parser, Subcommand};
use verdict_client::with_causes;
use verdict_demo::{Application, Demo, DemoError, services::Participant};
use verdict_node::serve::Serve;
use verdict_support::{escape::printable, runtime, stderr};

/// Book bus tickets on a local cluster while its processes are killed, then audit the databases.
#[derive(Debug, Parser)]
#[command(name = "verdict-demo", version = verdict_node::PROGRAM, args_conflicts_with_subcommands = true)]
#[command(disable_help_subcommand = true)]
struct Arguments {
    #[command(flatten)]
    demo: Demo,
    #[command(subcommand)]
    child: Option<Child>,
}

// The demo starts its own program again for each process.
#[derive(Debug, Subcommand)]
enum Child {
    #[command(hide = true)]
    Serve(Serve),
    #[command(hide = true, subcommand)]
    Participant(Service),
}

#[derive(Debug, Subcommand)]
enum Service {
    Run(Participant),
    Book(Application),
}

fn main() -> ExitCode {
    let _stderr = stderr::MainGuard::install();
    verdict_engine::internal::panics::start_counting();
    run(Arguments::parse()).unwrap_or_else(|error| {
        stderr::write(format!("verdict: {}\n", printable(&with_causes(&*error))));
        ExitCode::from(error.downcast_ref().map_or(1, DemoError::exit_code))
    })
}

fn run(Arguments { demo, child }: Arguments) -> Result<ExitCode, Box<dyn Error>> {
    let runtime = runtime::build(runtime::few_workers().filter(|_| matches!(child, Some(Child::Serve(_)))))?;
    let result = runtime.block_on(async {
        Ok(match child {
            None => demo.run().await?,
            Some(Child::Serve(serve)) => runtime::on_worker(serve.run()).await?,
            Some(Child::Participant(Service::Run(participant))) => participant.run().await?,
            Some(Child::Participant(Service::Book(application))) => application.run().await?,
        })
    });
    // Nothing ends a blocking read of standard input.
    runtime.shutdown_background();
    result
}
