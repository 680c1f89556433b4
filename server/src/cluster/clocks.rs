//! The wall clocks of all nodes. Every message between nodes carries the sender's.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;
use verdict_client::Clock;
use verdict_raft_log::{NodeId, Roster};

use crate::millis;

/// This node's wall clock, and those of the peers that have sent a message.
#[derive(Debug)]
pub(crate) struct PeerClocks {
    own: Arc<dyn Clock>,
    roster: Roster,
    /// The latest reading of each peer, and when it was received.
    peers: Mutex<BTreeMap<NodeId, (u64, Instant)>>,
}

impl PeerClocks {
    pub(crate) fn new(own: Arc<dyn Clock>, roster: Roster) -> Self {
        Self { own, roster, peers: Mutex::default() }
    }

    /// This node's wall clock, in milliseconds since the epoch.
    pub(crate) fn own_ms(&self) -> u64 {
        self.own.now().as_millis()
    }

    /// Records a peer's clock. A message without a reading has 0.
    pub(crate) fn record(&self, peer: NodeId, wall_ms: u64) {
        if wall_ms > 0 {
            self.peers.lock().insert(peer, (wall_ms, Instant::now()));
        }
    }

    /// The time since the last message of a peer.
    pub(crate) fn silent_for(&self, peer: NodeId) -> Option<Duration> {
        self.peers.lock().get(&peer).map(|(_, at)| at.elapsed())
    }

    /// The other voters that have sent a message within `span`.
    pub(crate) fn heard_within(&self, span: Duration) -> BTreeSet<NodeId> {
        let mut voters = self.roster.voters();
        voters.retain(|voter| self.silent_for(*voter).is_some_and(|silent| silent <= span));
        voters
    }

    /// The number of clocks that count.
    pub(crate) fn voter_count(&self) -> usize {
        self.roster.voters().len()
    }

    /// The present reading of this node's clock and of each voter's that is known, in milliseconds since the epoch.
    pub(crate) fn readings(&self) -> Vec<u64> {
        let voters = self.roster.voters();
        let peers = self.peers.lock();
        let known = voters.iter().filter_map(|voter| peers.get(voter));
        let readings = known.map(|(wall_ms, at)| wall_ms.saturating_add(millis(at.elapsed())));
        readings.chain([self.own_ms()]).collect()
    }
}
