//! How long the other nodes take to reply.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use verdict_raft_log::{LinkError, MessageKind, NodeId, PeerLink};

use super::{DISK_LATENCY, GrpcPeers};

/// The shortest round trip of an append or heartbeat to each peer. Longer ones may have waited for a disk.
#[derive(Debug, Default)]
pub(super) struct RoundTrips(Mutex<BTreeMap<NodeId, Duration>>);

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
                let mut shortest = self.peers.round_trips.0.lock();
                shortest.entry(to).and_modify(|shortest| *shortest = took.min(*shortest)).or_insert(took);
            }
            Ok(reply)
        })
    }
}

impl GrpcPeers {
    /// How long this leader has needed to hear from a majority, at best, since the last call. None if it has not heard.
    pub(crate) fn take_round_trip(&self) -> Option<Duration> {
        let (mut shortest, voters) = (std::mem::take(&mut *self.round_trips.0.lock()), self.roster.voters());
        let mut times: Vec<Duration> = voters.iter().filter_map(|voter| shortest.remove(voter)).collect();
        times.sort_unstable();
        times.get((voters.len() / 2).checked_sub(1)?).copied()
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
