//! `verdict resource`: lists resources, and checks databases and web services.

mod confirm;
mod list;
mod losses;
mod repair;
mod trial;

use std::{collections::BTreeMap, path::PathBuf, process::ExitCode, sync::Arc};

use clap::{Args, Subcommand};
use serde::Serialize;
use thiserror::Error;
use verdict_admin::connect::ClientError;
use verdict_client::with_causes;
use verdict_node::config::{Config, ConfigError};
use verdict_participant::{
    NotAnswered,
    xa::{CheckResult, Severity, XaDatabase},
};
use verdict_protocol::ResourceName;
use verdict_support::output::{Format, new_table, print};

use super::{
    client::ClientArgs,
    settings::{self, NoteArgs},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Resource {
    /// List resources, and the branches that databases hold prepared.
    ///
    /// A prepared branch holds its locks. The list shows what each one waits for, and when its transaction is presumed
    /// aborted.
    List(ClientArgs),
    /// Add a resource to the cluster, or change its address. No node needs a restart.
    Add {
        /// The name of the resource.
        name: String,
        /// https://HOST:PORT or http://HOST:PORT of a participant, `stream` if it connects to the cluster itself, `database`
        /// or `web` if each node has it in its configuration, `xa` or `xa:CLIENT,CLIENT` if Java applications serve it, or
        /// `signal` or `timer` for steps of sagas that wait.
        address: String,
        #[command(flatten)]
        note: NoteArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Remove a resource from the cluster. Refused while it has unsettled branches.
    Remove {
        /// The name of the resource.
        name: String,
        #[command(flatten)]
        note: NoteArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Check that the configured databases support two-phase commit safely.
    ///
    /// Connects from this machine, and checks versions, privileges and settings. Exits with 1 if a database cannot be
    /// reached or a setting is wrong.
    Check(Check),
    /// Send a step and its undo to a web service several times, to see whether it honours idempotency keys.
    ///
    /// The requests are real, so use a test account. Needs no cluster. Exits with 1 if the service breaks a promise.
    Try(trial::Try),
    /// List the transactions of which a database or a service has lost a part in a failover or restore.
    ///
    /// Shows each transaction with the resources that have lost its branches and those that have kept them, and the
    /// prepared branches that a confirmation would roll back.
    Losses(losses::Losses),
    /// Repair the lost transactions with your own program, and confirm the server.
    ///
    /// Runs the program once for each transaction, and records those for which it succeeds, so the command can be run again.
    /// A saga that waits repeats its lost steps instead. Exits with 1 if anything still needs an admin. See docs/failovers.md.
    Repair(repair::Repair),
    /// Trust a database or service after a failover or restore that you have repaired by hand.
    ///
    /// The confirmation ends the alerts, and rolls back the prepared branches that have no outcome. No node needs a restart.
    Confirm(confirm::Confirm),
}

#[derive(Debug, Args)]
pub(crate) struct Check {
    /// Name of the resource in the configuration.
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    name: Option<String>,
    /// Check all databases in the configuration.
    #[arg(long)]
    all: bool,
    /// Configuration file of a node.
    #[arg(long, value_name = "FILE", env = "VERDICT_CONFIG")]
    config: PathBuf,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = Format::Text)]
    output: Format,
}

#[derive(Debug, Error)]
pub(crate) enum ResourceError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("{name}: no such database in the configuration, which has {known}")]
    Unknown { name: String, known: String },
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Client(#[from] ClientError),
}

#[derive(Debug, Serialize)]
struct CheckView {
    resource: String,
    /// Why the database could not be checked.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    settings: Vec<SettingView>,
}

#[derive(Debug, Serialize)]
struct SettingView {
    setting: &'static str,
    value: String,
    grade: &'static str,
    advice: String,
}

impl Resource {
    pub(crate) async fn run(self) -> Result<ExitCode, ResourceError> {
        let Check { name, all: _, config, output } = match self {
            Self::List(client) => {
                list::list(&client).await?;
                return Ok(ExitCode::SUCCESS);
            }
            Self::Add { name, address, note, client } => {
                settings::add_resource(&client, note, name, address).await?;
                return Ok(ExitCode::SUCCESS);
            }
            Self::Remove { name, note, client } => {
                settings::remove_resource(&client, note, name).await?;
                return Ok(ExitCode::SUCCESS);
            }
            Self::Losses(losses) => {
                losses.run().await?;
                return Ok(ExitCode::SUCCESS);
            }
            Self::Confirm(confirm) => {
                confirm.run().await?;
                return Ok(ExitCode::SUCCESS);
            }
            Self::Repair(repair) => return Ok(repair.run().await?),
            Self::Try(trial) => return trial.run().await,
            Self::Check(check) => check,
        };
        let databases = select(Config::load(&config)?.databases, name)?;
        let mut views = Vec::new();
        for (name, database) in databases {
            let mut checked = database.check().await;
            if let Ok(findings) = &mut checked
                && findings.iter().all(|it| it.severity != Severity::Error)
            {
                findings.extend(database.check_prepare().await);
            }
            views.push(view(&name, checked));
        }
        print(output, &views, |views| match views.is_empty() {
            true => "no databases are configured".to_owned(),
            false => views.iter().map(text).collect::<Vec<_>>().join("\n\n"),
        })
        .map_err(ClientError::from)?;
        let failed = |view: &CheckView| view.error.is_some() || view.settings.iter().any(|row| row.grade == ERROR);
        Ok(ExitCode::from(u8::from(views.iter().any(failed))))
    }
}

fn select(
    databases: BTreeMap<ResourceName, Arc<dyn XaDatabase>>,
    name: Option<String>,
) -> Result<BTreeMap<ResourceName, Arc<dyn XaDatabase>>, ResourceError> {
    let Some(name) = name else { return Ok(databases) };
    let known = databases.keys().map(ResourceName::as_str).collect::<Vec<_>>().join(", ");
    let known = if known.is_empty() { "none".to_owned() } else { known };
    let selected: BTreeMap<_, _> = databases.into_iter().filter(|(known, _)| known.as_str() == name).collect();
    if selected.is_empty() { Err(ResourceError::Unknown { name, known }) } else { Ok(selected) }
}

const ERROR: &str = "ERROR";

fn view(name: &ResourceName, findings: Result<Vec<CheckResult>, NotAnswered>) -> CheckView {
    let resource = name.to_string();
    match findings {
        Err(error) => CheckView { resource, error: Some(with_causes(&error)), settings: Vec::new() },
        Ok(findings) => {
            let setting = |finding: CheckResult| SettingView {
                setting: finding.setting,
                value: finding.value,
                grade: match finding.severity {
                    Severity::Fine => "ok",
                    Severity::Warning => "warning",
                    Severity::Error => ERROR,
                },
                advice: finding.advice,
            };
            CheckView { resource, error: None, settings: findings.into_iter().map(setting).collect() }
        }
    }
}

fn text(view: &CheckView) -> String {
    if let Some(error) = &view.error {
        return format!("{}: {ERROR}: {}", view.resource, verdict_support::escape::one_line(error));
    }
    let mut rows = new_table(&["SETTING", "VALUE", "", "ADVICE"]);
    for row in &view.settings {
        rows.add_row([row.setting, row.value.as_str(), row.grade, row.advice.as_str()]);
    }
    format!("{}\n\n{rows}", view.resource)
}
