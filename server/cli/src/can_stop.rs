//! `verdict node`: questions about single nodes.

use std::process::ExitCode;

use clap::Subcommand;
use serde::Serialize;
use verdict_admin::{
    connect::ClientError,
    views::cluster::{self, NodeView, StatusView},
};
use verdict_support::output::print;

use super::client::ClientArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum Node {
    /// Tell whether a node can be stopped while the cluster goes on.
    ///
    /// Prints yes, or no and the reason. Exits with 0 for yes and 1 for no, for scripts that restart nodes one by one.
    CanStop {
        /// Number of the node.
        node: u64,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, Serialize)]
struct CanStopView {
    node: u64,
    can_stop: bool,
    /// Why it cannot.
    reason: Option<String>,
}

impl Node {
    pub(crate) async fn run(self) -> Result<ExitCode, ClientError> {
        let Self::CanStop { node, client } = self;
        let target = client.target()?;
        let status = cluster::status(&target).await?;
        let reason = match why_needed(&status, node) {
            None => target.at(&status.answered_at).connect()?.why_needed(node).await?,
            reason => reason,
        };
        let can_stop = reason.is_none();
        print(client.output, &CanStopView { node, can_stop, reason }, |view| match &view.reason {
            None => "yes".to_owned(),
            Some(reason) => format!("no: {reason}"),
        })?;
        Ok(if can_stop { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// Why the cluster needs this node, as far as the states of the nodes show it.
fn why_needed(status: &StatusView, node: u64) -> Option<String> {
    let voters: Vec<&NodeView> = status.nodes.iter().filter(|other| other.role != "learner").collect();
    if let Some(problem) = &status.problem {
        return Some(format!("the cluster does not serve clients: {problem}"));
    }
    if !status.nodes.iter().any(|other| other.node == node) {
        return Some(format!("there is no node {node}"));
    }
    if let Some(damaged) = status.nodes.iter().find(|other| other.damaged_sections > 0) {
        return Some(format!(
            "node {} has damaged keys or outcomes that are not repaired: see `verdict doctor`",
            damaged.node
        ));
    }
    let (ready, missing): (Vec<&NodeView>, Vec<&NodeView>) =
        voters.iter().filter(|other| other.node != node).partition(|other| other.state == "up");
    if ready.len() * 2 > voters.len() {
        return None;
    }
    let missing: Vec<String> = missing.iter().map(|other| format!("node {} is {}", other.node, other.state)).collect();
    let missing = if missing.is_empty() { "there are too few nodes".to_owned() } else { missing.join(", ") };
    Some(format!("without it there is no majority: {missing}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(states: &[&'static str]) -> StatusView {
        let node = |(number, state): (u64, &&'static str)| NodeView {
            node: number,
            address: String::new(),
            role: "voter",
            state,
            problem: None,
            applied_index: None,
            matched_index: None,
            ..NodeView::default()
        };
        StatusView { serving: true, nodes: (1..).zip(states).map(node).collect(), ..StatusView::default() }
    }

    #[test]
    fn a_node_is_needed_while_another_one_is_down_or_behind() {
        assert_eq!(why_needed(&status(&["up", "up", "up"]), 2), None);
        let reason = why_needed(&status(&["up", "up", "behind"]), 2);
        assert_eq!(reason.as_deref(), Some("without it there is no majority: node 3 is behind"));
        assert_eq!(why_needed(&status(&["up", "up", "behind"]), 3), None, "it is the one that is behind");
        assert!(why_needed(&status(&["up"]), 1).is_some() && why_needed(&status(&["up", "up", "up"]), 9).is_some());
        let broken = StatusView { problem: Some("no leader".to_owned()), ..status(&["up", "up", "up"]) };
        assert!(why_needed(&broken, 1).is_some());
    }
}
