//! The versions of a cluster and of its nodes.

use tonic::{Code, Response};
use verdict_proto::v1::{self, cluster_client::ClusterClient};
use verdict_types::OperatorNote;

use super::{CallError, Verdict};
use crate::wire::{self, ToWire as _};

/// The cluster version of nodes that do not know these calls.
const UNVERSIONED: u32 = 4;

/// The versions of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeVersion {
    /// The release and the commit of its program. None for a program of cluster version 4.
    pub program: Option<String>,
    /// The highest cluster version that its program supports.
    pub highest_version: u32,
    /// The cluster version in force, as far as the node has applied the log. None until the cluster is formed.
    pub cluster_version: Option<u32>,
    /// The latest digest of its ledger, with the index of the log at which it was computed.
    pub digest: Option<(u64, Vec<u8>)>,
    /// The nodes whose ledger differed from this node's at the latest comparison.
    pub differs_from: Vec<u64>,
}

/// The result of [`Verdict::upgrade_cluster`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterUpgrade {
    /// The cluster version before the call.
    pub previous_version: u32,
    /// The cluster version in force.
    pub cluster_version: u32,
}

impl Verdict {
    /// Reads the versions of the node that answers.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    pub async fn node_version(&self) -> Result<NodeVersion, CallError> {
        let send = |channel, request| async move {
            match ClusterClient::new(channel).get_version(request).await {
                Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(v1::NodeVersion {
                    highest_version: UNVERSIONED,
                    cluster_version: UNVERSIONED,
                    ..v1::NodeVersion::default()
                })),
                reply => reply,
            }
        };
        let mut reply = self.caller.call(self.deadline, v1::GetVersionRequest {}, send, Ok).await?;
        Ok(NodeVersion {
            program: Some(reply.program).filter(|program| !program.is_empty()),
            highest_version: reply.highest_version,
            cluster_version: Some(reply.cluster_version).filter(|version| *version > 0),
            digest: reply.digests.pop().map(|digest| (digest.index, digest.sha256.into())),
            differs_from: reply.differs_from,
        })
    }

    /// Raises the cluster version to the highest one that the nodes support. This cannot be undone. Nodes in `without` may be
    /// down.
    ///
    /// # Errors
    /// [`CallError`] if the call failed, or was refused because a node is down or runs an older program.
    pub async fn upgrade_cluster(&self, without: &[u64], note: OperatorNote) -> Result<ClusterUpgrade, CallError> {
        let send = |channel, request| async move {
            ClusterClient::new(channel).upgrade(request).await.map_err(|status| match status.code() {
                Code::Unimplemented => {
                    let text = format!("the called node supports only cluster version {UNVERSIONED}: restart every node with the new program");
                    let detail = v1::ErrorDetail { code: v1::error_detail::Code::Invalid.into(), ..Default::default() };
                    wire::status(Code::FailedPrecondition, text, &detail)
                }
                _ => status,
            })
        };
        let request = v1::UpgradeRequest { without: without.to_vec(), note: Some(note.to_wire()) };
        let reply = self.caller.call(self.deadline, request, send, Ok).await?;
        Ok(ClusterUpgrade { previous_version: reply.previous_version, cluster_version: reply.cluster_version })
    }
}
