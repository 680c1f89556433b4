//! `verdict apply`, `settings`, `token` and `audit`: the settings of the cluster, and who changed them.

use std::{
    fmt,
    io::{self, IsTerminal as _, Write as _},
    path::PathBuf,
    process::ExitCode,
    time::Duration,
};

use clap::{Args, Subcommand};
use rand::{TryRng as _, rngs::SysRng};
use serde::Serialize;
use toml::{Table, Value};
use verdict_admin::{
    connect::ClientError,
    settings::{apply, change_table, read_table},
    views::audit::{AuditView, audit_view},
};
use verdict_client::{Clock as _, ClusterSettings, OperatorNote, Role, SettingsChange, SystemClock};
use verdict_protocol::Token;
use verdict_support::{
    escape::one_line,
    format::format_duration,
    output::{new_table, print, wrap_columns_after},
};

use super::{
    client::ClientArgs,
    settings_history::{Diff, History},
};

/// The line in a file of settings that names the version which it was made from.
const VERSION: &str = "version";

/// Change the settings of the cluster: limits, resources, tenants, tokens.
///
/// Shows the differences and asks before it changes anything. Tables that the file does not have stay as they are, and so do
/// limits and times that it does not name. `verdict settings show` prints a file to start from.
#[derive(Debug, Args)]
pub(crate) struct Apply {
    /// TOML file with settings.
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Show the differences, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    note: NoteArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Settings {
    /// Print the settings as a TOML file.
    Show {
        #[command(flatten)]
        client: ClientArgs,
    },
    History(History),
    Diff(Diff),
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Make a token for a person or a program that has no certificate.
    ///
    /// Prints the token. The cluster keeps only its hash, so it cannot be shown again.
    Create {
        /// Name of the owner.
        name: String,
        /// What the owner may do: client, participant, reader, operator or admin.
        #[arg(long, value_parser = super::certificates::parse_role)]
        role: Role,
        #[command(flatten)]
        note: NoteArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Make a token invalid at once.
    Revoke {
        /// The name of the token.
        name: String,
        #[command(flatten)]
        note: NoteArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the owners of tokens.
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// List what operators and admins have done, latest first.
#[derive(Debug, Args)]
pub(crate) struct Audit {
    /// Maximum number of records to list, up to 1000.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
    /// Continue before this index, the last one of the previous page.
    #[arg(long, value_name = "INDEX")]
    before: Option<u64>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct NoteArgs {
    /// Reason for the change, kept in the audit.
    #[arg(long, value_name = "TEXT", default_value = "no reason given")]
    reason: String,
    /// Your name, kept in the audit. A certificate or token replaces it.
    #[arg(long, env = "USER", value_name = "NAME", default_value = "unknown")]
    by: String,
}

impl From<NoteArgs> for OperatorNote {
    fn from(args: NoteArgs) -> Self {
        Self { who: args.by, why: args.reason }
    }
}

#[derive(Debug, Serialize)]
struct ChangeView {
    version: u64,
    changes: Vec<String>,
}

#[derive(Debug, Serialize)]
struct TokenView {
    name: String,
    role: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
}

impl Apply {
    pub(crate) async fn run(self) -> Result<ExitCode, ClientError> {
        let invalid = |error: &dyn fmt::Display| ClientError::Settings(format!("{}: {error}", self.file.display()));
        let text = std::fs::read_to_string(&self.file).map_err(|error| invalid(&error))?;
        verdict_engine::internal::check_toml_depth(&text).map_err(|problem| invalid(&problem))?;
        let mut settings: Table = text.parse().map_err(|error: toml::de::Error| invalid(&error))?;
        let read = settings.remove(VERSION).and_then(|version| version.as_integer()).map(i64::cast_unsigned);
        let toml = settings.to_string();
        let verdict = self.client.connect()?;
        let version = verdict.settings().await?.version;
        let wanted = ClusterSettings { version, toml };
        let preview = verdict.change_settings(wanted.clone(), self.note.clone().into(), true).await?;
        if self.dry_run || preview.changes.is_empty() {
            print_change(&self.client, preview)?;
            return Ok(ExitCode::SUCCESS);
        }
        if let Some(read) = read.filter(|read| *read != version) {
            return Err(invalid(&format!(
                "somebody has changed the settings since version {read}, and this would undo it: start again with `verdict \
                 settings show`, or remove the line `{VERSION}`"
            )));
        }
        if !self.yes && !is_confirmed(&preview.changes)? {
            return Ok(ExitCode::FAILURE);
        }
        print_change(&self.client, apply(&verdict, wanted, self.note.into()).await?)?;
        Ok(ExitCode::SUCCESS)
    }
}

fn changes_text(changes: &[String]) -> String {
    changes.iter().map(|change| one_line(change)).collect::<Vec<_>>().join("\n")
}

fn is_confirmed(changes: &[String]) -> Result<bool, ClientError> {
    if !io::stdin().is_terminal() {
        return Err(ClientError::Settings("nobody can be asked here: add --yes to make the changes".to_owned()));
    }
    print!("{}\n\nMake these changes? [y/N] ", changes_text(changes));
    io::stdout().flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
}

pub(super) fn print_change(client: &ClientArgs, change: SettingsChange) -> Result<(), ClientError> {
    let view = ChangeView { version: change.settings.version, changes: change.changes };
    print(client.output, &view, |view| match view.changes.is_empty() {
        true => "nothing changes".to_owned(),
        false => changes_text(&view.changes),
    })?;
    Ok(())
}

/// Adds a resource, or gives it another address.
pub(crate) async fn add_resource(
    client: &ClientArgs,
    note: NoteArgs,
    name: String,
    address: String,
) -> Result<(), ClientError> {
    let change = |table: &mut Table| {
        table.insert(name.clone(), Value::String(address.clone()));
        Ok(())
    };
    print_change(client, change_table(&client.connect()?, "resources", note.into(), change).await?)
}

pub(crate) async fn remove_resource(client: &ClientArgs, note: NoteArgs, name: String) -> Result<(), ClientError> {
    let change = |table: &mut Table| match table.remove(&name) {
        Some(_) => Ok(()),
        None => Err(ClientError::Settings(format!("there is no resource {name}"))),
    };
    print_change(client, change_table(&client.connect()?, "resources", note.into(), change).await?)
}

impl Settings {
    pub(crate) async fn run(self) -> Result<ExitCode, ClientError> {
        let client = match self {
            Self::Show { client } => client,
            Self::History(history) => return history.run().await.map(|()| ExitCode::SUCCESS),
            Self::Diff(diff) => return diff.run().await.map(|()| ExitCode::SUCCESS),
        };
        let settings = client.connect()?.settings().await?;
        let mut table: Table = settings.toml.parse().unwrap_or_default();
        table.insert(VERSION.to_owned(), Value::Integer(settings.version.cast_signed()));
        print(client.output, &table, |_| format!("{VERSION} = {}\n\n{}", settings.version, settings.toml))?;
        Ok(ExitCode::SUCCESS)
    }
}

impl TokenCommand {
    pub(crate) async fn run(self) -> Result<ExitCode, ClientError> {
        match self {
            Self::Create { name, role, note, client } => {
                let mut secret = [0; 32];
                SysRng.try_fill_bytes(&mut secret).map_err(io::Error::other)?;
                let (kept, text) = Token::issue(role, &name, secret);
                let change = |table: &mut Table| {
                    if table.contains_key(&name) {
                        let problem = format!("{name} has a token already: revoke it first, or choose another name");
                        return Err(ClientError::Settings(problem));
                    }
                    let sha256: String = hex::encode(kept.sha256);
                    let entry = [("role", role.name().to_owned()), ("sha256", sha256)];
                    let entry = entry.map(|(key, value)| (key.to_owned(), Value::String(value)));
                    table.insert(name.clone(), Value::Table(Table::from_iter(entry)));
                    Ok(())
                };
                change_table(&client.connect()?, "tokens", note.into(), change).await?;
                let view = TokenView { name, role: role.name().to_owned(), token: Some(text) };
                print(client.output, &view, |view| view.token.clone().unwrap_or_default())?;
            }
            Self::Revoke { name, note, client } => {
                let change = |table: &mut Table| match table.remove(&name) {
                    Some(_) => Ok(()),
                    None => Err(ClientError::Settings(format!("{name} has no token"))),
                };
                print_change(&client, change_table(&client.connect()?, "tokens", note.into(), change).await?)?;
            }
            Self::List { client } => {
                let tokens = read_table(&client.connect()?.settings().await?.toml, "tokens")?;
                let role = |value: &Value| value.get("role").and_then(Value::as_str).unwrap_or_default().to_owned();
                let view = |(name, value): (String, Value)| TokenView { name, role: role(&value), token: None };
                let views: Vec<TokenView> = tokens.into_iter().map(view).collect();
                print(client.output, &views, |views| {
                    let mut table = new_table(&["NAME", "ROLE"]);
                    for view in views {
                        table.add_row([&view.name, &view.role]);
                    }
                    if views.is_empty() { "no tokens".to_owned() } else { table.to_string() }
                })?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl Audit {
    pub(crate) async fn run(self) -> Result<ExitCode, ClientError> {
        let page = self.client.connect()?.audit(self.limit, self.before).await?;
        let views: Vec<AuditView> = page.records.into_iter().map(audit_view).collect();
        print(self.client.output, &views, |views| audit_text(views, page.more))?;
        Ok(ExitCode::SUCCESS)
    }
}

fn audit_text(views: &[AuditView], more: bool) -> String {
    let Some(last) = views.last() else { return "nothing was done".to_owned() };
    let now = SystemClock.now().as_millis();
    let mut table = new_table(&["INDEX", "AGO", "WHO", "ACTION", "REASON"]);
    wrap_columns_after(&mut table, 3);
    for view in views {
        let ago = format_duration(Duration::from_millis(now.saturating_sub(view.at_ms)));
        table.add_row([&view.index.to_string(), &ago, &view.who, &view.action, &view.why]);
    }
    let next = if more { format!("\n\nmore: --before {}", last.index) } else { String::new() };
    format!("{table}{next}")
}
