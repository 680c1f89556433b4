//! The cluster versions that the other nodes support. Every message between nodes carries the sender's highest.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::timeout;
use tonic::Code;
use verdict_proto::{
    peer::v1::{ForwardReply, forward_reply},
    v1::NodeVersion,
};
use verdict_protocol::{Caller, ClusterVersion, Role};
use verdict_raft_log::NodeId;

use super::GrpcPeers;

/// The kind of a forwarded call that asks a node for its [`NodeVersion`].
pub(crate) const VERSION: u32 = 101;
const VERSION_TIMEOUT: Duration = Duration::from_secs(1);

/// For each peer, the highest version that both it and this node support, according to its latest message.
#[derive(Debug, Default)]
pub(crate) struct PeerVersions(Mutex<BTreeMap<NodeId, ClusterVersion>>);

impl PeerVersions {
    /// Refuses a node whose program supports no version that this one serves.
    ///
    /// Its messages and its replies are both dropped. Otherwise one new node among older ones could become their leader,
    /// and would serve nobody.
    pub(crate) fn admit(&self, peer: NodeId, highest: u32) -> Result<(), String> {
        let common = ClusterVersion::new(highest.min(ClusterVersion::HIGHEST.number()));
        let Some(common) = common.filter(|common| *common >= ClusterVersion::LOWEST_SERVED) else {
            return Err(format!(
                "node {peer} runs a program before 0.2.0, which cannot work together with release {}: see docs/upgrading.md",
                env!("CARGO_PKG_VERSION")
            ));
        };
        self.0.lock().insert(peer, common);
        Ok(())
    }
}

impl GrpcPeers {
    /// The highest version that all nodes support. A node that has sent nothing may run release 0.2.0.
    pub(crate) fn common_version(&self) -> ClusterVersion {
        let versions = self.versions.0.lock();
        self.nodes()
            .map(|node| versions.get(&node).copied().unwrap_or(ClusterVersion::LOWEST_SERVED))
            .min()
            .unwrap_or(ClusterVersion::HIGHEST)
    }

    /// Asks each other node for its versions and digests. An error tells why the node did not reply.
    pub(crate) async fn ask_versions(&self) -> Vec<(NodeId, Result<NodeVersion, String>)> {
        join_all(self.nodes().map(|node| async move { (node, self.ask_version(node).await) })).await
    }

    async fn ask_version(&self, node: NodeId) -> Result<NodeVersion, String> {
        // With TLS, a node refuses forwarded calls without a caller.
        let caller = Caller { role: Role::Node, name: self.own.to_string() };
        let reply = timeout(VERSION_TIMEOUT, self.forward(node, VERSION, Bytes::new(), Some(&caller), 0)).await;
        match reply.map_err(|_| format!("no reply within {VERSION_TIMEOUT:?}"))? {
            Ok(ForwardReply { result: Some(forward_reply::Result::Reply(body)), .. }) => {
                NodeVersion::decode(body).map_err(|error| error.to_string())
            }
            Ok(_) => Err("its reply has no version".to_owned()),
            // Release 0.1.1 lacks the call.
            Err(status) if status.code() == Code::Unimplemented => {
                Ok(NodeVersion { node: node.0, highest_version: ClusterVersion::V4.number(), ..NodeVersion::default() })
            }
            Err(status) => Err(status.message().to_owned()),
        }
    }
}
