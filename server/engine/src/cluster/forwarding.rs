//! Calls of clients and questions that another node answers.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::join_all};
use prost::Message as _;
use tokio::time::timeout;
use tonic::{Code, Status};
use verdict_client::Caller;
use verdict_proto::{
    peer::v1::{self, ForwardReply, Message, Reached, forward_reply},
    v1::ListFindingsResponse,
};
use verdict_raft_log::NodeId;

use super::{GrpcPeers, Handover, routes::CallState};
use crate::millis;

/// The kind of a forwarded call that asks a node which participants it reaches. The reply is [`Reached`].
pub(crate) const REACHED: u32 = 100;
/// How long a node may take to call its participants and reply.
const REACHED_TIMEOUT: Duration = Duration::from_secs(2);
/// The kind of a forwarded call that asks a node how often participants have tried to attach there.
pub(crate) const ATTEMPTS: u32 = 112;
const ATTEMPTS_TIMEOUT: Duration = Duration::from_millis(500);
/// The kind of a forwarded call that asks a node whether its disk is full. The reply is a boolean.
pub(crate) const DISK_FULL: u32 = 113;
const DISK_FULL_TIMEOUT: Duration = Duration::from_secs(1);
/// The kind of a forwarded call that asks a node how many milliseconds its disk takes.
pub(crate) const DISK_LATENCY: u32 = 114;
/// The reply must come before a leader with a hanging disk stops its heartbeats.
const DISK_LATENCY_TIMEOUT: Duration = Duration::from_millis(400);
/// The kind of a forwarded call with a [`Handover`].
pub(crate) const HANDED_OVER: u32 = 115;
const HANDED_OVER_TIMEOUT: Duration = Duration::from_secs(1);
/// The kind of a forwarded call that asks a node for its own findings.
pub(crate) const FINDINGS: u32 = 116;
const FINDINGS_TIMEOUT: Duration = Duration::from_millis(1_300);
/// The kind of a forwarded call that asks a node how many milliseconds it needs to hear from a majority. The question
/// has a limit, which the reply does not exceed.
pub(crate) const ROUND_TRIP: u32 = 117;
/// The kind of a forwarded call that asks a node for its [`Fitness`].
pub(crate) const FITNESS: u32 = 118;
const FITNESS_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a node can take the place of another one.
#[derive(prost::Message)]
pub(crate) struct Fitness {
    #[prost(string, optional, tag = "1")]
    pub(crate) problem: Option<String>,
    #[prost(uint64, repeated, tag = "2")]
    pub(crate) reached_nodes: Vec<u64>,
}

/// The reply to [`ATTEMPTS`].
#[derive(prost::Message)]
pub(crate) struct Attempts {
    #[prost(btree_map = "string, uint64", tag = "1")]
    pub(crate) by_resource: BTreeMap<String, u64>,
}

impl GrpcPeers {
    /// Forwards a client's call to another node.
    ///
    /// # Errors
    /// The gRPC error. The call may or may not have reached the node.
    pub(crate) async fn forward(
        &self,
        to: NodeId,
        kind: u32,
        body: Bytes,
        caller: Option<&Caller>,
        settings_version: u64,
    ) -> Result<ForwardReply, Status> {
        let connections = self.connections(to).map_err(|error| Status::unavailable(error.to_string()))?;
        let caller = caller.map(|caller| v1::Caller { role: caller.role.name().to_owned(), name: caller.name.clone() });
        let reply =
            connections.bulk.forward(Message { caller, settings_version, ..self.message(to, kind, body) }).await;
        // A call may take long, so only an error counts against the address.
        let has_failed =
            reply.as_ref().is_err_and(|status| !matches!(status.code(), Code::Unimplemented | Code::PermissionDenied));
        self.routes.record(
            to,
            &connections.address,
            if has_failed { CallState::Unreachable } else { CallState::Answered },
        );
        reply
    }

