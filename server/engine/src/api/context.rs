//! What all services of a node share, and whether the node can serve clients.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::AtomicU32},
    time::Duration,
};

use tokio::sync::Semaphore;
use verdict_protocol::{Reply, Request};
use verdict_raft_log::{NodeId, Replica, since_append};

use super::{call::TenantCalls, error::ApiError, peer::RefusedNodes, readiness::Readiness};
use crate::{
    History, Options,
    cluster::{GrpcPeers, PeerClocks},
    group::{Busy, EventBuffer, Group, followers::Followers},
    participants::{Agents, Streams, SweepResults, XaSweeps},
};

/// A node without contact to the others for this long may be the only one that does not go on. Elections are faster.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);
/// A node is not ready while one operation of its disk takes longer.
const DISK_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The same while the other disks are slow too. A load balancer would be left without nodes.
const SLOW_DISKS_TIMEOUT: Duration = Duration::from_secs(10);

/// What all services of a node share.
#[derive(Debug)]
pub(crate) struct ApiContext {
    pub(crate) options: Options,
    pub(crate) group: Arc<Group>,
    pub(crate) replica: Replica,
    pub(crate) peers: Arc<GrpcPeers>,
    pub(crate) clocks: Arc<PeerClocks>,
    pub(crate) followers: Arc<Followers>,
    pub(crate) streams: Streams,
    /// One permit for each call that waits for another node, for a read barrier or for the history.
    pub(crate) calls: Semaphore,
    pub(crate) forwarded_holds: Semaphore,
    pub(crate) request_budget: crate::request_budget::RequestBudget,
    pub(crate) tenant_calls: TenantCalls,
    pub(crate) events: Arc<EventBuffer>,
    /// One permit for each watcher.
    pub(crate) watchers: Arc<Semaphore>,
    pub(crate) history: Option<Arc<dyn History>>,
    pub(crate) readiness: Readiness,
    pub(crate) forecast: parking_lot::Mutex<crate::capacity::Forecast>,
    pub(crate) refused_nodes: RefusedNodes,
    pub(crate) sweep_results: Arc<SweepResults>,
    pub(crate) agents: Agents,
    pub(crate) dropped_lines: super::doctor::DroppedLines,
    pub(crate) xa_sweeps: XaSweeps,
    pub(crate) scan: tokio::sync::Mutex<crate::restore::Scan>,
    /// Numbers the calls for participants' records.
    pub(crate) record_calls: Arc<AtomicU32>,
    /// The callers whose following backup this node has recorded in the audit.
    pub(crate) log_readers: parking_lot::Mutex<BTreeSet<Option<String>>>,
}

impl ApiContext {
    /// Gives a request to the coordinator and waits for the reply. Refusals and lost leadership are errors.
    pub(super) async fn request(&self, request: Request) -> Result<Reply, ApiError> {
        let refuse = |busy| match busy {
            Busy::Calls => self.too_many_calls(),
            Busy::Log => ApiError::Congested("the cluster".to_owned()),
            Busy::Participant(resource) => ApiError::Congested(format!("participant {resource}")),
            Busy::Disks(nodes) => ApiError::DisksFull { nodes },
            Busy::Bytes(limit) => ApiError::TooManyBytes { limit },
            Busy::Result(problem) => ApiError::Invalid(format!("the step is not recorded as done: {problem}")),
        };
        match self.group.request(request).await.map_err(refuse)? {
            Reply::Refused(refusal) => Err(ApiError::Refused(refusal)),
            Reply::Interrupted => Err(self.stopped().unwrap_or(ApiError::Interrupted)),
            Reply::NotLeader => Err(self.no_leader()),
            reply @ (Reply::Decided { .. }
            | Reply::Done { .. }
            | Reply::Instruction { .. }
            | Reply::Session { .. }
            | Reply::Recorded) => Ok(reply),
        }
    }

    /// Waits until this node has applied everything that was acknowledged before this call. Fails if it does not lead.
    pub(super) async fn read_barrier(&self) -> Result<(), ApiError> {
        let _permit = self.calls.try_acquire().map_err(|_| self.too_many_calls())?;
        self.replica.read_barrier().await?;
        Ok(())
    }

