//! Nodes with the default times, whose round trips are longer than the interval of the heartbeats.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use tokio::time::{sleep, timeout};
use verdict_client::{Options, Outcome, ResourceName, Verdict};
use verdict_engine::{GrpcTransport, Participants, Transport};
use verdict_participant::ResourceManager;
use verdict_raft_log::{LinkError, MessageKind, NodeId, PeerLink};

use crate::support::{LocalNode, MAX_WAIT, free_addresses};

const ONE_WAY: Duration = Duration::from_millis(35);

#[derive(Debug)]
struct Network;

impl Transport for Network {
    fn participants(&self, resources: &BTreeMap<ResourceName, String>) -> Result<Participants, String> {
        GrpcTransport::default().participants(resources)
    }

    fn stream(&self, _: &ResourceName, plain: Arc<dyn ResourceManager>) -> Arc<dyn ResourceManager> {
        plain
    }

    fn peers(&self, _: NodeId, plain: Arc<dyn PeerLink>) -> Arc<dyn PeerLink> {
        Arc::new(LongLink(plain))
    }
}

struct LongLink(Arc<dyn PeerLink>);

impl PeerLink for LongLink {
    fn call(
        &self,
        to: NodeId,
        kind: MessageKind,
        body: Bytes,
        within: Duration,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        let round_trip = async move {
            sleep(ONE_WAY).await;
            let reply = self.0.call(to, kind, body, within).await;
            sleep(ONE_WAY).await;
            reply
        };
        Box::pin(async move { timeout(within, round_trip).await.unwrap_or(Err(LinkError::TimedOut)) })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn distant_nodes_commit_also_after_an_idle_time() {
    let addresses: BTreeMap<_, _> = (1..).zip(free_addresses(3)).collect();
    let start = |node| {
        LocalNode::start_at(node, addresses.clone(), |_, environment| {
            environment.transport = Arc::new(Network);
        })
    };
    let _nodes = join_all((1..=3).map(start)).await;
    let client = Verdict::new(Options::new(addresses.values())).unwrap().with_deadline(MAX_WAIT);
    for _ in 0..2 {
        let transaction = client.begin(MAX_WAIT).await.unwrap();
        assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Committed);
        // Longer than a lease, which only heartbeats renew now.
        sleep(Duration::from_secs(1)).await;
    }
}
