//! Tells operators which nodes take no part, and whether commits go on without a node.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::{join, join3};
use tokio::time::{Instant, sleep};
use verdict_proto::v1::{CanStopRequest, CanStopResponse, LateNode, ListLateNodesRequest, ListLateNodesResponse};
use verdict_raft_log::{Member, NodeId, reached_peers, since_reply};

use super::{call::Call, context::ApiContext, error::ApiError, routing::LeaderCall};
use crate::{cluster::Fitness, millis};

/// A node that needs longer for the entries of this moment would delay each commit as much.
const STORE_WITHIN: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_millis(20);

impl LeaderCall for ListLateNodesRequest {
    const KIND: u32 = 160;
    const METHOD: &'static str = "Doctor/ListLateNodes";
    type Reply = ListLateNodesResponse;

    async fn serve(self, api: &Call<'_>) -> Result<ListLateNodesResponse, ApiError> {
        Ok(ListLateNodesResponse { nodes: api.late_nodes() })
    }
}

impl LeaderCall for CanStopRequest {
    const KIND: u32 = 161;
    const METHOD: &'static str = "Doctor/CanStop";
    type Reply = CanStopResponse;

    /// A deposed leader gets no replies, and says no.
    async fn serve(self, api: &Call<'_>) -> Result<CanStopResponse, ApiError> {
        let node = NodeId(self.node);
        if !api.peers.roster.members().contains_key(&node) {
            return Ok(CanStopResponse { why_needed: format!("there is no node {node}") });
        }
        Ok(CanStopResponse { why_needed: api.check_stop(node).await.err().unwrap_or_default() })
    }
}

impl ApiContext {
    pub(super) fn late_nodes(&self) -> Vec<LateNode> {
        let late = self.followers.late(&self.replica).into_iter();
        late.map(|(node, it)| LateNode { node: node.0, is_cut_off: it.is_cut_off, late_ms: millis(it.by) }).collect()
    }

    pub(super) async fn own_fitness(&self) -> Fitness {
        let is_disk_full = self.forecast.lock().is_disk_full();
        let problem = self.not_serving().or_else(|| is_disk_full.then(|| "its disk is full".to_owned()));
        let reached_nodes = reached_peers(&self.replica).await.into_iter().map(|node| node.0).collect();
        Fitness { problem, reached_nodes }
    }

    /// Only what the nodes do after the question counts, because a link may have failed a moment ago.
    async fn check_stop(&self, node: NodeId) -> Result<(), String> {
        let (own, roster) = (self.options.node, &self.peers.roster);
        let mut others = roster.voters();
        others.retain(|voter| ![node, own].contains(voter));
        let (stalled, replies, resources) =
            join3(self.find_stalled(&others), self.peers.ask_fitness(&others), self.check_resources(node)).await;

        let (mut fit, mut problems) = (BTreeMap::new(), Vec::new());
        for (other, reply) in replies {
            match reply {
                _ if stalled.contains(&other) => problems.push(format!("node {other} does not store entries in time")),
                Err(error) => problems.push(format!("node {other} does not reply ({error})")),
                Ok(Fitness { problem: Some(problem), .. }) => problems.push(format!("node {other}: {problem}")),
                Ok(Fitness { reached_nodes, .. }) => drop(fit.insert(other, reached_nodes)),
            }
        }
        let mut remaining: BTreeSet<NodeId> = fit.keys().copied().collect();
        if node != own && self.forecast.lock().is_disk_full() {
            problems.push(format!("node {own}: its disk is full"));
        } else if node != own {
            remaining.insert(own);
        }
        if !roster.is_majority(&remaining) {
            let problems = if problems.is_empty() { "there are too few nodes".to_owned() } else { problems.join(", ") };
            return Err(format!("without it there is no majority: {problems}"));
        }
        // Any of them may be elected, and must then commit without those that are not fit.
        let can_lead = |(candidate, reached): (&NodeId, &Vec<u64>)| {
            let voters = remaining.iter().filter(|voter| *voter == candidate || reached.contains(&voter.0));
            roster.is_majority(&voters.copied().collect())
        };
        if node == own && !fit.iter().all(can_lead) {
            return Err("it leads, and the other nodes do not reach each other to elect a successor".to_owned());
        }
        resources
    }

    /// Those that do not soon confirm all entries of this moment.
    async fn find_stalled(&self, nodes: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let (began, end) = (Instant::now(), self.replica.status().last_index);
        loop {
            sleep(LOOK_EVERY).await;
            let has_confirmed = |member: &Member| {
                let has_replied = since_reply(&self.replica, member.node).is_some_and(|since| since < began.elapsed());
                has_replied && member.matched >= end
            };
            let confirmed = self.replica.status().members.into_iter().filter(has_confirmed);
            let stalled = nodes - &confirmed.map(|member| member.node).collect();
            if stalled.is_empty() || began.elapsed() >= STORE_WITHIN {
                return stalled;
            }
        }
    }

    /// The leadership goes to a node that reaches all resources, so the leader may be the only one that does.
    async fn check_resources(&self, node: NodeId) -> Result<(), String> {
        if node != self.options.node {
            return Ok(());
        }
        let others: Vec<NodeId> = self.peers.roster.voters().into_iter().filter(|voter| *voter != node).collect();
        let (own, replies) =
            join(self.reached_resources("databases"), self.peers.reached_participants(others.clone(), &[])).await;
        match own.iter().find(|resource| replies.iter().all(|(_, reached)| !reached.contains(*resource))) {
            Some(resource) => Err(format!("no other node has replied that it reaches {resource}")),
            None => Ok(()),
        }
    }
}
