//! The wall clocks of all nodes. Every message between nodes carries the sender's.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use verdict_client::Clock;
use verdict_raft_log::NodeId;

use crate::millis;

/// This node's wall clock, and those of the peers that have sent a message.
#[derive(Debug)]
pub(crate) struct PeerClocks {
    own: Arc<dyn Clock>,
    /// The latest reading of each peer, and when it was received.
    peers: Mutex<BTreeMap<NodeId, (u64, Instant)>>,
}

impl PeerClocks {
    pub(crate) fn new(own: Arc<dyn Clock>) -> Self {
        Self { own, peers: Mutex::default() }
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

    /// The number of peers that have sent a message within `span`.
    pub(crate) fn heard_within(&self, span: Duration) -> usize {
        self.peers.lock().values().filter(|(_, at)| at.elapsed() <= span).count()
    }

    /// The present reading of each known clock, in milliseconds since the epoch.
    pub(crate) fn readings(&self) -> Vec<u64> {
        let peers = self.peers.lock();
        let readings = peers.values().map(|(wall_ms, at)| wall_ms.saturating_add(millis(at.elapsed())));
        readings.chain([self.own_ms()]).collect()
    }
}
