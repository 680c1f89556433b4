//! The service for the cluster's versions: shows them, and upgrades the cluster.

use std::{sync::Arc, time::Duration};

use tonic::{Request, Response, Status};
use verdict_proto::v1::{
    ChangeMembersRequest, ChangeMembersResponse, GetVersionRequest, NodeVersion, ResolveUnchangedRequest, TimeLeft,
    TransactionStatus, UpgradeRequest, UpgradeResponse, cluster_server::Cluster,
};
use verdict_protocol::ClusterVersion;
use verdict_raft_log::NodeId;

use super::{access::Credentials, call::Call, context::ApiContext, error::ApiError, routing::LeaderCall};
use crate::panics;

/// Shorter than `cluster status` waits for a node, so that one which has just died is not listed as live.
const LIVE_PEER: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct Service(pub(super) Arc<ApiContext>);

#[tonic::async_trait]
impl Cluster for Service {
    /// Any node answers this itself, also without a leader.
    async fn get_version(&self, request: Request<GetVersionRequest>) -> Result<Response<NodeVersion>, Status> {
        let allowed = self.0.admit_caller(&Credentials::of(&request), "Cluster/GetVersion").await;
        self.0.respond(allowed.map(|_| self.0.node_version()))
    }

    async fn resolve_unchanged(
        &self,
        request: Request<ResolveUnchangedRequest>,
    ) -> Result<Response<TransactionStatus>, Status> {
        self.0.route(request).await
    }

    async fn change_members(
        &self,
        request: Request<ChangeMembersRequest>,
    ) -> Result<Response<ChangeMembersResponse>, Status> {
        self.0.route(request).await
    }

    async fn upgrade(&self, request: Request<UpgradeRequest>) -> Result<Response<UpgradeResponse>, Status> {
        self.0.route(request).await
    }
}

impl LeaderCall for UpgradeRequest {
    const KIND: u32 = 21;
    const METHOD: &'static str = "Cluster/Upgrade";
    type Reply = UpgradeResponse;

    /// A deposed leader cannot append the entry. A node whose program is replaced after it replied stops at the entry.
    async fn serve(self, api: &Call<'_>) -> Result<UpgradeResponse, ApiError> {
        let note = api.note(self.note)?;
        if let Some(node) = self.without.iter().find(|node| !api.peers.roster.members().contains_key(&NodeId(**node))) {
            return Err(ApiError::Invalid(format!("without: the cluster has no node {node}")));
        }
        let previous = api.group.version();
        if previous < ClusterVersion::HIGHEST {
            let replies = api.peers.ask_versions().await.into_iter();
            let obstacles: Vec<String> =
                replies.filter_map(|(node, reply)| obstacle(node, reply, &self.without)).collect();
            if !obstacles.is_empty() {
                let text = format!("the cluster stays at version {previous}: {}", obstacles.join("; "));
                return Err(ApiError::NeedsUpgrade(text));
            }
            if !api.group.raise_version(&api.replica, ClusterVersion::HIGHEST, note, None).await {
                return Err(ApiError::Interrupted);
            }
        }
        Ok(UpgradeResponse { previous_version: previous.number(), cluster_version: api.group.version().number() })
    }
}

/// Why this node prevents an upgrade. `without` excuses only silence: a node that runs an older program would stop.
fn obstacle(node: NodeId, reply: Result<NodeVersion, String>, without: &[u64]) -> Option<String> {
    match reply {
        Ok(NodeVersion { highest_version, .. }) => (highest_version < ClusterVersion::HIGHEST.number())
            .then(|| format!("node {node} supports only version {highest_version}: restart it with the new program")),
        Err(error) => (!without.contains(&node.0))
            .then(|| format!("node {node} did not reply ({error}): start it, or add --without {node}")),
    }
}

impl ApiContext {
    pub(super) fn node_version(&self) -> NodeVersion {
        let describe =
            |(name, time): (&&str, &Duration)| TimeLeft { name: (*name).to_owned(), seconds: time.as_secs() };
        let time_left = self.forecast.lock().time_left.iter().map(describe).collect();
        NodeVersion {
            node: self.options.node.0,
            program: self.options.program.to_owned(),
            highest_version: ClusterVersion::HIGHEST.number(),
            cluster_version: self.group.read(|ledger, _| ledger.cluster().map_or(0, |_| ledger.version().number())),
            digests: self.group.digests.latest(),
            differs_from: self
                .group
                .digests
                .differs_from()
                .into_iter()
                .filter(|node| !self.peers.roster.is_retired(NodeId(*node)))
                .collect(),
            insecure: self.options.allow_plaintext,
            certificate_ends_ms: self.readiness.certificate_ends_ms(),
            wall_ms: self.clocks.own_ms(),
            panic: panics::describe().unwrap_or_default(),
            damaged_sections: self.group.files.damaged_count() as u64,
            live_peers: self.clocks.heard_within(LIVE_PEER).into_iter().map(|node| node.0).collect(),
            time_left,
        }
    }
}
