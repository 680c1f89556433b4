//! The nodes and clients of [scripted runs](crate::scripts).

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tonic::transport::Server;
use verdict_client::{Clock, LogTime, Verdict, wire::millis};
use verdict_engine::{Databases, Environment, History, Node, Options, Transport};
use verdict_proto::{
    peer::v1::peer_server::PeerServer,
    v1::{
        backups_server::BackupsServer, branches_server::BranchesServer, cluster_server::ClusterServer,
        doctor_server::DoctorServer, holds_server::HoldsServer, operator_server::OperatorServer,
        points_server::PointsServer, restores_server::RestoresServer, sagas_server::SagasServer,
        transactions_server::TransactionsServer, web_steps_server::WebStepsServer,
    },
};
use verdict_raft_log::files::{Spawn, testing::SimDisk};

use crate::history::now;

/// Simulated time, this many milliseconds ahead.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AheadClock(pub(crate) u64);

impl Clock for AheadClock {
    fn now(&self) -> LogTime {
        LogTime::from_millis(1_900_000_000_000 + millis(now()) + self.0)
    }
}

pub(crate) fn node_address(node: u64) -> SocketAddr {
    ([10, 3, 0, u8::try_from(node).expect("there are few")], 7100).into()
}

pub(crate) fn connect(nodes: impl Iterator<Item = u64>, seed: u64, ahead_ms: u64) -> Verdict {
    let mut options = verdict_client::Options::new(nodes.map(|node| node_address(node).to_string()));
    options.clock = Arc::new(AheadClock(ahead_ms));
    options.seed = Some(seed);
    Verdict::new(options).expect("the addresses are right")
}

pub(crate) async fn serve_node(options: Options, disk: SimDisk, transport: Arc<dyn Transport>) {
    let log_driver = Spawn::Task { write: Duration::ZERO, sync: Duration::from_millis(2) };
    serve_node_with(options, (disk, log_driver), transport, (Databases::new(), None)).await;
}

pub(crate) async fn serve_node_with(
    mut options: Options,
    (disk, log_driver): (SimDisk, Spawn),
    transport: Arc<dyn Transport>,
    (databases, history): (Databases, Option<Arc<dyn History>>),
) {
    let node = options.node.0;
    (options.log.snapshot_every, options.log.segment_bytes) = (50, 1 << 20);
    let environment = Environment {
        disk: Arc::new(disk.mount()),
        log_driver,
        clock: Arc::new(AheadClock(0)),
        seed: node,
        transport,
        databases,
        history,
    };
    let started = Node::start(options, environment).await;
    let started = started.expect("nothing is wrong with its disk");
    let services = started.services();
    let served = Server::builder()
        .add_service(TransactionsServer::new(services.transactions()))
        .add_service(SagasServer::new(services.sagas()))
        .add_service(WebStepsServer::new(services.web_steps()))
        .add_service(BranchesServer::new(services.branches()))
        .add_service(HoldsServer::new(services.holds()))
        .add_service(OperatorServer::new(services.operator()))
        .add_service(ClusterServer::new(services.cluster()))
        .add_service(BackupsServer::new(services.backups()))
        .add_service(RestoresServer::new(services.restores()))
        .add_service(DoctorServer::new(services.doctor(|| 0)))
        .add_service(PointsServer::new(services.points()))
        .add_service(PeerServer::new(services.peer()))
        .serve(node_address(node))
        .await;
    served.expect("a simulated server ends with its machine");
}
