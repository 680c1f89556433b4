//! `verdict outbox`, `verdict relay` and `verdict inbox`: the events that services write into their databases, and apply. They
//! need no cluster.

mod inbox;
mod monitor;
mod relay;

use std::{path::PathBuf, process::ExitCode};

use clap::{ArgGroup, Args, Subcommand};
use futures_util::future::LocalBoxFuture;
use serde::Serialize;
use verdict_outbox::{LaneStatus, Operator, ParkedStatus, Uuid};
use verdict_support::{
    escape::one_line,
    output::{Format, Table, new_table, print},
};

pub use self::{inbox::Inbox, relay::Relay};
use crate::{Operation, OutboxError, parked_reason, seconds};

#[derive(Debug, Args)]
pub struct Outbox {
    #[command(subcommand)]
    command: OutboxCommand,
    /// Configuration file that names the database.
    #[arg(long, value_name = "FILE", env = "VERDICT_RELAY_CONFIG", global = true, default_value = "relay.toml")]
    config: PathBuf,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = Format::Text, global = true)]
    output: Format,
}

#[derive(Debug, Subcommand)]
enum OutboxCommand {
    /// Create the tables of the outbox and the inbox, or migrate those of an earlier release.
    Init {
        /// Lanes publish side by side, and the events of one key use the same lane. A new outbox has one. Before you change
        /// their number, stop the writers and the relays.
        #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u16).range(1..=1024))]
        lanes: Option<u16>,
        /// Give the lanes new identities. For a copy of a database, before its first relay starts.
        #[arg(long)]
        new_source: bool,
    },
    /// Show the lanes: their relay, how many events wait for how long, and why a lane stands still.
    Status,
    /// List events that were set aside, because the broker refused them or an earlier event of their key.
    Parked {
        /// The number of events to list at most.
        #[arg(long, default_value_t = 100, value_name = "NUMBER")]
        limit: u32,
    },
    /// Publish parked events again, in their order.
    #[command(group(ArgGroup::new("events").required(true).args(["key", "all"])))]
    Redrive {
        /// The events of this key.
        #[arg(long)]
        key: Option<String>,
        /// All parked events.
        #[arg(long)]
        all: bool,
    },
    /// Delete a parked event for ever. The later events of its key are then published.
    Discard {
        /// Id of the event, as `verdict outbox parked` shows it.
        id: Uuid,
        /// Why. It is recorded in the table verdict_discarded.
        #[arg(long, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        reason: Option<String>,
    },
}

#[derive(Debug, Serialize)]
struct CountView {
    events: u64,
}

#[derive(Debug, Serialize)]
struct LaneView {
    #[serde(flatten)]
    status: LaneStatus,
    /// Why the lane stands still.
    problem: Option<String>,
}

impl Outbox {
    pub fn run(self) -> LocalBoxFuture<'static, Result<ExitCode, OutboxError>> {
        Box::pin(self.execute())
    }

    async fn execute(self) -> Result<ExitCode, OutboxError> {
        let config = self.config.clone();
        self.connect_and_run(&config).await
    }
}

impl Operation for Outbox {
    type Output = ExitCode;

    async fn run_in(self, mut outbox: impl Operator) -> Result<ExitCode, OutboxError> {
        let output = self.output;
        match self.command {
            OutboxCommand::Init { lanes, new_source } => {
                let existing = outbox.lanes().await.map_or(0, |lanes| lanes.len());
                let lanes = lanes.unwrap_or(u16::try_from(existing).unwrap_or(u16::MAX).max(1));
                outbox.init(lanes).await?;
                if new_source {
                    outbox.replace_sources().await.map_err(OutboxError::Database)?;
                }
                print(output, &outbox.lanes().await?, |_| {
                    format!("the outbox has {lanes} {}", if lanes == 1 { "lane" } else { "lanes" })
                })?;
            }
            OutboxCommand::Status => {
                let lanes = outbox.lanes().await?;
                let mut errors = outbox.lane_problems().await.map_err(OutboxError::Database)?;
                let lanes: Vec<_> = lanes.into_iter().map(|lane| view_lane(errors.remove(&lane.lane), lane)).collect();
                print(output, &lanes, |lanes| lanes_text(lanes))?;
                let strays = outbox.strays().await.map_err(OutboxError::Database)?;
                if strays > 0 {
                    eprintln!(
                        "{strays} events are in lanes that do not exist, and are not published: correct their column lane"
                    );
                    return Ok(ExitCode::FAILURE);
                }
            }
            OutboxCommand::Parked { limit } => {
                let parked = outbox.parked(limit).await.map_err(OutboxError::Database)?;
                print(output, &parked, |parked| match parked.is_empty() {
                    true => "no events are parked".to_owned(),
                    false => parked_table(parked).to_string(),
                })?;
            }
            OutboxCommand::Redrive { key, all: _ } => {
                let events = outbox.redrive(key.as_deref()).await.map_err(OutboxError::Database)?;
                print(output, &CountView { events }, |_| match events {
                    0 => "no such events are parked".to_owned(),
                    1 => "the relay will publish 1 event again".to_owned(),
                    _ => format!("the relay will publish {events} events again"),
                })?;
            }
            OutboxCommand::Discard { id, reason } => {
                let discarded = match reason {
                    Some(reason) => outbox.discard_with_reason(id, &reason).await.map_err(OutboxError::NotRecorded)?,
                    None => outbox.discard(id).await.map_err(OutboxError::Database)?,
                };
                if !discarded {
                    return Err(OutboxError::NotParked(id.to_string()));
                }
                print(output, &CountView { events: 1 }, |_| format!("discarded event {id}"))?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn view_lane(error: Option<String>, status: LaneStatus) -> LaneView {
    let problem = match error {
        Some(error) if status.is_idle() => Some(format!("no relay works on it; last error: {error}")),
        None if status.is_idle() && status.events > 0 => {
            Some("no relay works on it: start `verdict relay`, or read its log".to_owned())
        }
        error => error,
    };
    LaneView { status, problem }
}

fn lanes_text(lanes: &[LaneView]) -> String {
    let line =
        |it: &LaneView| Some(format!("\nlane {} stands still: {}", it.status.lane, one_line(it.problem.as_ref()?)));
    format!("{}\n{}", lane_table(lanes), lanes.iter().filter_map(line).collect::<String>())
}

fn lane_table(lanes: &[LaneView]) -> Table {
    let mut table = new_table(&["LANE", "RELAY", "EVENTS", "OLDEST", "PARKED"]);
    for LaneView { status: lane, .. } in lanes {
        let relay = match (lane.is_idle(), lane.holder.is_empty()) {
            (false, _) => lane.holder.clone(),
            (true, true) => "none".to_owned(),
            (true, false) => format!("none: {} is gone for {}", lane.holder, seconds(lane.renewed_seconds)),
        };
        let oldest = lane.oldest_seconds.map(seconds).unwrap_or_default();
        table.add_row([lane.lane.to_string(), relay, lane.events.to_string(), oldest, lane.parked.to_string()]);
    }
    table
}

fn parked_table(parked: &[ParkedStatus]) -> Table {
    let mut table = new_table(&["ID", "TOPIC", "KEY", "VERSION", "PARKED FOR", "REASON"]);
    for event in parked {
        let version = event.version.map(|version| version.to_string()).unwrap_or_default();
        let row = [
            event.id.to_string(),
            event.topic.clone(),
            event.key.clone(),
            version,
            seconds(event.parked_seconds),
            parked_reason(event).to_owned(),
        ];
        table.add_row(row);
    }
    table
}
