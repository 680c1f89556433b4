//! `verdict cluster`: shows the cluster's status, transfers its leadership, raises its version.

mod limits;
mod members;

use std::process::ExitCode;
use verdict_protocol::ClusterVersion;

use clap::Subcommand;
use serde::Serialize;
use verdict_admin::{
    connect::ClientError,
    views::cluster::{StatusView, status},
};
use verdict_client::{CallError, ClusterUpgrade, RefusalCode};
use verdict_support::{
    escape::one_line,
    format::format_number,
    output::{new_table, print},
};

use self::{limits::Limits, members::Members};
use super::{client::ClientArgs, settings::NoteArgs};

#[derive(Debug, Subcommand)]
pub(crate) enum Cluster {
    /// Show the leader, the state of each node, and the number of open transactions.
    Status {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Transfer the leadership to another node.
    TransferLeader {
        /// Number of the new leader. Default: the current leader chooses.
        #[arg(long)]
        to: Option<u64>,
        #[command(flatten)]
        client: ClientArgs,
    },
    #[command(flatten)]
    Members(Members),
    /// Show or change the limits of the cluster.
    Limits(Limits),
    /// Raise the cluster version, after every node was restarted with a new program.
    ///
    /// Until then the nodes can return to the earlier program. Afterwards they cannot.
    Upgrade {
        /// Upgrade although this node is down. It needs the new program before it starts again.
        #[arg(long, value_name = "NODE", value_delimiter = ',')]
        without: Vec<u64>,
        #[command(flatten)]
        note: NoteArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, Serialize)]
struct TransferView {
    leader: u64,
}

#[derive(Debug, Serialize)]
struct UpgradeView {
    previous_version: u32,
    cluster_version: u32,
}

impl Cluster {
    pub(crate) async fn run(self) -> Result<ExitCode, ClientError> {
        match self {
            Self::Status { client } => {
                let view = status(&client.target()?).await?;
                print(client.output, &view, text)?;
                if !view.serving {
                    return Ok(ExitCode::FAILURE);
                }
            }
            Self::TransferLeader { to, client } => {
                let leader = client.connect()?.transfer_leader(to).await?;
                print(client.output, &TransferView { leader }, |view| format!("node {} leads", view.leader))?;
            }
            Self::Members(members) => members.run().await?,
            Self::Limits(limits) => limits.run().await?,
            Self::Upgrade { without, note, client } => {
                let ClusterUpgrade { previous_version, cluster_version, .. } =
                    client.connect()?.upgrade_cluster(&without, note.into()).await?;
                // An older leader knows of no higher version, and reports success.
                if previous_version == cluster_version && cluster_version < ClusterVersion::HIGHEST.number() {
                    let text = format!(
                        "the cluster stays at version {cluster_version}, because its leader runs an older program: see docs/upgrading.md"
                    );
                    return Err(CallError::Refused { code: RefusalCode::Invalid, text }.into());
                }
                print(client.output, &UpgradeView { previous_version, cluster_version }, |_| {
                    if previous_version == cluster_version {
                        format!("the cluster is at version {cluster_version} already")
                    } else {
                        format!("raised the cluster version from {previous_version} to {cluster_version}")
                    }
                })?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn text(view: &StatusView) -> String {
    let leader = match (view.leader, &view.problem) {
        (Some(leader), _) => format!("node {leader} leads"),
        (None, Some(problem)) => format!("NOT SERVING: {}", one_line(problem)),
        (None, None) => "no leader".to_owned(),
    };
    let cluster = view.cluster.as_deref().unwrap_or("not formed yet");
    let mut nodes = new_table(&["NODE", "ADDRESS", "ROLE", "STATE", "APPLIED INDEX", "PROGRAM"]);
    let mut problems = view.describe_insecure().map(|text| format!("\nWARNING: {text}")).unwrap_or_default();
    for node in &view.nodes {
        let applied = node.applied_index.map_or("?".to_owned(), format_number);
        let program = node.highest_version.map_or("?".to_owned(), |_| node.describe_program());
        nodes.add_row([node.node.to_string().as_str(), &node.address, node.role, node.state, &applied, &program]);
        for other in &node.ledger_differs_from {
            problems.push_str(&format!("\nnode {}: its ledger differs from that of node {other}", node.node));
        }
        if let Some(problem) = node.problem.as_ref().filter(|problem| Some(*problem) != view.problem.as_ref()) {
            problems.push_str(&format!("\nnode {}: {}", node.node, one_line(problem)));
        }
    }
    format!(
        "{leader}, term {} (answered by node {})\n\n{nodes}{problems}\n\ntransactions  {} open, {} in doubt, {} ended\n\
         log           last index {}, applied index {}\ncluster       {cluster}, incarnation {}\nversion       {}",
        view.term,
        view.answered_by,
        format_number(view.open_transactions),
        format_number(view.in_doubt),
        format_number(view.ended_transactions),
        format_number(view.last_index),
        format_number(view.applied_index),
        view.incarnation,
        view.describe_version(),
    )
}
