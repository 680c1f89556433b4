//! A Verdict cluster of three nodes inside an example's process, so that the example runs without any setup.
//!
//! A real cluster runs `verdict serve` on three machines.

mod loses_replies;

use std::{collections::BTreeMap, error::Error, path::Path};

use tonic::transport::server::{Server, TcpIncoming};
use verdict_proto::{
    peer::v1::peer_server::PeerServer,
    v1::{
        branches_server::BranchesServer, cluster_server::ClusterServer, databases_server::DatabasesServer,
        holds_server::HoldsServer, operator_server::OperatorServer, sessions_server::SessionsServer,
        transactions_server::TransactionsServer,
    },
};
use verdict_raft_log::NodeId;
use verdict_server::{Environment, MAX_MESSAGE_BYTES, Node, Options};

pub use self::loses_replies::LosesReplies;
pub use verdict_server::ParticipantAddress;

/// Starts the nodes, which keep their data in `data`, and returns their addresses. `resources` are the participants.
///
/// # Errors
/// If a name is invalid, or a node cannot start.
pub async fn start(data: &Path, resources: &[(&str, ParticipantAddress)]) -> Result<Vec<String>, Box<dyn Error>> {
    let mut listeners = Vec::new();
    let mut addresses = BTreeMap::new();
    for id in (1..=3).map(NodeId) {
        let listener = TcpIncoming::bind(([127, 0, 0, 1], 0).into())?.with_nodelay(Some(true));
        addresses.insert(id, listener.local_addr()?.to_string());
        listeners.push((id, listener));
    }
    for (id, listener) in listeners {
        let mut options = Options::new("example", id, addresses.clone());
        for (name, address) in resources {
            options.resources.insert((*name).try_into()?, address.clone());
        }
        let node = Node::start(options, Environment::production(&data.join(format!("node-{id}")))?).await?;
        let services = node.services().clone();
        let router = Server::builder()
            .add_service(TransactionsServer::new(services.transactions()))
            .add_service(SessionsServer::new(services.sessions()))
            .add_service(BranchesServer::new(services.branches()))
            .add_service(DatabasesServer::new(services.databases()))
            .add_service(HoldsServer::new(services.holds()))
            .add_service(ClusterServer::new(services.cluster()))
            .add_service(OperatorServer::new(services.operator()))
            .add_service(PeerServer::new(services.peer()).max_decoding_message_size(MAX_MESSAGE_BYTES));
        drop(tokio::spawn(async move {
            if let Err(error) = router.serve_with_incoming(listener).await {
                eprintln!("node {id} stopped: {error}");
            }
            node.stop().await;
        }));
    }
    Ok(addresses.into_values().collect())
}
