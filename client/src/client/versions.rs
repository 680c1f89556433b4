//! The versions of a cluster and of its nodes.

use std::time::Duration;

use verdict_proto::v1::{self, cluster_client::ClusterClient, doctor_client::DoctorClient};
use verdict_types::OperatorNote;

use super::{CallError, Verdict};
use crate::wire::ToWire as _;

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
    pub async fn node_version(&self) -> Result<v1::NodeVersion, CallError> {
        let send = |channel, request| async move { ClusterClient::new(channel).get_version(request).await };
        self.caller.call(self.deadline, v1::GetVersionRequest {}, send, Ok).await
    }

    /// For `verdict doctor`.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    #[doc(hidden)]
    pub async fn list_findings(&self) -> Result<Vec<v1::NodeFinding>, CallError> {
        let send = |channel, request| async move { DoctorClient::new(channel).list_findings(request).await };
        // The node waits for new checks of its databases, and for its peers.
        let caller = self.caller.with_attempt_timeout(Duration::from_secs(2));
        caller.call(self.deadline, v1::ListFindingsRequest {}, send, |reply| Ok(reply.findings)).await
    }

    /// The nodes that do not reply to the leader, or that store its entries late.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    #[doc(hidden)]
    pub async fn list_late_nodes(&self) -> Result<Vec<v1::LateNode>, CallError> {
        let send = |channel, request| async move { DoctorClient::new(channel).list_late_nodes(request).await };
        self.caller.call(self.deadline, v1::ListLateNodesRequest {}, send, |reply| Ok(reply.nodes)).await
    }

    /// Why commits would not go on without this node. `None` if it can be stopped.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    #[doc(hidden)]
    pub async fn why_needed(&self, node: u64) -> Result<Option<String>, CallError> {
        let send = |channel, request| async move { DoctorClient::new(channel).can_stop(request).await };
        let read = |reply: v1::CanStopResponse| Ok(Some(reply.why_needed).filter(|why| !why.is_empty()));
        // The leader waits for the other nodes.
        let caller = self.caller.with_attempt_timeout(Duration::from_secs(4));
        caller.call(self.deadline, v1::CanStopRequest { node }, send, read).await
    }

    /// The lock waits in each database.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    #[doc(hidden)]
    pub async fn list_lock_waits(&self) -> Result<Vec<v1::DatabaseLocks>, CallError> {
        let send = |channel, request| async move { DoctorClient::new(channel).list_lock_waits(request).await };
        self.caller.call(self.deadline, v1::ListLockWaitsRequest {}, send, |reply| Ok(reply.databases)).await
    }

    /// The commits that databases have lost.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    #[doc(hidden)]
    pub async fn list_losses(&self, request: v1::ListLossesRequest) -> Result<v1::ListLossesResponse, CallError> {
        let send = |channel, request| async move { DoctorClient::new(channel).list_losses(request).await };
        // The leader may wait for new looks at the resources.
        let caller = self.caller.with_attempt_timeout(Duration::from_secs(if request.look_again { 2 } else { 0 }));
        caller.call(self.deadline, request, send, Ok).await
    }

    /// Records that a lost transaction is repaired.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    #[doc(hidden)]
    pub async fn record_repair(&self, request: v1::RecordRepairRequest) -> Result<(), CallError> {
        let send = |channel, request| async move { DoctorClient::new(channel).record_repair(request).await };
        self.caller.call(self.deadline, request, send, |_| Ok(())).await
    }

    /// The requests that undo the web steps of an open saga.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    #[doc(hidden)]
    pub async fn list_undos(&self, request: v1::ListUndosRequest) -> Result<v1::ListUndosResponse, CallError> {
        let send = |channel, request| async move { DoctorClient::new(channel).list_undos(request).await };
        self.caller.call(self.deadline, request, send, Ok).await
    }

    /// Raises the cluster version to the highest one that the nodes support. This cannot be undone. Nodes in `without` may be
    /// down.
    ///
    /// # Errors
    /// [`CallError`] if the call failed, or was refused because a node is down or runs an older program.
    pub async fn upgrade_cluster(&self, without: &[u64], note: OperatorNote) -> Result<ClusterUpgrade, CallError> {
        let send = |channel, request| async move { ClusterClient::new(channel).upgrade(request).await };
        let request = v1::UpgradeRequest { without: without.to_vec(), note: Some(note.to_wire()) };
        let reply = self.caller.call(self.deadline, request, send, Ok).await?;
        Ok(ClusterUpgrade { previous_version: reply.previous_version, cluster_version: reply.cluster_version })
    }
}
