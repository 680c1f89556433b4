//! The machines of a cluster whose members change.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use madsim::runtime::Handle;
use rand::{RngExt as _, rngs::StdRng};
use tonic::transport::Server;
use verdict_engine::{Environment, GrpcTransport, Membership, Node, Options};
use verdict_proto::{
    peer::v1::peer_server::PeerServer,
    v1::{cluster_server::ClusterServer, transactions_server::TransactionsServer},
};
use verdict_raft_log::{
    NodeId,
    files::{Spawn, testing::SimDisk},
};

use crate::{
    addresses::NODE_PORT,
    history::{EventKind, History},
    plan::Host,
    randomness::stream,
    script_nodes::AheadClock,
};

pub(super) fn address(node: u64) -> String {
    format!("10.0.5.{node}:{NODE_PORT}")
}

pub(super) struct Machine {
    history: History,
    random: StdRng,
    sync: Duration,
    number: u64,
    id: madsim::task::NodeId,
    pub(super) disk: SimDisk,
    pub(super) join: Vec<String>,
    /// `restart = "strict"`
    pub(super) is_strict: bool,
    pub(super) process: Option<Node>,
}

impl Machine {
    pub(super) fn new(number: u64, join: Vec<String>, sync: Duration, seed: u64, history: History) -> Self {
        let socket: SocketAddr = address(number).parse().expect("an address");
        let id = Handle::current().create_node().name(format!("member-{number}")).ip(socket.ip()).build().id();
        Self {
            history,
            random: stream(seed, "machine"),
            sync,
            number,
            id,
            disk: SimDisk::new(),
            join,
            is_strict: false,
            process: None,
        }
    }

    /// Without `listens`, no other node reaches it.
    pub(super) async fn start(&mut self, listens: bool) {
        self.record("starts");
        let (node, address) = (NodeId(self.number), address(self.number));
        let mut options = Options::new("changing", node, [(node, address.clone())].into());
        (options.log.snapshot_every, options.log.keep_entries, options.log.segment_bytes) = (20, 5, 32 << 10);
        let mut membership = Membership::default();
        membership.strict_restart = self.is_strict;
        membership.join.clone_from(&self.join);
        let environment = Environment {
            disk: Arc::new(self.disk.mount()),
            log_driver: Spawn::Task { write: Duration::ZERO, sync: self.sync },
            clock: Arc::new(AheadClock(0)),
            seed: self.random.random(),
            transport: Arc::new(GrpcTransport::default()),
            databases: BTreeMap::new(),
            history: None,
        };
        let machine = Handle::current().get_node(self.id).expect("the machine exists");
        let starting = machine.spawn(Node::start_member(options, membership, environment));
        let started = starting.await.expect("the machine runs").expect("the node starts");
        let services = started.services().clone();
        self.process = Some(started);
        if listens {
            drop(machine.spawn(async move {
                let served = Server::builder()
                    .add_service(TransactionsServer::new(services.transactions()))
                    .add_service(ClusterServer::new(services.cluster()))
                    .add_service(PeerServer::new(services.peer()))
                    .serve(address.parse().expect("an address"))
                    .await;
                served.expect("a simulated server ends with its machine");
            }));
        }
    }

    pub(super) fn cut_power(&mut self) {
        self.record("loses power");
        Handle::current().kill(self.id);
        Handle::current().restart(self.id);
        self.process = None;
        self.disk.crash(&mut self.random);
    }

    pub(super) fn files(&self) -> Vec<(String, Vec<u8>)> {
        self.disk.sizes().into_iter().filter_map(|(name, _)| Some((name.clone(), self.disk.file(&name)?))).collect()
    }

    fn record(&self, what: &str) {
        self.history.record(Host::Admin, EventKind::Fault(format!("member {} {what}", self.number)));
    }
}
