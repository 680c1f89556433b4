//! The state of a cluster and of each node.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use schemars::JsonSchema;
use serde::Serialize;
use verdict_client::{ClusterStatus, Verdict};

use crate::admin::connect::{ClientError, Target};

/// A node that lacks more log entries than this is shown as behind. The nodes are not asked at the same instant, so a
/// node that lacks fewer may be up to date.
const MAX_LAG: u64 = 1_000;

#[derive(Debug, Default, Serialize, JsonSchema)]
#[schemars(rename = "Cluster")]
pub(crate) struct StatusView {
    /// Whether there is a leader that a majority follows.
    pub(crate) serving: bool,
    /// Why the cluster is not serving.
    pub(crate) problem: Option<String>,
    pub(crate) cluster: Option<String>,
    pub(crate) incarnation: u64,
    pub(crate) answered_by: u64,
    pub(crate) leader: Option<u64>,
    pub(crate) term: u64,
    pub(crate) last_index: u64,
    pub(crate) applied_index: u64,
    pub(crate) log_time_ms: u64,
    pub(crate) open_transactions: u64,
    pub(crate) in_doubt: u64,
    pub(crate) ended_transactions: u64,
    /// Settled transactions that are kept because a branch ended against the decision.
    pub(crate) heuristic: u64,
    /// The owner of the token or certificate of this request.
    pub(crate) caller: Option<String>,
    pub(crate) nodes: Vec<NodeView>,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Node")]
pub(crate) struct NodeView {
    pub(crate) node: u64,
    pub(crate) address: String,
    pub(crate) role: &'static str,
    /// `up`, `behind`, `not serving` or `down`.
    pub(crate) state: &'static str,
    /// Why the node is not serving, as it reports itself.
    pub(crate) problem: Option<String>,
    /// The last log entry that the node has applied; none if it is down.
    pub(crate) applied_index: Option<u64>,
    /// The last log entry that the leader knows to be replicated to this node; none unless the leader has replied.
    pub(crate) matched_index: Option<u64>,
}

/// The state of the cluster, from all nodes that reply.
pub(crate) async fn status(target: &Target) -> Result<StatusView, ClientError> {
    Ok(view(node_statuses(target).await?))
}

/// The status that each reachable node reports, by node number. Asks the nodes given by `--node`, then the other
/// members that they report.
async fn node_statuses(target: &Target) -> Result<BTreeMap<u64, ClusterStatus>, ClientError> {
    let named = join_all(target.connect_each()?.iter().map(Verdict::cluster_status)).await;
    let mut replies: BTreeMap<_, _> = named.into_iter().flatten().map(|status| (status.node, status)).collect();
    if replies.is_empty() {
        // Retries until `--timeout`, and fails with an error that names the cause.
        let status = target.connect()?.cluster_status().await?;
        replies.insert(status.node, status);
    }
    let others: BTreeMap<u64, &str> = replies
        .values()
        .flat_map(|status| &status.nodes)
        .filter(|member| !replies.contains_key(&member.node))
        .map(|member| (member.node, member.address.as_str()))
        .collect();
    let others = others.into_values().map(|address| target.connect_to(address)).collect::<Result<Vec<_>, _>>()?;
    let more = join_all(others.iter().map(Verdict::cluster_status)).await;
    replies.extend(more.into_iter().flatten().map(|status| (status.node, status)));
    Ok(replies)
}

/// The cluster as the best informed node sees it: the leader if it serves, otherwise a node that serves, otherwise the
/// node with the newest term and the longest log.
fn view(mut replies: BTreeMap<u64, ClusterStatus>) -> StatusView {
    let rank = |status: &ClusterStatus| {
        let serving = status.not_serving.is_none();
        (serving, serving && status.leader == Some(status.node), status.term, status.applied_index)
    };
    let best = replies.values().max_by_key(|status| rank(status)).map(|status| status.node);
    let status = best.and_then(|node| replies.get(&node)).cloned().expect("at least one node has replied");
    let serving = status.not_serving.is_none();
    let leader = status.leader.filter(|_| serving);
    let is_from_leader = leader == Some(status.node);
    let nodes = status.nodes.into_iter().map(|member| {
        let reply = replies.remove(&member.node);
        let missing = reply.as_ref().map_or(0, |reply| status.applied_index.saturating_sub(reply.applied_index));
        let problem = reply.as_ref().and_then(|reply| reply.not_serving.clone());
        NodeView {
            node: member.node,
            address: member.address,
            role: match (member.voter, Some(member.node) == leader) {
                (_, true) => "leader",
                (true, false) => "voter",
                (false, false) => "learner",
            },
            state: match (&reply, &problem) {
                (None, _) => "down",
                (Some(_), Some(_)) => "not serving",
                (Some(_), None) if missing > MAX_LAG => "behind",
                (Some(_), None) => "up",
            },
            problem,
            applied_index: reply.map(|reply| reply.applied_index),
            matched_index: is_from_leader.then_some(member.matched_index),
        }
    });
    StatusView {
        serving,
        problem: status.not_serving,
        cluster: status.cluster.map(|id| hex::encode(id.0)),
        incarnation: status.incarnation,
        answered_by: status.node,
        leader,
        term: status.term,
        last_index: status.last_index,
        applied_index: status.applied_index,
        log_time_ms: status.log_time.as_millis(),
        open_transactions: status.open_transactions,
        in_doubt: status.in_doubt,
        ended_transactions: status.ended_transactions,
        heuristic: status.heuristic,
        caller: status.caller.map(String::from),
        nodes: nodes.collect(),
    }
}
