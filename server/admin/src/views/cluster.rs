//! The state of a cluster and of each node.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::try_join_all;
use schemars::JsonSchema;
use serde::Serialize;
use verdict_client::{Clock as _, ClusterStatus, SystemClock};
use verdict_proto::v1::{LateNode, NodeVersion};
use verdict_protocol::ClusterVersion;
use verdict_support::format::format_duration;

use crate::connect::{ClientError, Target};

/// A node that lacks more log entries than this is shown as behind. The nodes are not asked at the same instant, so a
/// node that lacks fewer may be up to date.
const MAX_LAG: u64 = 1_000;

/// The state of a node that has not replied to this program, while nothing shows that the cluster has lost it.
pub const UNREACHABLE: &str = "not reachable from here";

pub const INSECURE: &str = "insecure = true: everybody on the network can read and change traffic without TLS";

#[derive(Debug, Default, Serialize, JsonSchema)]
#[schemars(rename = "Cluster")]
pub struct StatusView {
    /// Whether there is a leader that a majority follows.
    pub serving: bool,
    /// Why the cluster is not serving.
    pub problem: Option<String>,
    pub cluster: Option<String>,
    pub incarnation: u64,
    /// The version of the rules and formats in force; none until the cluster is formed.
    pub cluster_version: Option<u32>,
    pub answered_by: u64,
    /// The address at which this program has reached that node. It may be a balancer's.
    #[serde(skip)]
    pub answered_at: String,
    pub leader: Option<u64>,
    pub term: u64,
    pub last_index: u64,
    pub applied_index: u64,
    pub log_time_ms: u64,
    pub open_transactions: u64,
    pub in_doubt: u64,
    pub ended_transactions: u64,
    /// Settled transactions that are kept because a branch ended against the decision.
    pub heuristic: u64,
    /// The owner of the token or certificate of this request.
    pub caller: Option<String>,
    pub nodes: Vec<NodeView>,
}

#[derive(Debug, Default, Serialize, JsonSchema)]
#[schemars(rename = "Node")]
pub struct NodeView {
    pub node: u64,
    pub address: String,
    pub role: &'static str,
    /// `up`, `behind`, `cut off`, `not serving`, `not reachable from here` or `down`.
    pub state: &'static str,
    /// Why the node is not up, as it or the leader reports.
    pub problem: Option<String>,
    /// The last log entry that the node has applied; none if it is down.
    pub applied_index: Option<u64>,
    /// The last log entry that the leader knows to be replicated to this node; none unless the leader has replied.
    pub matched_index: Option<u64>,
    /// The release and the commit of its program; none if the node is down or too old to report them.
    pub program: Option<String>,
    /// The highest cluster version that its program supports; none if it is down.
    pub highest_version: Option<u32>,
    /// The latest digest of its ledger, as `INDEX:SHA256`.
    pub ledger_digest: Option<String>,
    /// The nodes whose ledger differed from this node's at the latest comparison.
    pub ledger_differs_from: Vec<u64>,
    /// Whether its configuration allows unencrypted traffic beyond its machine.
    pub insecure: bool,
    /// When its certificate expires; none without TLS, or if the node is down or too old to report it.
    pub certificate_ends_ms: Option<u64>,
    /// The distance between its clock and that of this machine, with the time that the replies took.
    #[serde(skip)]
    pub clock_difference_ms: Option<u64>,
    #[serde(skip)]
    pub panic: Option<String>,
    #[serde(skip)]
    pub time_left: BTreeMap<String, Duration>,
    #[serde(skip)]
    pub damaged_sections: u64,
}

impl NodeView {
    /// Its program and the highest cluster version of that, for people.
    pub fn describe_program(&self) -> String {
        if self.state == UNREACHABLE {
            return UNREACHABLE.to_owned();
        }
        let program = self.program.as_deref().unwrap_or("?");
        self.highest_version.map_or_else(|| "?".to_owned(), |highest| format!("{program}, up to version {highest}"))
    }
}

impl StatusView {
    /// A warning that names the nodes with `insecure = true`.
    pub fn describe_insecure(&self) -> Option<String> {
        let nodes = self.nodes.iter().filter(|node| node.insecure).map(|node| format!("node {}", node.node));
        let nodes = nodes.collect::<Vec<_>>().join(", ");
        (!nodes.is_empty()).then(|| format!("{INSECURE} ({nodes})"))
    }

