//! The links of one node. The simulated network cuts a connection in both directions, so one direction is cut here.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use verdict_engine::{Participants, Transport};
use verdict_participant::ResourceManager;
use verdict_protocol::ResourceName;
use verdict_raft_log::{LinkError, MessageKind, NodeId, PeerLink};

use crate::script_services::Services;

/// What happens to the messages of the log.
#[derive(Debug, Default)]
pub(crate) struct Network {
    /// The messages from the first node of each pair to the second are lost.
    pub(crate) cuts: Mutex<BTreeSet<(NodeId, NodeId)>>,
    /// How much longer each round trip from or to a node takes.
    pub(crate) lags: Mutex<BTreeMap<NodeId, Duration>>,
    /// Calls to these nodes are lost. Their own calls get replies.
    pub(crate) closed: Mutex<BTreeSet<NodeId>>,
    /// Those of the nodes with limited bandwidth.
    pub(crate) lines: Mutex<BTreeMap<NodeId, Line>>,
}

/// A node's access to the network. Each direction has one queue for all messages, in which a message keeps its place
/// although its sender has given up.
#[derive(Debug)]
pub(crate) struct Line {
    bytes_a_second: u64,
    /// The probability that a message is lost.
    loss: f64,
    sends_until: Instant,
    receives_until: Instant,
}

/// Of gRPC, TCP and IP.
const HEADER_BYTES: usize = 200;

impl Line {
    pub(crate) fn new(bytes_a_second: u64, loss: f64) -> Self {
        Self { bytes_a_second, loss, sends_until: Instant::now(), receives_until: Instant::now() }
    }
}

impl Network {
    /// Never returns if the message is lost.
    async fn carry(&self, from: NodeId, to: NodeId, bytes: usize) {
        let (mut arrives_at, mut is_lost) = (Instant::now(), false);
        for node in [from, to] {
            let mut lines = self.lines.lock();
            let Some(line) = lines.get_mut(&node) else { continue };
            let time = Duration::from_micros((bytes + HEADER_BYTES) as u64 * 1_000_000 / line.bytes_a_second);
            let queue = if node == from { &mut line.sends_until } else { &mut line.receives_until };
            // The receiver gets the first bytes while the sender sends the last.
            *queue = Instant::now().max(*queue) + time;
            arrives_at = arrives_at.max(*queue);
            is_lost |= madsim::rand::random::<f64>() < line.loss;
        }
        if is_lost {
            pending::<()>().await;
        } else if arrives_at > Instant::now() {
            sleep(arrives_at - Instant::now()).await;
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Links {
    /// The participants as this node reaches them.
    pub(crate) services: Services,
    pub(crate) network: Arc<Network>,
}

impl Transport for Links {
    fn participants(&self, resources: &BTreeMap<ResourceName, String>) -> Result<Participants, String> {
        self.services.participants(resources)
    }

    fn stream(&self, _: &ResourceName, plain: Arc<dyn ResourceManager>) -> Arc<dyn ResourceManager> {
        plain
    }

    fn peers(&self, from: NodeId, plain: Arc<dyn PeerLink>) -> Arc<dyn PeerLink> {
        Arc::new(Peers { from, plain, network: Arc::clone(&self.network) })
    }
}

struct Peers {
    from: NodeId,
    plain: Arc<dyn PeerLink>,
    network: Arc<Network>,
}

impl PeerLink for Peers {
    fn call(
        &self,
        to: NodeId,
        kind: MessageKind,
        body: Bytes,
        within: Duration,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        Box::pin(async move {
            let began = Instant::now();
            let mut timed_out = Box::pin(sleep(within));
            let network = &*self.network;
            let Network { cuts, lags, closed, .. } = network;
            let lag: Duration = [self.from, to].iter().filter_map(|node| lags.lock().get(node).copied()).sum();
            let carried = async {
                if lag >= within || cuts.lock().contains(&(self.from, to)) || closed.lock().contains(&to) {
                    return pending().await;
                }
                network.carry(self.from, to, body.len()).await;
                if !lag.is_zero() {
                    sleep(lag).await;
                }
                let reply = self.plain.call(to, kind, body, within.saturating_sub(began.elapsed())).await;
                if cuts.lock().contains(&(to, self.from)) {
                    return pending().await;
                }
                network.carry(to, self.from, reply.as_ref().map_or(0, Bytes::len)).await;
                reply
            };
            tokio::select! {
                biased;
                reply = carried => reply,
                () = &mut timed_out => Err(LinkError::TimedOut),
            }
        })
    }
}
