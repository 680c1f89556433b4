//! `verdict node can-stop` while a node receives heartbeats, but no entries.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use tokio::{
    process::Command,
    time::{Instant, sleep},
};
use verdict_client::{Options, ResourceName, Verdict};
use verdict_engine::{GrpcTransport, Participants, Transport};
use verdict_participant::ResourceManager;
use verdict_raft_log::{LinkError, MessageKind, NodeId, PeerLink};

use crate::support::{LocalNode, MAX_WAIT, free_addresses, stdout, verdict};

const LAGGING: NodeId = NodeId(3);
/// In bytes: more than a heartbeat has.
const KEY_LENGTH: usize = 128;

#[derive(Clone, Debug, Default)]
struct Network {
    loses_entries: Arc<AtomicBool>,
}

impl Transport for Network {
    fn participants(&self, resources: &BTreeMap<ResourceName, String>) -> Result<Participants, String> {
        GrpcTransport::default().participants(resources)
    }

    fn stream(&self, _: &ResourceName, plain: Arc<dyn ResourceManager>) -> Arc<dyn ResourceManager> {
        plain
    }

    fn peers(&self, from: NodeId, plain: Arc<dyn PeerLink>) -> Arc<dyn PeerLink> {
        Arc::new(Link { from, plain, network: self.clone() })
    }
}

struct Link {
    from: NodeId,
    plain: Arc<dyn PeerLink>,
    network: Network,
}

impl PeerLink for Link {
    fn call(
        &self,
        to: NodeId,
        kind: MessageKind,
        body: Bytes,
        within: Duration,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        // A leader cannot lag, so this node must win no election.
        let is_campaign = self.from == LAGGING && matches!(kind, MessageKind::PreVote | MessageKind::Vote);
        let is_lost = to == LAGGING && body.len() > KEY_LENGTH && self.network.loses_entries.load(SeqCst);
        if is_campaign || is_lost {
            return Box::pin(async move {
                sleep(within).await;
                Err(LinkError::TimedOut)
            });
        }
        self.plain.call(to, kind, body, within)
    }
}

async fn wait_for_answer(address: &str, node: &str, code: i32, answer: &str) {
    let by = Instant::now() + MAX_WAIT;
    loop {
        let output = Command::from(verdict(["node", "can-stop", node, "--node", address])).output().await.unwrap();
        if stdout(&output).trim() == answer {
            return assert_eq!(output.status.code(), Some(code));
        }
        assert!(Instant::now() < by, "node {node}: expected {answer:?}, got {output:?}");
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_node_cannot_stop_until_a_lagging_one_has_caught_up_full_tier() {
    let (network, addresses) = (Network::default(), (1..).zip(free_addresses(3)).collect::<BTreeMap<_, _>>());
    let start = |node| LocalNode::start_at(node, addresses.clone(), |_, it| it.transport = Arc::new(network.clone()));
    let _nodes = join_all((1..=3).map(start)).await;
    let first = &addresses[&1];
    wait_for_answer(first, "2", 0, "yes").await;

    network.loses_entries.store(true, SeqCst);
    let client = Verdict::new(Options::new([first])).unwrap().with_deadline(MAX_WAIT);
    // One entry each. A node is behind if it lacks more than 1,000.
    for number in 0..1_050 {
        client.begin_once(format!("{number:0KEY_LENGTH$}"), Duration::from_secs(60)).await.unwrap();
    }
    wait_for_answer(first, "2", 1, "no: without it there is no majority: node 3 is behind").await;
    wait_for_answer(first, "3", 0, "yes").await;

    network.loses_entries.store(false, SeqCst);
    wait_for_answer(first, "2", 0, "yes").await;
}
