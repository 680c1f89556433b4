//! Calls of clients and questions that another node answers.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message as _;
use tokio::time::timeout;
use tonic::{Code, Status};
use verdict_client::Caller;
use verdict_proto::peer::v1::{self, ForwardReply, Message, Reached, forward_reply};
use verdict_raft_log::NodeId;

use super::{GrpcPeers, routes::CallState};

/// The kind of a forwarded call that asks a node which participants it reaches. The reply is [`Reached`].
pub(crate) const REACHED: u32 = 100;
/// How long a node may take to call its participants and reply.
const REACHED_TIMEOUT: Duration = Duration::from_secs(2);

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
        let has_failed = reply.as_ref().is_err_and(|status| status.code() != Code::Unimplemented);
        self.routes.record(
            to,
            &connections.address,
            if has_failed { CallState::Unreachable } else { CallState::Answered },
        );
        reply
    }

    /// Asks the other nodes which participants they reach. Nodes that do not reply are left out.
    pub(crate) async fn reached_participants(&self) -> Vec<(NodeId, Vec<String>)> {
        let replies = self.nodes().map(|node| async move {
            let reply = timeout(REACHED_TIMEOUT, self.forward(node, REACHED, Bytes::new(), None, 0)).await;
            let Ok(Ok(ForwardReply { result: Some(forward_reply::Result::Reply(body)), .. })) = reply else {
                return None;
            };
            Some((node, Reached::decode(body).ok()?.resources))
        });
        join_all(replies).await.into_iter().flatten().collect()
    }
}
