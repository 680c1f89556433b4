//! The `verdict` command.
//!
//! ```text
//!   serve         runs a node                      config ─▶ verdict_engine::Node ─▶ gRPC, health, reflection, history
//!   init, certs   make configuration files and certificates
//!   bootstrap     lets a node form a new cluster once
//!   tx, cluster   query and change a cluster       verdict_client
//!   console       the same in a browser            verdict_client
//!   node, doctor  look for problems                verdict_client
//!   bench         measures a cluster               verdict_client, verdict_participant
//!   apply, settings, token, audit    show and change the settings of a cluster
//!   backup, restore                  write a backup, create a node from one
//!   point         backs up and restores databases  verdict_client, and the databases' own programs
//!   resource      lists resources, checks them     verdict_client, verdict_participant
//!   outbox, relay publish the events of a database verdict_outbox, without a cluster
//!   inbox         messages that consumers set aside verdict_outbox, without a cluster
//!   participant   checks a participant, runs those of the demo     verdict_participant
//!   dev           runs three nodes and three participants as child processes, to try the commands above
//!   demo          runs three nodes and three participants as child processes, injects faults, audits the databases
//! ```

use std::process::ExitCode;

use clap::{
    ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand,
    error::{ContextKind, ContextValue},
};
use clap_complete::Shell;
#[cfg(feature = "demo")]
use verdict_demo as demo;
use verdict_support::{escape::printable_json, output::Format, runtime, stderr};

use crate::{failure::Failure, help::group_commands};

const EXIT_CODES: &str = "\
Exit codes:
  0    success; for tx commit: committed; for demo: the audit passed
  1    failed or refused; for tx commit: aborted; for demo: the audit failed; for cluster status: the cluster cannot serve clients
  2    invalid usage or configuration
  3    no answer from the cluster in time: the request may or may not have taken effect
  4    the cluster does not know the transaction, or no longer keeps its outcome
  130  interrupted";

/// Verdict commits a transaction in several databases and services, or in none of them.
#[derive(Debug, Parser)]
#[command(name = "verdict", version = verdict_node::PROGRAM, after_help = EXIT_CODES, disable_help_subcommand = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a cluster on this machine to try Verdict: three nodes and three participants.
    #[cfg(feature = "demo")]
    Dev(demo::Dev),
    /// Make the configuration files and certificates of a new cluster.
    Init(crate::certificates::Init),
    /// Make certificates.
    #[command(subcommand)]
    Certs(crate::certificates::Certs),
    Bootstrap(verdict_node::bootstrap::Bootstrap),
    /// Run a node of a cluster.
    Serve(verdict_node::serve::Serve),
    Console(crate::console::Console),
    /// Run, list, follow, cancel and resolve transactions and sagas.
    #[command(subcommand)]
    Tx(crate::tx::Tx),
    /// List, retry and resolve steps of sagas that are not called any more.
    #[command(subcommand)]
    Parked(crate::parked::Parked),
    /// Describe the metrics of a node, with alerts and a dashboard for them.
    #[command(subcommand)]
    Metrics(crate::metrics::MetricsCommand),
    /// Remember clusters, so that commands need no flags.
    #[command(subcommand)]
    Context(crate::context::Context),
    /// Tell whether a node can be stopped.
    #[command(subcommand)]
    Node(crate::can_stop::Node),
    Doctor(crate::doctor::Doctor),
    #[cfg(feature = "demo")]
    Bench(crate::bench::Bench),
    /// Show the cluster's status, transfer its leadership, change its limits, upgrade it.
    #[command(subcommand)]
    Cluster(crate::cluster::Cluster),
    Backup(crate::backup::TakeBackup),
    Restore(crate::restore::Restore),
    /// Back up several databases so that they agree, and restore them.
    #[command(subcommand)]
    Point(crate::point::Point),
    Apply(crate::settings::Apply),
    /// Show the settings of the cluster.
    #[command(subcommand)]
    Settings(crate::settings::Settings),
    /// Make and revoke tokens, for callers without a certificate.
    #[command(subcommand)]
    Token(crate::settings::TokenCommand),
    Audit(crate::settings::Audit),
    /// List, add and remove resources, list their prepared branches, check databases.
    #[command(subcommand)]
    Resource(crate::resource::Resource),
    /// Publish the events that a service writes into its database. Needs no cluster.
    Relay(verdict_relay::commands::Relay),
    /// Create an outbox, show its events, and publish or discard those that were set aside.
    Outbox(verdict_relay::commands::Outbox),
    /// List messages that the consumers of a database have set aside, and let them go on.
    Inbox(verdict_relay::commands::Inbox),
    Schema(crate::schema::Schema),
    /// Print a script that completes commands in your shell.
    ///
    /// For bash: source <(verdict completion bash)
    Completion {
        shell: Shell,
    },
    /// Print the help of a command, as in `verdict help tx`.
    Help {
        command: Vec<String>,
    },
    /// Check a participant.
    #[command(subcommand)]
    Participant(ParticipantCommand),
    /// Book bus tickets on a local cluster while its processes are killed, then audit the databases.
    #[cfg(feature = "demo")]
    Demo(demo::Demo),
}

