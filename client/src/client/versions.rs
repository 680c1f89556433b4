//! The versions of a cluster and of its nodes.

use std::{collections::BTreeMap, time::Duration};

use tonic::{Code, Response, Status, metadata::MetadataMap, transport::Channel};
use verdict_proto::v1::{
    self, cluster_client::ClusterClient, doctor_client::DoctorClient, operator_client::OperatorClient,
};
use verdict_types::OperatorNote;

use super::{CallError, Verdict};
use crate::wire::{self, ToWire as _};

/// The versions of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeVersion {
    /// The release and the commit of its program. None for a program before cluster version 5.
    pub program: Option<String>,
    /// The highest cluster version that its program supports.
    pub highest_version: u32,
    /// The cluster version in force, as far as the node has applied the log. None until the cluster is formed.
    pub cluster_version: Option<u32>,
    /// The latest digest of its ledger, with the index of the log at which it was computed.
    pub digest: Option<(u64, Vec<u8>)>,
    /// The nodes whose ledger differed from this node's at the latest comparison.
    pub differs_from: Vec<u64>,
    /// Whether its configuration allows unencrypted traffic beyond its machine.
    pub insecure: bool,
    /// When its certificate expires, in milliseconds since 1970. None without TLS, and for an older program.
    pub certificate_ends_ms: Option<u64>,
    /// The clock of its machine, in milliseconds since 1970. None for an older program.
    pub wall_ms: Option<u64>,
    /// For people: the latest panic of its process, within a day.
    pub panic: Option<String>,
    /// Sections of its snapshot that it cannot read, and has not fetched from another node yet.
    pub damaged_sections: u64,
    /// When `disk` is full, and each limit is reached, at the present rate.
    #[doc(hidden)]
    pub time_left: BTreeMap<String, Duration>,
    /// The nodes from which it has just received a message. Empty for an older program.
    #[doc(hidden)]
    pub live_peers: Vec<u64>,
}

fn read_live_peers(metadata: &MetadataMap) -> Vec<u64> {
    let texts = metadata.get_all("verdict-live-peers").into_iter().filter_map(|text| text.to_str().ok());
    texts.flat_map(|text| text.split(',')).filter_map(|node| node.trim().parse().ok()).collect()
}

/// A proxy may join the values with commas.
fn read_time_left(metadata: &MetadataMap) -> BTreeMap<String, Duration> {
    let texts = metadata.get_all("verdict-seconds-left").into_iter().filter_map(|text| text.to_str().ok());
    let pairs = texts.flat_map(|text| text.split(',')).filter_map(|pair| pair.trim().split_once('='));
    pairs.filter_map(|(name, seconds)| Some((name.to_owned(), Duration::from_secs(seconds.parse().ok()?)))).collect()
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
        let send = |channel: Channel, request| async move {
            let reply = match ClusterClient::new(channel.clone()).get_version(request).await {
                Err(status) if status.code() == Code::Unimplemented => {
                    self.probe_version(channel).await.map(Response::new)
                }
                reply => reply,
            }?;
            let panic = reply.metadata().get("verdict-panic").and_then(|text| text.to_str().ok()).map(str::to_owned);
            let time_left = read_time_left(reply.metadata());
            let live_peers = read_live_peers(reply.metadata());
            let damaged =
                reply.metadata().get("verdict-damaged-sections").and_then(|it| it.to_str().ok()?.parse().ok());
            Ok(reply.map(|version| (version, panic, time_left, damaged, live_peers)))
        };
        let (mut reply, panic, time_left, damaged, live_peers) =
            self.caller.call(self.deadline, v1::GetVersionRequest {}, send, Ok).await?;
        Ok(NodeVersion {
            program: Some(reply.program).filter(|program| !program.is_empty()),
            highest_version: reply.highest_version,
            cluster_version: Some(reply.cluster_version).filter(|version| *version > 0),
            digest: reply.digests.pop().map(|digest| (digest.index, digest.sha256.into())),
            differs_from: reply.differs_from,
            insecure: reply.insecure,
            certificate_ends_ms: Some(reply.certificate_ends_ms).filter(|ms| *ms > 0),
            wall_ms: Some(reply.wall_ms).filter(|ms| *ms > 0),
            panic,
            damaged_sections: damaged.unwrap_or(0),
            time_left,
            live_peers,
        })
    }

    /// For `verdict doctor`. An older node has no findings.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    #[doc(hidden)]
    pub async fn list_findings(&self) -> Result<Vec<v1::NodeFinding>, CallError> {
        let send = |channel, request| async move {
            match DoctorClient::new(channel).list_findings(request).await {
                Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(Default::default())),
                reply => reply,
            }
        };
        // The node waits for new checks of its databases, and for its peers.
        let caller = self.caller.with_attempt_timeout(Duration::from_secs(2));
        caller.call(self.deadline, v1::ListFindingsRequest {}, send, |reply| Ok(reply.findings)).await
    }

    /// The lock waits in each database. Empty if the node is too old to know.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    #[doc(hidden)]
    pub async fn list_lock_waits(&self) -> Result<Vec<v1::DatabaseLocks>, CallError> {
        let send = |channel, request| async move {
            match DoctorClient::new(channel).list_lock_waits(request).await {
                Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(Default::default())),
                reply => reply,
            }
        };
        self.caller.call(self.deadline, v1::ListLockWaitsRequest {}, send, |reply| Ok(reply.databases)).await
    }

    /// The commits that databases have lost. Empty if the node is too old to know.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    #[doc(hidden)]
    pub async fn list_losses(&self, request: v1::ListLossesRequest) -> Result<v1::ListLossesResponse, CallError> {
        let send = |channel, request| async move {
            match DoctorClient::new(channel).list_losses(request).await {
                Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(Default::default())),
                reply => reply,
            }
        };
        self.caller.call(self.deadline, request, send, Ok).await
    }

    /// The requests that undo the web steps of an open saga. Empty if the node is too old to know.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    #[doc(hidden)]
    pub async fn list_undos(&self, request: v1::ListUndosRequest) -> Result<v1::ListUndosResponse, CallError> {
        let send = |channel, request| async move {
            match DoctorClient::new(channel).list_undos(request).await {
                Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(Default::default())),
                reply => reply,
            }
        };
        self.caller.call(self.deadline, request, send, Ok).await
    }

    /// Nodes of versions 1 and 4 do not report them. Only those of version 4 know the call for the history.
    async fn probe_version(&self, channel: Channel) -> Result<v1::NodeVersion, Status> {
        let request = self.caller.request(v1::ListHistoryRequest { limit: 1, ..Default::default() });
        let version = match OperatorClient::new(channel).list_history(request).await {
            Err(status) if status.code() == Code::Unimplemented => 1,
            Err(status) if wire::detail(&status).is_none() => return Err(status),
            Ok(_) | Err(_) => 4,
        };
        Ok(v1::NodeVersion { highest_version: version, cluster_version: version, ..Default::default() })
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
                    let text =
                        "a node runs an older program, and needs the new one: `verdict cluster status` shows which";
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
