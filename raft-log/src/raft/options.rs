//! The configuration of a replica.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::BasicNode;

use super::types::Members;
use crate::{NodeId, Roster, StartError};

/// Further options of [`crate::Replica::start_with`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct StartOptions {
    /// The replica keeps it up to date, so that its link can look up addresses. Use a new one for each start.
    pub roster: Roster,
    /// Treats the folder as a copy at every start. This also covers disk snapshots, but a start needs all members.
    pub strict: bool,
    /// Accepts the folder as complete, even if it is a copy or `strict` is set. If it is not, commits can be lost.
    pub trust_folder: bool,
    /// Use new ones for each start.
    #[doc(hidden)]
    pub files: crate::SectionFiles,
}

/// The configuration of a replica. The defaults of [`Options::new`] fit three nodes in one data centre.
#[derive(Debug, Clone)]
pub struct Options {
    pub node: NodeId,
    /// The members with their addresses, the same on each of them. The first start forms the cluster from this list.
    /// Later the log records the members, and this list only names nodes that a starting node can ask for them.
    pub members: BTreeMap<NodeId, String>,
    /// The node never forms a cluster. Without data it waits until it is a member, and copies the leader's log. Set it on
    /// all nodes before the members change: founders that lose their files would otherwise form a second cluster.
    pub join_existing: bool,
    /// How often the leader sends a heartbeat when it sends nothing else.
    pub heartbeat: Duration,
    /// A node that has not heard from the leader waits `election_max` plus a random time between `election_min` and
    /// `election_max`, then starts an election.
    pub election_min: Duration,
    pub election_max: Duration,
    /// A snapshot is taken each time this many entries have been applied since the last one.
    pub snapshot_every: u64,
    /// A snapshot is also taken each time the log has grown by this many bytes. The log is then purged up to the
    /// snapshot before, so it takes about twice this much disk space.
    pub snapshot_bytes: u64,
    /// How many entries before the last snapshot stay in the log for slow followers.
    pub keep_entries: u64,
    /// The longest time to wait for a peer to make an append durable before it is sent again. If the peer is fast, a
    /// lost append is sent again after 150 ms.
    pub append_timeout: Duration,
    /// Identifies this node's log permanently: files with another id are refused. For example a hash of the cluster's
    /// name and the node's id.
    pub log_id: u64,
    /// The size of one log file in bytes.
    pub segment_bytes: u64,
    /// The largest part of a snapshot section in one message, in bytes.
    pub chunk_bytes: usize,
    /// The largest entry, in bytes.
    pub max_entry_bytes: usize,
    /// How long a node with a damaged log looks for a leader before it gives up.
    pub repair_timeout: Duration,
}

impl Options {
    pub fn new(node: NodeId, members: BTreeMap<NodeId, String>) -> Self {
        Self {
            node,
            members,
            join_existing: false,
            heartbeat: Duration::from_millis(50),
            election_min: Duration::from_millis(150),
            election_max: Duration::from_millis(300),
            snapshot_every: 20_000,
            snapshot_bytes: 64 << 20,
            keep_entries: 5_000,
            append_timeout: Duration::from_secs(1),
            log_id: node.0,
            segment_bytes: 16 << 20,
            chunk_bytes: 256 * 1024,
            max_entry_bytes: 4 * 1024 * 1024,
            repair_timeout: Duration::from_secs(60),
        }
    }

    /// The membership of a new cluster.
    pub(crate) fn founders(&self) -> Members {
        self.members.iter().map(|(id, address)| (id.0, BasicNode::new(address))).collect::<BTreeMap<_, _>>().into()
    }

    /// Refuses options that contradict each other.
    pub(crate) fn check(&self) -> Result<(), StartError> {
        let wrong = |what: String| Err(StartError::Options(what));
        if !self.join_existing && !self.members.contains_key(&self.node) {
            return wrong(format!("node {} is not among the members: list it, or set `join_existing`", self.node));
        }
        if self.heartbeat.is_zero() || self.heartbeat * 2 > self.election_min {
            return wrong(format!(
                "heartbeat {:?} must be above zero and at most half of election_min {:?}",
                self.heartbeat, self.election_min
            ));
        }
        if self.election_min >= self.election_max {
            return wrong(format!(
                "election_min {:?} must be below election_max {:?}",
                self.election_min, self.election_max
            ));
        }
        if self.snapshot_every == 0 || self.snapshot_bytes == 0 || self.chunk_bytes == 0 || self.max_entry_bytes == 0 {
            return wrong("snapshot_every, snapshot_bytes, chunk_bytes and entry_limit must be above zero".to_owned());
        }
        Ok(())
    }
}