#[derive(Debug, Subcommand)]
enum ParticipantCommand {
    Check(crate::participant_check::ParticipantCheck),
    /// Run a participant of the demo: a service with a local SQLite database.
    #[cfg(feature = "demo")]
    #[command(hide = true)]
    Run(demo::services::Participant),
    #[cfg(feature = "demo")]
    #[command(hide = true)]
    Book(demo::Application),
}

/// Adds a tip to the refusal of a flag that earlier releases had.
fn name_replacement(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(flag)) = error.get(ContextKind::InvalidArg) else { return error };
    let command: Vec<_> = std::env::args_os().skip(1).take(2).collect();
    let tip = match command.first().and_then(|word| word.to_str()) {
        Some("participant") if command.last().is_some_and(|word| word.as_encoded_bytes().starts_with(b"--")) => {
            "write `verdict participant run` before the flags"
        }
        Some("tx") if flag == "--xid" => "write the xid without the flag, as in `verdict tx watch XID`",
        Some("resource") if ["--point", "--dumped-at", "--restored-at"].contains(&flag.as_str()) => {
            "the cluster notices a restore by itself: run `verdict resource losses` without this flag"
        }
        _ => return error,
    };
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

pub fn main() -> ExitCode {
    let _stderr = stderr::MainGuard::install();
    verdict_engine::internal::panics::start_counting();
    let arguments =
        group_commands(Cli::command()).try_get_matches().unwrap_or_else(|error| name_replacement(error).exit());
    let cli = Cli::from_arg_matches(&arguments).unwrap_or_else(|error| error.exit());
    match run(cli.command) {
        Ok(code) => code,
        Err(failure) => {
            if has_json_output(&arguments)
                && let Ok(error) = serde_json::to_string_pretty(&failure.view())
            {
                stderr::write(printable_json(&error) + "\n");
                return ExitCode::from(failure.exit_code());
            }
            stderr::write(format!("verdict: {}\n", failure.text()));
            if let Some(hint) = failure.hint(has_certificate(&arguments)) {
                stderr::write(format!("{hint}\n"));
            }
            ExitCode::from(failure.exit_code())
        }
    }
}

/// Whether the command was called with `-o json`.
fn has_json_output(arguments: &ArgMatches) -> bool {
    let output = arguments.try_get_one::<Format>("output").ok().flatten();
    output == Some(&Format::Json) || arguments.subcommand().is_some_and(|(_, inner)| has_json_output(inner))
}

/// Whether the command has a certificate, from its flags, its variables or its context.
fn has_certificate(arguments: &ArgMatches) -> bool {
    if let Some((_, inner)) = arguments.subcommand() {
        return has_certificate(inner);
    }
    let nodes = arguments.try_get_one::<String>("nodes").ok().flatten();
    let context = arguments.try_get_one::<String>("context").ok().flatten();
    match crate::access::find(context.cloned()) {
        Ok(Some(remembered)) if context.is_some() || nodes.is_none() => remembered.cert.is_some(),
        _ => arguments.try_contains_id("cert").unwrap_or(false),
    }
}

