//! Converts the data of a cluster version that this program reads, but does not serve.
//!
//! Each node replays its folder by the old rules. The leader then appends `SetVersion`, before it accepts any call. Nothing is
//! rewritten in place, so a node that is killed meanwhile replays its log again.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::sleep;
use tracing::{info, warn};
use verdict_protocol::{ClusterVersion, OperatorNote, Settings};
use verdict_raft_log::{NodeId, Replica};

use super::Group;
use crate::cluster::GrpcPeers;

const RETRY_AFTER: Duration = Duration::from_millis(100);

/// What the other nodes have replied about their programs.
#[derive(Debug, Default)]
struct Programs {
    /// They support the lowest version that this program serves.
    fitting: BTreeSet<NodeId>,
    /// A voter of release 0.2.0, which still serves version 8.
    serves_lower: Option<NodeId>,
    too_old: Option<NodeId>,
}

impl Programs {
    async fn ask(peers: &GrpcPeers) -> Self {
        let mut programs = Self::default();
        for (node, reply) in peers.ask_versions().await {
            let Ok(reply) = reply else { continue };
            if reply.highest_version < ClusterVersion::LOWEST_SERVED.number() {
                programs.too_old = Some(node);
                continue;
            }
            programs.fitting.insert(node);
            let is_last_release = reply.highest_version == ClusterVersion::LOWEST_SERVED.number();
            if is_last_release && peers.roster.voters().contains(&node) {
                programs.serves_lower = Some(node);
            }
        }
        programs
    }
}

impl Group {
    pub(crate) fn needs_conversion(&self) -> bool {
        let state = self.lock();
        state.ledger.cluster().is_some() && state.ledger.version() < ClusterVersion::LOWEST_SERVED
    }

    /// Makes one attempt. This node leads, and has applied all earlier entries. Version 1 has no resources and timeouts, and
    /// gets the configured ones.
    ///
    /// A conversion cannot be undone, and stops each node with a program before 0.2.0. So it waits while such a node runs, and
    /// is not begun by a mere election if another node can serve the data as it is.
    pub(super) async fn convert(&self, replica: &Replica, peers: &GrpcPeers, configured: &Settings) {
        let mut programs = Programs::ask(peers).await;
        programs.fitting.insert(replica.status().node);
        if let Some(node) = programs.serves_lower.or(programs.too_old) {
            if self.lock().blocks_conversion.replace(node) != Some(node) {
                warn!(%node, "cannot convert the data while a node runs an older program: see docs/upgrading.md");
            }
            if let Some(successor) = programs.serves_lower {
                drop(replica.transfer_leadership(Some(successor)).await);
            }
        } else if peers.roster.is_majority(&programs.fitting) && self.append_conversion(replica, configured).await {
            return;
        }
        sleep(RETRY_AFTER).await;
    }

    async fn append_conversion(&self, replica: &Replica, configured: &Settings) -> bool {
        let previous = self.version();
        self.lock().start_clock(&mut self.clocks.readings());
        let note =
            OperatorNote { who: "the leader".to_owned(), why: format!("the data is of cluster version {previous}") };
        let configured = (previous == ClusterVersion::V1).then_some(configured);
        // Not to the highest version: that would lock out the nodes of release 0.2.0, and nobody has asked for it.
        if !self.raise_version(replica, ClusterVersion::LOWEST_SERVED, note, configured).await {
            return false;
        }
        info!("converted the data from cluster version {previous} to {}", ClusterVersion::LOWEST_SERVED);
        if previous < ClusterVersion::V6 {
            info!(
                "moved the idempotency keys to the disk, with their limit unchanged. To let the disks limit them, run \
                 `verdict cluster limits set keys=1000000000`"
            );
        }
        true
    }

    /// Why this node does not serve, while [`Self::needs_conversion`].
    pub(crate) fn describe_conversion(&self) -> String {
        format!(
            "the data is of cluster version {}, and this program serves only from {}. If the other nodes run 0.2.0, run `verdict \
             cluster upgrade`. Otherwise start this program on all nodes, or the old one here: see docs/upgrading.md",
            self.version(),
            ClusterVersion::LOWEST_SERVED
        )
    }
}