    /// Whether nodes with this program would not serve the cluster's version.
    pub(crate) fn is_unconverted(&self) -> bool {
        self.cluster_version.is_some_and(|version| version < ClusterVersion::LOWEST_SERVED.number())
    }

    pub(crate) fn advise_on_conversion(&self) -> &'static str {
        let lowest = self.nodes.iter().filter_map(|node| node.highest_version).min();
        if lowest >= Some(ClusterVersion::LOWEST_SERVED.number()) {
            "run `verdict cluster upgrade` before you replace the program of a node"
        } else {
            "this release cannot replace its nodes one by one: see docs/upgrading.md"
        }
    }

    /// The cluster version, and whether it can be raised, for people.
    pub fn describe_version(&self) -> String {
        match (self.cluster_version, self.nodes.iter().map(|node| node.highest_version).min().flatten()) {
            (None, _) => "unknown".to_owned(),
            (Some(version), _) if self.is_unconverted() => format!("{version}; {}", self.advise_on_conversion()),
            (Some(version), Some(common)) if common > version => {
                format!("{version}; all nodes support {common}, and `verdict cluster upgrade` raises it")
            }
            (Some(version), _) => version.to_string(),
        }
    }
}

/// What a node has replied.
pub(super) struct Reply {
    pub(super) status: ClusterStatus,
    pub(super) version: Option<NodeVersion>,
    /// The one that was asked.
    address: String,
}

/// The state of the cluster, from all nodes that reply.
pub async fn status(target: &Target) -> Result<StatusView, ClientError> {
    let mut replies = node_statuses(target).await?;
    let unreachable = super::unreachable::find(target, &mut replies).await?;
    let mut view = view(replies);
    for node in view.nodes.iter_mut().filter(|node| node.state == "down" && unreachable.contains(&node.node)) {
        node.state = UNREACHABLE;
    }
    for late in late_nodes(target, &view).await? {
        let Some(node) = view.nodes.iter_mut().find(|node| node.node == late.node) else { continue };
        if ["up", "behind", UNREACHABLE].contains(&node.state) {
            node.state = if late.is_cut_off { "cut off" } else { "behind" };
            node.problem = Some(describe_lateness(&late, &node.address));
        }
    }
    Ok(view)
}

/// Only the leader knows them. One that is too old for the question is a finding of its own.
async fn late_nodes(target: &Target, view: &StatusView) -> Result<Vec<LateNode>, ClientError> {
    if !view.serving {
        return Ok(Vec::new());
    }
    Ok(target.connect_to(&view.answered_at)?.list_late_nodes().await.unwrap_or_default())
}

fn describe_lateness(late: &LateNode, address: &str) -> String {
    let time = format_duration(Duration::from_millis(late.late_ms));
    if late.is_cut_off {
        format!("it has not replied to the leader for {time}: the other nodes must be able to connect to {address}")
    } else {
        format!("it stores entries {time} late: its link or its disk is too slow, or its disk is full")
    }
}

/// The status that each reachable node reports, by node number. Asks the nodes given by `--node`, then the other
/// members that they report.
async fn node_statuses(target: &Target) -> Result<BTreeMap<u64, Reply>, ClientError> {
    let mut replies = ask_nodes(target, target.nodes.iter().collect()).await?;
    if replies.is_empty() {
        // Retries until `--timeout`, and fails with an error that names the cause.
        let status = target.connect()?.cluster_status().await?;
        let address = target.nodes.first().cloned().unwrap_or_default();
        replies.insert(status.node, Reply { status, version: None, address });
    }
    let has_replied = |node| replies.get(&node).is_some_and(|reply: &Reply| reply.version.is_some());
    let members = replies.values().flat_map(|reply| &reply.status.nodes);
    let others = members.filter(|member| !has_replied(member.node)).map(|member| &member.address).collect();
    let more = ask_nodes(target, others).await?;
    replies.extend(more);
    Ok(replies)
}

