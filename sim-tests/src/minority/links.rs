//! The links of one node. The simulated network cuts a connection in both directions, so one direction is cut here.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::sleep;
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
            let timed_out = sleep(within);
            let Network { cuts, lags } = &*self.network;
            let lag: Duration = [self.from, to].iter().filter_map(|node| lags.lock().get(node).copied()).sum();
            if lag < within && !cuts.lock().contains(&(self.from, to)) {
                if !lag.is_zero() {
                    sleep(lag).await;
                }
                let reply = self.plain.call(to, kind, body, within.saturating_sub(lag)).await;
                if !cuts.lock().contains(&(to, self.from)) {
                    return reply;
                }
            }
            timed_out.await;
            Err(LinkError::TimedOut)
        })
    }
}