    pub(super) fn too_many_calls(&self) -> ApiError {
        ApiError::TooManyCalls { limit: self.options.max_calls }
    }

    pub(super) fn no_leader(&self) -> ApiError {
        self.stopped().unwrap_or(ApiError::NoLeader)
    }

    /// The error if the replicated log of this node has stopped.
    pub(super) fn stopped(&self) -> Option<ApiError> {
        self.replica.status().stopped.map(|reason| ApiError::Stopped { reason })
    }

    /// The leader and its address.
    pub(super) fn leader(&self) -> Option<(NodeId, String)> {
        let leader = self.group.leader()?;
        Some((leader, self.peers.routes.address(leader)))
    }

    /// Why this node cannot serve clients now. None if it can, itself or through the leader.
    pub(crate) fn not_serving(&self) -> Option<String> {
        let status = self.replica.status();
        if let Some(reason) = status.stopped.or(status.waiting) {
            return Some(reason);
        }
        if self.disk_hangs() {
            let seconds = self.replica.disk_wait().as_secs();
            return Some(format!("the disk of this node hangs: a write to its data folder has waited for {seconds} s"));
        }
        if self.readiness.is_expired_at(self.clocks.own_ms()) {
            return Some("the certificate of this node has expired: `verdict certs create` makes a new one".to_owned());
        }
        let leader = self.group.leader();
        let applied = status.applied.map_or(0, |applied| applied.index);
        let replay = leader.and(status.last_index).and_then(|last| self.readiness.describe_replay(applied, last));
        match leader {
            Some(leader) if !self.has_contact(leader) => Some(self.describe_lost_contact(leader)),
            _ if replay.is_some() => replay,
            _ if self.group.needs_conversion() => Some(self.group.describe_conversion()),
            _ if !self.group.is_initialized() => Some("the cluster is not formed yet".to_owned()),
            Some(_) => None,
            None if self.group.leaderless_for().is_some_and(|span| span <= CONTACT_TIMEOUT) => None,
            None => Some("no leader is known: a majority of the nodes must be up and reach each other".to_owned()),
        }
    }

    pub(super) fn disk_hangs(&self) -> bool {
        self.replica.disk_wait() >= if self.replica.has_slow_peers() { SLOW_DISKS_TIMEOUT } else { DISK_TIMEOUT }
    }

    /// Whether this node has lately heard from a majority if it is the leader, or else from the leader.
    pub(super) fn has_contact(&self, leader: NodeId) -> bool {
        if leader == self.options.node {
            // A node that waits for its data sends messages, but replicates nothing.
            // A node that is alone gets no replies.
            let has_replies = || self.replica.since_quorum_reply().is_none_or(|since| since <= CONTACT_TIMEOUT);
            self.clocks.voter_count() == 1 || self.reaches_majority() && has_replies()
        } else {
            // The leader's replies to this node's own calls do not show that its entries arrive.
            since_append(&self.replica, leader).is_some_and(|since| since <= CONTACT_TIMEOUT)
        }
    }

    fn reaches_majority(&self) -> bool {
        let mut up = self.clocks.heard_within(CONTACT_TIMEOUT);
        up.insert(self.options.node);
        self.peers.roster.is_majority(&up)
    }

    fn describe_lost_contact(&self, leader: NodeId) -> String {
        if leader == self.options.node && self.reaches_majority() {
            "this node was the leader and has lost the majority: other nodes run, but do not take part yet; their logs and \
             `verdict cluster status` name the reason"
                .to_owned()
        } else if leader == self.options.node {
            let up = self.clocks.heard_within(CONTACT_TIMEOUT).len() + 1;
            let nodes = self.clocks.voter_count();
            format!(
                "this node was the leader and has lost the majority: {up} of {nodes} nodes are up, start the others"
            )
        } else if self.clocks.silent_for(leader).is_some_and(|silent| silent <= CONTACT_TIMEOUT) {
            let address = self.peers.routes.address(self.options.node);
            format!(
                "this node reaches node {leader}, which was the leader, but gets no entries from it: the other nodes must be \
                 able to connect to {address}"
            )
        } else {
            format!(
                "this node has lost contact with node {leader}, which was the leader; a majority of the nodes must be up to \
                 elect another"
            )
        }
    }
}
