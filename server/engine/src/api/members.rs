//! Changes the members. The caller repeats its request, and each call takes one step.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use tokio::time::Instant;
use verdict_proto::{
    peer::v1::MemberState,
    v1::{ChangeMembersRequest, ChangeMembersResponse, NodeAddress},
};
use verdict_protocol::{ClusterVersion, Fact, MemberStep, OperatorNote, Request};
use verdict_raft_log::{MemberChange, MembersError, NodeId};

use super::{call::Call, context::ApiContext, error::ApiError, routing::LeaderCall};
use crate::address::{is_loopback, parse_address};

/// A member that has sent nothing for this long counts as down, and is not asked.
const DOWN_AFTER: Duration = Duration::from_secs(2);
/// The most nodes that one request adds or moves.
const MAX_NODES: usize = 8;
/// The longest DNS name with a port.
const MAX_ADDRESS_BYTES: usize = 259;

impl LeaderCall for ChangeMembersRequest {
    const KIND: u32 = 110;
    const METHOD: &'static str = "Cluster/ChangeMembers";
    type Reply = ChangeMembersResponse;

    /// A late addition or removal finds its work done, or its number retired. A late move needs the node at its address.
    async fn serve(self, api: &Call<'_>) -> Result<ChangeMembersResponse, ApiError> {
        let note = api.note(self.note)?;
        let mut change = MemberChange::default();
        change.add = api.read_addresses(self.add).map_err(ApiError::Invalid)?;
        change.moved = api.read_addresses(self.moved).map_err(ApiError::Invalid)?;
        change.remove = self.remove.into_iter().map(NodeId).collect();
        if change == MemberChange::default() {
            return Err(ApiError::Invalid("name a node to add, remove or move".to_owned()));
        }
        api.read_barrier().await?;
        let roster = &api.peers.roster;
        change.check(roster)?;
        *api.peers.leaving.lock() = change.remove.iter().map(|node| (*node, Instant::now())).collect();
        let mut waiting = api.find_obstacle(&change).await?;
        if waiting.is_none() {
            api.audit_change(&change, note).await?;
            waiting = api.replica.advance_change(change).await?.waiting;
        }
        let voters = roster
            .voters()
            .into_iter()
            .map(|node| NodeAddress { node: node.0, address: api.peers.routes.address(node) });
        Ok(ChangeMembersResponse {
            done: waiting.is_none(),
            waiting: waiting.unwrap_or_default(),
            voters: voters.collect(),
        })
    }
}

impl From<MembersError> for ApiError {
    fn from(error: MembersError) -> Self {
        match error {
            MembersError::NotLeader { .. } | MembersError::TimedOut { .. } => Self::Interrupted,
            MembersError::Refused(why) => Self::Invalid(why),
            MembersError::Stopped { reason } => Self::Stopped { reason },
        }
    }
}

impl ApiContext {
    pub(super) fn member_state(&self) -> MemberState {
        let joins = !self.peers.join.lock().is_empty();
        let waiting = self.replica.status().waiting.unwrap_or_default();
        MemberState { node: self.options.node.0, joins, highest_version: ClusterVersion::HIGHEST.number(), waiting }
    }

    fn read_addresses(&self, nodes: Vec<NodeAddress>) -> Result<BTreeMap<NodeId, String>, String> {
        if nodes.len() > MAX_NODES {
            return Err(format!("name at most {MAX_NODES} nodes at a time"));
        }
        let mut addresses = BTreeMap::new();
        for NodeAddress { node, address } in nodes {
            if node == 0 {
                return Err("nodes are numbered from 1".to_owned());
            }
            if address.len() > MAX_ADDRESS_BYTES {
                return Err(format!("the address of node {node} is longer than {MAX_ADDRESS_BYTES} bytes"));
            }
            let host = parse_address(&address)?;
            if !(self.options.has_tls || self.options.allow_plaintext || is_loopback(host)) {
                return Err(format!(
                    "{host} is not on this machine, and traffic to it is not encrypted: give the nodes certificates, or \
                     set insecure = true"
                ));
            }
            if addresses.insert(NodeId(node), address).is_some() {
                return Err(format!("node {node} is named twice"));
            }
        }
        Ok(addresses)
    }

    /// Asks the nodes, and returns what the change has to wait for. A wrong address is thus never recorded.
    async fn find_obstacle(&self, change: &MemberChange) -> Result<Option<String>, ApiError> {
        let members = self.peers.roster.members();
        let voters = self.peers.roster.voters();
        let changes_voters = !change.add.is_empty() || !change.remove.is_empty();
        let mut asked: BTreeMap<NodeId, Option<String>> = BTreeMap::new();
        for node in self.peers.nodes() {
            if changes_voters && self.clocks.silent_for(node).is_some_and(|silent| silent <= DOWN_AFTER) {
                asked.insert(node, None);
            }
        }
        for (node, address) in change.add.iter().chain(&change.moved) {
            if !voters.contains(node) || members.get(node) != Some(address) {
                asked.insert(*node, Some(address.clone()));
            }
        }
        let asking = asked
            .into_iter()
            .map(|(node, address)| async move { (node, self.peers.ask_state(node, address.as_deref()).await) });
        let mut replies = join_all(asking).await;
        replies.push((self.options.node, Ok(self.member_state())));

        let mut obstacles = Vec::new();
        for (node, reply) in replies {
            match reply {
                Err(_) if change.remove.contains(&node) => {}
                Err(status) => obstacles.push(format!("node {node} does not reply: {}", status.message())),
                Ok(state) if changes_voters && !state.joins => {
                    return Err(ApiError::Invalid(format!(
                        "node {node} would form a second cluster if it lost its data: write join = [\"HOST:PORT\"] with \
                         addresses of members into its configuration, and send it SIGHUP"
                    )));
                }
                Ok(_) if !change.add.contains_key(&node) => {}
                Ok(state) if state.highest_version < self.group.version().number() => {
                    return Err(ApiError::NeedsUpgrade(format!(
                        "the program of node {node} is too old: start the new one"
                    )));
                }
                Ok(state) if !state.waiting.is_empty() && members.contains_key(&node) && !voters.contains(&node) => {
                    // Its last attempt may be from before it was added.
                    obstacles.push(format!("node {node} has not joined yet. At its last attempt: {}", state.waiting));
                }
                Ok(_) => {}
            }
        }
        Ok((!obstacles.is_empty()).then(|| obstacles.join("; ")))
    }

    /// Records a change before its first step.
    async fn audit_change(&self, change: &MemberChange, note: OperatorNote) -> Result<(), ApiError> {
        let added = change.add.iter().map(|(node, address)| MemberStep::Add { node: node.0, address: address.clone() });
        let removed = change.remove.iter().map(|node| MemberStep::Remove { node: node.0 });
        let moved =
            change.moved.iter().map(|(node, address)| MemberStep::Move { node: node.0, address: address.clone() });
        let steps: Vec<MemberStep> = added.chain(removed).chain(moved).collect();
        if self.group.read(|ledger, _| ledger.facts().is_latest_members_change(&steps, &note)) {
            return Ok(());
        }
        let described: Vec<String> = steps.iter().map(describe_step).collect();
        let action = format!("began to change the members: {}", described.join(", "));
        self.request(Request::Audit { note, action, fact: Some(Fact::MembersChange(steps)) }).await.map(drop)
    }
}

fn describe_step(step: &MemberStep) -> String {
    match step {
        MemberStep::Add { node, address } => format!("add node {node} at {address}"),
        MemberStep::Remove { node } => format!("remove node {node}"),
        MemberStep::Move { node, address } => format!("move node {node} to {address}"),
    }
}
