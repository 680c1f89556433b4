//! Nodes in this process, so that a test can replace their clock or their network.

use std::collections::BTreeMap;

use tempfile::TempDir;
use tonic::transport::{Server, server::TcpIncoming};
use verdict_engine::{Environment, Node, Options};
use verdict_proto::{
    peer::v1::peer_server::PeerServer,
    v1::{branches_server::BranchesServer, operator_server::OperatorServer, transactions_server::TransactionsServer},
};
use verdict_raft_log::NodeId;

pub(crate) struct LocalNode {
    pub(crate) address: String,
    _data: TempDir,
    pub(crate) node: Node,
}

impl LocalNode {
    /// A cluster of one node.
    pub(crate) async fn start(configure: impl FnOnce(&mut Options, &mut Environment)) -> Self {
        Self::start_at(1, BTreeMap::from([(1, "127.0.0.1:0".to_owned())]), configure).await
    }

    /// One node of a cluster whose nodes have these addresses.
    pub(crate) async fn start_at(
        number: u64,
        mut nodes: BTreeMap<u64, String>,
        configure: impl FnOnce(&mut Options, &mut Environment),
    ) -> Self {
        let data = tempfile::tempdir().unwrap();
        let incoming = TcpIncoming::bind(nodes[&number].parse().unwrap()).unwrap().with_nodelay(Some(true));
        let address = incoming.local_addr().unwrap().to_string();
        nodes.insert(number, address.clone());
        let nodes = nodes.into_iter().map(|(node, address)| (NodeId(node), address)).collect();
        let mut options = Options::new("test", NodeId(number), nodes);
        let mut environment = Environment::production(data.path()).unwrap();
        configure(&mut options, &mut environment);
        let node = Node::start(options, environment).await.unwrap();
        let services = node.services();
        let router = Server::builder()
            .add_service(TransactionsServer::new(services.transactions()))
            .add_service(verdict_proto::v1::sagas_server::SagasServer::new(services.sagas()))
            .add_service(verdict_proto::v1::web_steps_server::WebStepsServer::new(services.web_steps()))
            .add_service(BranchesServer::new(services.branches()))
            .add_service(OperatorServer::new(services.operator()))
            .add_service(verdict_proto::v1::cluster_server::ClusterServer::new(services.cluster()))
            .add_service(verdict_proto::v1::doctor_server::DoctorServer::new(services.doctor(|| 0)))
            .add_service(PeerServer::new(services.peer()));
        drop(tokio::spawn(async move { router.serve_with_incoming(incoming).await.unwrap() }));
        Self { address, _data: data, node }
    }

    pub(crate) fn coordinator_stats(&self) -> verdict_protocol::CoordinatorStats {
        self.node.coordinator_stats()
    }
}
