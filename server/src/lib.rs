//! A node of Verdict, for programs that embed one: start a [`Node`], and serve its [`Services`] over gRPC.
//!
//! ```no_run
//! use verdict_proto::v1::transactions_server::TransactionsServer;
//! use verdict_raft_log::NodeId;
//! use verdict_server::{Environment, Node, Options};
//!
//! # async fn serve() -> Result<(), Box<dyn std::error::Error>> {
//! let options = Options::new("shop", NodeId(1), [(NodeId(1), "127.0.0.1:7401".to_owned())].into());
//! let node = Node::start(options, Environment::production(std::path::Path::new("data"))?).await?;
//! let transactions = TransactionsServer::new(node.services().transactions());
//! tonic::transport::Server::builder().add_service(transactions).serve("127.0.0.1:7401".parse()?).await?;
//! # Ok(())
//! # }
//! ```
//!
//! Time, randomness, disk and network come from an [`Environment`]. Configuration files, signals, health checks and
//! reflection belong to the `verdict` binary.

#[doc(inline)]
pub use verdict_engine::{
    DatabaseOptions, Databases, Environment, GrpcTransport, History, LogOptions, MAX_MESSAGE_BYTES, Membership, Node,
    Options, OptionsError, ParticipantAddress, Services, StartError, Transport, WatchOptions,
};
