//! Finds members at the addresses in `join`, and refuses nodes that do not belong to the cluster.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message as _;
use tokio::time::timeout;
use tonic::Status;
use verdict_proto::peer::v1::{ForwardReply, MemberState, Message, forward_reply};
use verdict_raft_log::{Identity, MessageKind, NodeId};

use super::GrpcPeers;
use crate::address::parse_address;

/// The kind of a forwarded call that asks a node for its [`MemberState`].
pub(crate) const MEMBER_STATE: u32 = 111;
/// The kind of a message from a restored node to those of the lost cluster. They refuse it, and may stop.
pub(crate) const SUPERSEDED: u32 = 128;
/// Stands for the node at an address, whatever its number.
pub(crate) const ANY_NODE: NodeId = NodeId(0);
const STATE_TIMEOUT: Duration = Duration::from_secs(1);

impl GrpcPeers {
    /// Asks a node for its state, at this address or else at its known one.
    pub(crate) async fn ask_state(&self, node: NodeId, address: Option<&str>) -> Result<MemberState, Status> {
        let asking = async {
            let Some(address) = address else { return self.forward(node, MEMBER_STATE, Bytes::new(), None, 0).await };
            let connections =
                self.connections_at(node, address).map_err(|error| Status::unavailable(error.to_string()))?;
            connections.bulk.forward(self.message(node, MEMBER_STATE, Bytes::new())).await
        };
        match timeout(STATE_TIMEOUT, asking).await.map_err(|_| Status::unavailable("no reply in time"))?? {
            ForwardReply { result: Some(forward_reply::Result::Reply(body)), .. } => {
                MemberState::decode(body).map_err(|error| Status::internal(error.to_string()))
            }
            _ => Err(Status::internal("its reply has no state")),
        }
    }

    pub(crate) async fn announce_restore(&self, address: &str) {
        if let Ok(connections) = self.connections_at(ANY_NODE, address) {
            timeout(STATE_TIMEOUT, connections.bulk.forward(self.message(ANY_NODE, SUPERSEDED, Bytes::new())))
                .await
                .ok();
        }
    }

    /// Asks the nodes in `join` for their numbers, so that the replicated log can call them. Returns the errors.
    pub(crate) async fn discover_members(&self) -> Vec<String> {
        let addresses = self.join.lock().clone();
        let asked = addresses.into_iter().map(|address| async move {
            match self.ask_state(ANY_NODE, Some(&address)).await {
                Ok(state) => {
                    self.routes.discover(NodeId(state.node), &address);
                    self.roster.add_contact(NodeId(state.node));
                    None
                }
                Err(status) => Some(format!("{address}: {}", status.message())),
            }
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Refuses a node with the data of another cluster or incarnation, and a removed node.
    pub(crate) fn admit_sender(&self, message: &Message) -> Result<(), String> {
        let node = self.own;
        let from = NodeId(message.from);
        let sent = <[u8; 16]>::try_from(&message.cluster_id[..]).ok().map(|id| Identity::new(id, message.incarnation));
        let only_asks = [MessageKind::Hello.into(), MessageKind::Fetch.into(), MEMBER_STATE].contains(&message.kind);
        match (self.roster.identity(), sent) {
            (Some(own), Some(sent)) if own != sent => {
                return Err(format!(
                    "the data folder of node {from} belongs to another cluster ({sent}) than that of node {node} ({own}): \
                     start the node that has the wrong folder with its own, or with an empty one"
                ));
            }
            (Some(own), None) if own.incarnation > 1 && !only_asks => {
                return Err(format!("node {from} is from before the cluster of node {node} was restored: stop it"));
            }
            _ => {}
        }
        self.roster.check_sender(from)?;
        // A second process with a member's number must not attract the messages of a member that replies.
        let may_have_moved = sent.is_some() && self.routes.is_lost(from);
        if (may_have_moved || self.roster.address(from).is_none()) && parse_address(&message.address).is_ok() {
            self.routes.discover(from, &message.address);
        }
        Ok(())
    }
}