    /// Asks the nodes which databases and endpoints they reach. If resources are `wanted`, a node that reaches none of them
    /// need not log in at its other databases.
    pub(crate) async fn reached_participants(
        &self,
        nodes: Vec<NodeId>,
        wanted: &[String],
    ) -> Vec<(NodeId, BTreeSet<String>)> {
        let question = format!("databases {}", wanted.join(" ")).into();
        let replies = self.ask_each::<Reached>(nodes, REACHED, question, REACHED_TIMEOUT).await;
        replies.into_iter().map(|(node, reached)| (node, reached.resources.into_iter().collect())).collect()
    }

    pub(crate) async fn attempts_to_attach(&self, nodes: Vec<NodeId>) -> Vec<(NodeId, Attempts)> {
        self.ask_each(nodes, ATTEMPTS, Bytes::new(), ATTEMPTS_TIMEOUT).await
    }

    /// Whether each is full.
    pub(crate) async fn ask_disks(&self) -> Vec<(NodeId, bool)> {
        self.ask_all(DISK_FULL, Bytes::new(), DISK_FULL_TIMEOUT).await
    }

    pub(crate) async fn ask_disk_latencies(&self) -> Vec<(NodeId, u64)> {
        self.ask_all(DISK_LATENCY, Bytes::new(), DISK_LATENCY_TIMEOUT).await
    }

    /// The nodes that need less than `limit` to hear from a majority, each with its time.
    pub(crate) async fn ask_round_trips(&self, limit: Duration, within: Duration) -> Vec<(NodeId, Duration)> {
        let limit_ms = millis(limit);
        let replies = self.ask_all::<u64>(ROUND_TRIP, limit_ms.encode_to_vec().into(), within).await;
        replies
            .into_iter()
            .filter(|(_, ms)| *ms < limit_ms)
            .map(|(node, ms)| (node, Duration::from_millis(ms)))
            .collect()
    }

    pub(crate) async fn announce_handover(&self, handover: &Handover) {
        self.ask_all::<()>(HANDED_OVER, handover.encode_to_vec().into(), HANDED_OVER_TIMEOUT).await;
    }

    pub(crate) async fn ask_findings(&self) -> Vec<(NodeId, ListFindingsResponse)> {
        self.ask_all(FINDINGS, Bytes::new(), FINDINGS_TIMEOUT).await
    }

    /// An error tells why the node did not reply.
    pub(crate) async fn ask_fitness(&self, nodes: &BTreeSet<NodeId>) -> Vec<(NodeId, Result<Fitness, String>)> {
        let ask = async |node| {
            let reply = timeout(FITNESS_TIMEOUT, self.forward(node, FITNESS, Bytes::new(), None, 0)).await;
            match reply.map_err(|_| format!("not within {FITNESS_TIMEOUT:?}"))? {
                Ok(ForwardReply { result: Some(forward_reply::Result::Reply(body)), .. }) => {
                    Fitness::decode(body).map_err(|error| error.to_string())
                }
                Ok(_) => Err("its reply is empty".to_owned()),
                Err(status) => Err(status.message().to_owned()),
            }
        };
        join_all(nodes.iter().map(|node| ask(*node).map(|reply| (*node, reply)))).await
    }

    async fn ask_all<R: prost::Message + Default>(&self, kind: u32, body: Bytes, within: Duration) -> Vec<(NodeId, R)> {
        self.ask_each(self.nodes().collect(), kind, body, within).await
    }

    /// Nodes that do not reply are left out.
    async fn ask_each<R: prost::Message + Default>(
        &self,
        nodes: Vec<NodeId>,
        kind: u32,
        body: Bytes,
        within: Duration,
    ) -> Vec<(NodeId, R)> {
        let body = &body;
        let replies = nodes.into_iter().map(|node| async move {
            let reply = timeout(within, self.forward(node, kind, body.clone(), None, 0)).await;
            let Ok(Ok(ForwardReply { result: Some(forward_reply::Result::Reply(body)), .. })) = reply else {
                return None;
            };
            Some((node, R::decode(body).ok()?))
        });
        join_all(replies).await.into_iter().flatten().collect()
    }
}
