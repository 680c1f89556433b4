//! The conformance suite for participants, run against one that a real node calls through its stream.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use crate::support::{Effects as Ledger, LocalNode, name};
use bytes::Bytes;
use tokio::time::Instant;
use verdict_client::{Options, ResourceName, Verdict, Vote};
use verdict_engine::{GrpcTransport, ParticipantAddress, Transport};
use verdict_participant::{
    ParticipantOptions, Participants, ResourceManager, StreamStatus,
    conformance::{self, Effects, Subject},
    memory::Memory,
};
use verdict_raft_log::{NodeId, PeerLink};

/// Captures the object through which the node calls a participant with a stream.
#[derive(Clone, Debug, Default)]
struct CapturingTransport(Arc<Mutex<Option<Arc<dyn ResourceManager>>>>);

impl Transport for CapturingTransport {
    fn participants(&self, resources: &BTreeMap<ResourceName, String>) -> Result<verdict_engine::Participants, String> {
        GrpcTransport::default().participants(resources)
    }

    fn stream(&self, _: &ResourceName, plain: Arc<dyn ResourceManager>) -> Arc<dyn ResourceManager> {
        *self.0.lock().unwrap() = Some(Arc::clone(&plain));
        plain
    }

    fn peers(&self, _: NodeId, plain: Arc<dyn PeerLink>) -> Arc<dyn PeerLink> {
        plain
    }
}

struct Cluster {
    node: LocalNode,
    manager: Arc<dyn ResourceManager>,
    attached: tokio::sync::Mutex<Option<Participants>>,
}

impl Cluster {
    async fn start() -> Self {
        let transport = CapturingTransport::default();
        let node = LocalNode::start(|options, environment| {
            options.resources = [(name("seats"), ParticipantAddress::Stream)].into();
            environment.transport = Arc::new(transport.clone());
        })
        .await;
        // The node connects to its participants once the cluster is formed.
        let by = Instant::now() + Duration::from_secs(20);
        let manager = loop {
            if let Some(manager) = transport.0.lock().unwrap().clone() {
                break manager;
            }
            assert!(Instant::now() < by, "the node has not formed its cluster");
            tokio::time::sleep(Duration::from_millis(1)).await;
        };
        Self { node, manager, attached: tokio::sync::Mutex::default() }
    }

    /// Starts a participant with these data, after the one before has stopped.
    async fn attach(&self, memory: &Memory<Ledger>) {
        let mut attached = self.attached.lock().await;
        if let Some(before) = attached.take() {
            before.stop().await;
        }
        let verdict = Verdict::new(Options::new([self.node.address.clone()])).unwrap();
        let managers = [(name("seats"), Arc::new(memory.open()) as _)];
        let mut participants = Participants::start(managers, verdict, ParticipantOptions::default());
        participants.attach();
        let by = Instant::now() + Duration::from_secs(20);
        while participants.stream_status() != Some(StreamStatus::Attached { node: 1 }) {
            assert!(Instant::now() < by, "{:?}", participants.stream_status());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        *attached = Some(participants);
    }
}

struct StreamParticipant {
    cluster: Arc<Cluster>,
    memory: Memory<Ledger>,
}

impl StreamParticipant {
    async fn start(cluster: Arc<Cluster>) -> Self {
        let memory = Memory::new(Ledger::default());
        cluster.attach(&memory).await;
        Self { cluster, memory }
    }
}

#[tonic::async_trait]
impl Subject for StreamParticipant {
    fn manager(&self) -> Arc<dyn ResourceManager> {
        Arc::clone(&self.cluster.manager)
    }

    async fn restart(&mut self) {
        self.cluster.attach(&self.memory).await;
    }

    fn resource(&self) -> ResourceName {
        name("seats")
    }

    fn payload(&self, vote: Vote) -> Option<Bytes> {
        Some(Bytes::from_static(match vote {
            Vote::Prepared => b"work",
            Vote::ReadOnly => b"read",
            Vote::Refused => b"no",
        }))
    }

    async fn effects(&mut self) -> Option<Effects> {
        let Ledger { reserved, confirmed, cancelled } = self.memory.service();
        let sum = |of: &BTreeMap<_, u32>| u64::from(of.values().sum::<u32>());
        let (reserved, confirmed, cancelled) = (sum(&reserved), sum(&confirmed), sum(&cancelled));
        Some(Effects { reserved: reserved - confirmed - cancelled, confirmed })
    }

    async fn records(&mut self) -> Option<u64> {
        Some(self.memory.len() as u64)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_participant_behind_a_stream_conforms() {
    let cluster = Arc::new(Cluster::start().await);
    let result = conformance::run(async || StreamParticipant::start(Arc::clone(&cluster)).await).await;
    assert_eq!(result, Ok(()));
}
