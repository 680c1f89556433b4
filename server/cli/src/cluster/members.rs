//! `verdict cluster add`, `remove`, `replace` and `move`.

use std::{
    collections::BTreeMap,
    io::{self, Write as _},
    time::Duration,
};

use clap::{Args, Subcommand};
use serde::Serialize;
use tokio::time::{Instant, sleep};
use verdict_admin::connect::ClientError;
use verdict_client::MemberChange;
use verdict_engine::settings::parse_duration;
use verdict_protocol::OperatorNote;
use verdict_support::output::{Format, new_table, print};

use crate::{client::ClientArgs, settings::NoteArgs};

const ASK_EVERY: Duration = Duration::from_millis(250);

#[derive(Debug, Subcommand)]
pub(crate) enum Members {
    /// Add nodes to the cluster.
    ///
    /// Start each first, with a new data folder and `join` in its configuration. It votes once it has copied the log.
    Add {
        /// Number and address of each new node, such as: 4 host4:7401 5 host5:7401.
        #[arg(required = true, value_name = "NUMBER ADDRESS")]
        members: Vec<String>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Remove nodes from the cluster. They stop, and their numbers cannot be used again.
    Remove {
        /// Numbers of the nodes.
        #[arg(required = true, value_name = "NUMBER")]
        numbers: Vec<u64>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Replace a node, which may be down, with a new one.
    Replace {
        /// Number of the node to remove.
        old: u64,
        /// Number of the new node.
        new: u64,
        /// Address of the new node: HOST:PORT.
        address: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Record the new address of a node, after it was restarted there.
    Move {
        /// Number of the node.
        number: u64,
        /// Its new address: HOST:PORT.
        address: String,
        /// Further nodes that have moved, such as: 2 host2:7401.
        #[arg(value_name = "NUMBER ADDRESS")]
        others: Vec<String>,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ChangeArgs {
    /// How long to wait for the nodes. Repeat the command to continue.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "10m")]
    wait: Duration,
    #[command(flatten)]
    note: NoteArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Serialize)]
struct VotersView {
    voters: BTreeMap<u64, String>,
}

impl Members {
    pub(super) async fn run(self) -> Result<(), ClientError> {
        let none = MemberChange::default();
        let (wanted, change) = match self {
            Self::Add { members, change } => {
                (with_pairs(none, &members, |it, node, at| it.add_node(node, at))?, change)
            }
            Self::Remove { numbers, change } => (numbers.into_iter().fold(none, MemberChange::remove_node), change),
            Self::Replace { old, new, address, change } => (none.remove_node(old).add_node(new, address), change),
            Self::Move { number, address, others, change } => {
                (with_pairs(none.move_node(number, address), &others, |it, node, at| it.move_node(node, at))?, change)
            }
        };
        change.complete(&wanted).await
    }
}

fn with_pairs(
    start: MemberChange,
    words: &[String],
    add: fn(MemberChange, u64, &str) -> MemberChange,
) -> Result<MemberChange, ClientError> {
    let change = words.chunks(2).try_fold(start, |change, pair| match (pair[0].parse(), pair.get(1)) {
        (Ok(node), Some(address)) => Ok(add(change, node, address)),
        _ => Err(format!("{:?} is not a number and an address, such as: 4 host4:7401", pair.join(" "))),
    });
    change.map_err(ClientError::Settings)
}

impl ChangeArgs {
    async fn complete(self, change: &MemberChange) -> Result<(), ClientError> {
        let verdict = self.client.connect()?;
        let note = OperatorNote::from(self.note);
        let started = Instant::now();
        let mut shown = String::new();
        loop {
            let progress = verdict.change_members(change, note.clone()).await?;
            let Some(waiting) = progress.waiting else {
                print(self.client.output, &VotersView { voters: progress.voters }, text)?;
                return Ok(());
            };
            let waiting = waiting.replace(char::is_control, " ");
            if started.elapsed() >= self.wait {
                return Err(ClientError::Incomplete(waiting));
            }
            if waiting != shown && matches!(self.client.output, Format::Text) {
                writeln!(io::stderr(), "waiting: {waiting}")?;
            }
            shown = waiting;
            sleep(ASK_EVERY).await;
        }
    }
}

fn text(view: &VotersView) -> String {
    let mut table = new_table(&["NODE", "ADDRESS"]);
    for (node, address) in &view.voters {
        table.add_row([node.to_string().as_str(), address]);
    }
    let count = view.voters.len();
    format!(
        "the change is complete; the cluster needs {} of these {count} nodes\n\n{table}\n\n\
         Next: write these addresses into `join` on the nodes, and into the configuration of your clients.",
        count / 2 + 1
    )
}