async fn ask_nodes(target: &Target, addresses: BTreeSet<&String>) -> Result<BTreeMap<u64, Reply>, ClientError> {
    let replies = try_join_all(addresses.into_iter().map(|address| ask_node(target, address))).await?;
    Ok(replies.into_iter().flatten().map(|reply| (reply.status.node, reply)).collect())
}

pub(super) async fn ask_node(target: &Target, address: &str) -> Result<Option<Reply>, ClientError> {
    let node = target.connect_to(address)?;
    // At the same time, because a client turns to the leader after its first reply.
    let (status, version) = tokio::join!(node.cluster_status(), node.node_version());
    Ok(status.ok().map(|status| {
        // A repeated attempt may have gone to the leader all the same.
        let version = version.ok().filter(|version| version.node == status.node);
        Reply { status, version, address: address.to_owned() }
    }))
}

/// The cluster as the best informed node sees it: the leader if it serves, otherwise a node that serves, otherwise the
/// node with the newest term and the longest log.
fn view(mut replies: BTreeMap<u64, Reply>) -> StatusView {
    let cluster_version = replies
        .values()
        .filter_map(|reply| Some(reply.version.as_ref()?.cluster_version))
        .max()
        .filter(|version| *version > 0);
    // A node with such a program may not notice that it takes no part.
    for Reply { status, version, .. } in replies.values_mut() {
        if version.as_ref().is_some_and(|version| Some(version.highest_version) < cluster_version) {
            status.not_serving =
                Some("its program is too old for the cluster version: start the new program".to_owned());
        }
    }
    // A follower with an older program does not notice that its leader waits for the conversion of the data.
    let is_unconverted = cluster_version.is_some_and(|version| version < ClusterVersion::LOWEST_SERVED.number());
    let leaders = replies.values().map(|reply| &reply.status).filter(|status| status.leader == Some(status.node));
    let leader_problem = leaders.max_by_key(|status| status.term).and_then(|leader| leader.not_serving.clone());
    if let Some(problem) = leader_problem.filter(|_| is_unconverted) {
        for Reply { status, .. } in replies.values_mut() {
            status.not_serving.get_or_insert_with(|| problem.clone());
        }
    }
    let rank = |status: &ClusterStatus| {
        let serving = status.not_serving.is_none();
        (serving, serving && status.leader == Some(status.node), status.term, status.applied_index)
    };
    let best = replies.values().max_by_key(|reply| rank(&reply.status)).expect("at least one node has replied");
    let (status, answered_at) = (best.status.clone(), best.address.clone());
    let serving = status.not_serving.is_none();
    let leader = status.leader.filter(|_| serving);
    let now_ms = SystemClock.now().as_millis();
    let is_from_leader = leader == Some(status.node);
    let nodes = status.nodes.into_iter().map(|member| {
        let (reply, version) = replies.remove(&member.node).map(|it| (it.status, it.version)).unzip();
        let version = version.flatten();
        let digest = version.as_ref().and_then(|version| version.digests.last());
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
            program: version.as_ref().map(|version| version.program.clone()),
            highest_version: version.as_ref().map(|version| version.highest_version),
            insecure: version.as_ref().is_some_and(|version| version.insecure),
            certificate_ends_ms: version.as_ref().map(|version| version.certificate_ends_ms).filter(|ms| *ms > 0),
            clock_difference_ms: version.as_ref().map(|version| version.wall_ms.abs_diff(now_ms)),
            panic: version.as_ref().map(|version| version.panic.clone()).filter(|panic| !panic.is_empty()),
            damaged_sections: version.as_ref().map_or(0, |version| version.damaged_sections),
            time_left: version
                .iter()
                .flat_map(|version| &version.time_left)
                .map(|left| (left.name.clone(), Duration::from_secs(left.seconds)))
                .collect(),
            ledger_digest: digest.map(|digest| format!("{}:{}", digest.index, hex::encode(&digest.sha256))),
            ledger_differs_from: version.map(|version| version.differs_from).unwrap_or_default(),
        }
    });
    StatusView {
        serving,
        problem: status.not_serving,
        cluster: status.cluster.map(|id| hex::encode(id.0)),
        cluster_version,
        incarnation: status.incarnation,
        answered_by: status.node,
        answered_at,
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