fn run(command: Command) -> Result<ExitCode, Failure> {
    let workers = match command {
        Command::Serve(_) => runtime::few_workers(),
        #[cfg(feature = "demo")]
        Command::Bench(_) => runtime::few_workers(),
        _ => None,
    };
    let runtime = runtime::build(workers).map_err(Failure::Runtime)?;
    let result = runtime.block_on(async {
        match command {
            #[cfg(feature = "demo")]
            Command::Dev(dev) => dev.run().await.map_err(Failure::from),
            Command::Init(init) => init.run().map_err(Failure::from),
            Command::Certs(certs) => certs.run().map_err(Failure::from),
            Command::Bootstrap(bootstrap) => bootstrap.run().map_err(Failure::from),
            Command::Serve(serve) => runtime::on_worker(serve.run()).await.map_err(Failure::from),
            Command::Console(console) => console.run().await.map_err(Failure::from),
            Command::Tx(tx) => tx.run().await.map_err(Failure::from),
            Command::Parked(parked) => parked.run().await.map_err(Failure::from),
            Command::Metrics(metrics) => metrics.run().map_err(Failure::from),
            Command::Context(context) => context.run().map_err(Failure::from),
            Command::Node(node) => node.run().await.map_err(Failure::from),
            Command::Doctor(doctor) => doctor.run().await.map_err(Failure::from),
            #[cfg(feature = "demo")]
            Command::Bench(bench) => bench.run().await.map_err(Failure::from),
            Command::Completion { shell } => {
                clap_complete::generate(shell, &mut Cli::command(), "verdict", &mut std::io::stdout());
                Ok(ExitCode::SUCCESS)
            }
            Command::Help { command } => {
                let words = ["verdict"].into_iter().chain(command.iter().map(String::as_str)).chain(["--help"]);
                // Prints the help, or that there is no such command, and exits.
                group_commands(Cli::command()).get_matches_from(words);
                Ok(ExitCode::SUCCESS)
            }
            Command::Cluster(cluster) => cluster.run().await.map_err(Failure::from),
            Command::Backup(backup) => backup.run().await.map_err(Failure::from),
            Command::Restore(restore) => restore.run().await.map_err(Failure::from),
            Command::Point(point) => point.run().await.map_err(Failure::from),
            Command::Apply(apply) => apply.run().await.map_err(Failure::from),
            Command::Settings(settings) => settings.run().await.map_err(Failure::from),
            Command::Token(token) => token.run().await.map_err(Failure::from),
            Command::Audit(audit) => audit.run().await.map_err(Failure::from),
            Command::Resource(resource) => resource.run().await.map_err(Failure::from),
            Command::Relay(relay) => relay.run().await.map_err(Failure::from),
            Command::Outbox(outbox) => outbox.run().await.map_err(Failure::from),
            Command::Schema(schema) => schema.run().map_err(Failure::from),
            Command::Inbox(inbox) => inbox.run().await.map_err(Failure::from),
            Command::Participant(ParticipantCommand::Check(check)) => check.run().await.map_err(Failure::from),
            #[cfg(feature = "demo")]
            Command::Participant(ParticipantCommand::Run(participant)) => {
                participant.run().await.map_err(Failure::from)
            }
            #[cfg(feature = "demo")]
            Command::Participant(ParticipantCommand::Book(application)) => {
                application.run().await.map_err(Failure::from)
            }
            #[cfg(feature = "demo")]
            Command::Demo(demo) => demo.run().await.map_err(Failure::from),
        }
    });
    // Do not wait: a blocking read of standard input may still run, and nothing ends it.
    runtime.shutdown_background();
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flags_of_all_commands_fit_together() {
        Cli::command().debug_assert();
    }
}
