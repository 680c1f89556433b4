//! How long the other nodes take to reply.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use verdict_raft_log::{LinkError, MessageKind, NodeId, PeerLink};

use super::{DISK_LATENCY, GrpcPeers};

#[derive(Debug, Default)]
pub(super) struct RoundTrips {
    /// Of an append or heartbeat to each peer. Longer ones may have waited for a disk.
    shortest: Mutex<BTreeMap<NodeId, Duration>>,
    has_sent_piece: AtomicBool,
}

/// Records the round trips of the log's messages.
pub(crate) struct TimedLink {
    pub(crate) link: Arc<dyn PeerLink>,
    pub(crate) peers: Arc<GrpcPeers>,
}

impl PeerLink for TimedLink {
    fn call(
        &self,
        to: NodeId,
        kind: MessageKind,
        body: Bytes,
        within: Duration,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        Box::pin(async move {
            let began = Instant::now();
            let reply = self.link.call(to, kind, body, within).await?;
            if kind == MessageKind::Append {
                let took = began.elapsed();
                let mut shortest = self.peers.round_trips.shortest.lock();
                shortest.entry(to).and_modify(|shortest| *shortest = took.min(*shortest)).or_insert(took);
            } else if kind == MessageKind::Piece {
                self.peers.round_trips.has_sent_piece.store(true, Relaxed);
            }
            Ok(reply)
        })
    }
}

impl GrpcPeers {
    /// How long this leader has needed to hear from a majority, at best, since the last call. None if it has not heard.
    pub(crate) fn take_round_trip(&self) -> Option<Duration> {
        let (mut shortest, voters) = (std::mem::take(&mut *self.round_trips.shortest.lock()), self.roster.voters());
        let mut times: Vec<Duration> = voters.iter().filter_map(|voter| shortest.remove(voter)).collect();
        times.sort_unstable();
        times.get((voters.len() / 2).checked_sub(1)?).copied()
    }

    /// Whether a piece of a large message has arrived at a peer since the last call.
    pub(crate) fn take_sent_piece(&self) -> bool {
        self.round_trips.has_sent_piece.swap(false, Relaxed)
    }

    /// How long this node would need as the leader. Returns `within` if it needs longer.
    pub(crate) async fn measure_round_trip(&self, within: Duration) -> Duration {
        let (voters, began) = (self.roster.voters(), Instant::now());
        let others = voters.iter().filter(|voter| **voter != self.own);
        // Any question would do that a node answers at once.
        let calls: FuturesUnordered<_> =
            others.map(|voter| self.forward(*voter, DISK_LATENCY, Bytes::new(), None, 0)).collect();
        let needed = voters.len() / 2;
        let replies = calls.filter(|reply| std::future::ready(reply.is_ok())).take(needed).count();
        if timeout(within, replies).await == Ok(needed) { began.elapsed() } else { within }
    }
}
