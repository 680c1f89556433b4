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
use verdict_participant::ResourceManager;
use verdict_protocol::ResourceName;
use verdict_raft_log::{LinkError, MessageKind, NodeId, PeerLink};
use verdict_server::{Participants, Transport};

use crate::script_services::Services;

/// The messages from the first node of each pair to the second are lost.
pub(super) type Cuts = Arc<Mutex<BTreeSet<(NodeId, NodeId)>>>;

#[derive(Clone, Debug)]
pub(super) struct Links {
    /// The participants as this node reaches them.
    pub(super) services: Services,
    pub(super) cuts: Cuts,
}

impl Transport for Links {
    fn participants(&self, resources: &BTreeMap<ResourceName, String>) -> Result<Participants, String> {
        self.services.participants(resources)
    }

    fn stream(&self, _: &ResourceName, plain: Arc<dyn ResourceManager>) -> Arc<dyn ResourceManager> {
        plain
    }

    fn peers(&self, from: NodeId, plain: Arc<dyn PeerLink>) -> Arc<dyn PeerLink> {
        Arc::new(Peers { from, plain, cuts: Arc::clone(&self.cuts) })
    }
}

struct Peers {
    from: NodeId,
    plain: Arc<dyn PeerLink>,
    cuts: Cuts,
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
            if !self.cuts.lock().contains(&(self.from, to)) {
                let reply = self.plain.call(to, kind, body, within).await;
                if !self.cuts.lock().contains(&(to, self.from)) {
                    return reply;
                }
            }
            timed_out.await;
            Err(LinkError::TimedOut)
        })
    }
}
