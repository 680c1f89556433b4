//! The gRPC services. Clients may call any node: calls that only the leader can answer are forwarded to it.
//!
//! ```text
//!   client ──▶ route ── leader?   ──▶ LeaderCall::serve ──▶ reply, with the leader's id and address
//!                  └─── follower? ──▶ Peer.Forward ──▶ the leader's LeaderCall::serve
//! ```

mod access;
mod attach;
mod backlog;
mod backup_log;
mod backups;
mod branches;
mod call;
mod context;
mod database_check;
mod databases;
mod doctor;
mod error;
mod expectations;
mod full_disks;
mod holds;
mod lock_waits;
mod losses;
mod members;
mod multiplexed;
pub(crate) mod multiplexer;
mod node_health;
mod operator;
mod paused_holds;
mod peer;
mod points;
mod readiness;
mod redaction;
mod restores;
pub(crate) mod rooms;
mod routing;
mod saga_history;
mod saga_lists;
mod sagas;
mod sessions;
mod settings;
mod started_sagas;
mod stats;
mod succession;
mod thaw;
mod transactions;
mod versions;
mod watch;
mod web_plans;
mod web_steps;
mod wire;
mod xa_branches;
pub(crate) mod xid_clock;

use std::{sync::Arc, time::Duration};

use verdict_proto::{
    peer::v1::peer_server::Peer,
    v1::{
        NodeVersion, branches_server::Branches, cluster_server::Cluster, databases_server::Databases,
        holds_server::Holds, operator_server::Operator, sessions_server::Sessions, transactions_server::Transactions,
        xa_branches_server::XaBranches,
    },
};
use verdict_protocol::{CoordinatorStats, Settings};

pub use self::{
    access::ConnectionOwner,
    databases::DatabaseStats,
    multiplexed::MultiplexedCaller,
    stats::{AppendObserver, NodeStats},
};
pub(crate) use self::{call::TenantCalls, context::ApiContext, peer::RefusedNodes, readiness::Readiness};

/// The gRPC services of one node. Serve them all at the node's address:
///
/// ```no_run
/// # use verdict_engine as verdict_server;
/// # async fn serve(node: verdict_server::Node, address: std::net::SocketAddr) -> Result<(), tonic::transport::Error> {
/// use verdict_proto::{
///     peer::v1::peer_server::PeerServer,
///     v1::{
///         branches_server::BranchesServer, cluster_server::ClusterServer, operator_server::OperatorServer,
///         sessions_server::SessionsServer, transactions_server::TransactionsServer,
///     },
/// };
///
/// let services = node.services();
/// tonic::transport::Server::builder()
///     .add_service(TransactionsServer::new(services.transactions()))
///     .add_service(SessionsServer::new(services.sessions()))
///     .add_service(BranchesServer::new(services.branches()))
///     .add_service(OperatorServer::new(services.operator()))
///     .add_service(ClusterServer::new(services.cluster()))
///     .add_service(PeerServer::new(services.peer()).max_decoding_message_size(verdict_server::MAX_MESSAGE_BYTES))
///     .serve(address)
///     .await
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Services(Arc<ApiContext>);

impl Services {
    pub(crate) async fn settings_changed(&self) {
        self.0.group.settings_changed.notified().await;
    }

    pub(crate) fn new(context: ApiContext) -> Self {
        Self(Arc::new(context))
    }

    /// Why the node cannot serve clients now, neither itself nor through the leader. None if it can.
    #[must_use]
    pub fn not_serving(&self) -> Option<String> {
        self.0.not_serving().or_else(crate::panics::not_ready)
    }

    /// The settings of the cluster, as far as this node has applied the log.
    #[must_use]
    pub fn settings(&self) -> Arc<Settings> {
        self.0.settings()
    }

    /// Replaces [`Membership::join`](crate::Membership::join). The node's next start must have the addresses too.
    pub fn set_join(&self, addresses: Vec<String>) {
        *self.0.peers.join.lock() = addresses;
    }

    /// Sets how many bytes of payloads and results open transactions may have while this node leads. The default is 256 MiB.
    pub fn set_max_open_bytes(&self, limit: usize) {
        self.0.group.set_max_open_bytes(limit);
    }

    /// Sets how long an application with a prepared branch may send no hold while this node leads. The default is 1.5 s.
    pub fn set_hold_timeout(&self, timeout: Duration) {
        self.0.group.holds.set_timeout(timeout);
    }

    pub(crate) fn disk_wait(&self) -> Duration {
        self.0.replica.disk_wait()
    }

    pub(crate) fn coordinator_stats(&self) -> CoordinatorStats {
        self.0.group.read(|_, coordinator| coordinator.stats())
    }

    pub(crate) fn record_read_delay(&self, delay: std::time::Duration) {
        self.0.group.holds.record_read_delay(delay, tokio::time::Instant::now());
    }

    pub(crate) fn set_cached_blocks(&self, blocks: usize) {
        self.0.group.set_cached_blocks(blocks);
    }

    pub(crate) fn set_max_http_requests(&self, limit: usize) {
        self.0.group.dispatcher.directory.set_max_requests(limit);
    }

    pub(crate) fn count_late_doubts(&self) -> usize {
        let now = self.0.group.now();
        self.0.group.read(|ledger, _| crate::late_doubts::recent(ledger, now).len())
    }

    /// Transactions: for clients.
    #[must_use]
    pub fn transactions(&self) -> impl Transactions + use<> {
        transactions::Service(Arc::clone(&self.0))
    }

    /// Sessions: of several instances of a client, only the latest can commit.
    #[must_use]
    pub fn sessions(&self) -> impl Sessions + use<> {
        sessions::Service(Arc::clone(&self.0))
    }

    /// Votes, inquiries and participants' streams.
    #[must_use]
    pub fn branches(&self) -> impl Branches + use<> {
        branches::Service(Arc::clone(&self.0))
    }

    /// For operators: the cluster, its participants, and transactions that need help.
    #[must_use]
    pub fn operator(&self) -> impl Operator + use<> {
        operator::Service(Arc::clone(&self.0))
    }

    /// For admins: versions and upgrades.
    #[must_use]
    pub fn cluster(&self) -> impl Cluster + use<> {
        versions::Service(Arc::clone(&self.0))
    }

    /// For applications that prepare branches in databases. Without this service they cannot enlist a connection.
    #[must_use]
    pub fn databases(&self) -> impl Databases + use<> {
        database_check::Service(Arc::clone(&self.0))
    }

    /// For applications that serve `xa` resources. Without this service only they remember a commit that may have rolled back.
    #[must_use]
    pub fn xa_branches(&self) -> impl XaBranches + use<> {
        xa_branches::Service(Arc::clone(&self.0))
    }

    /// For applications that prepare branches. Serve it on all nodes or on none. Without it, the branches of a dead
    /// application wait for `timeouts.grace`.
    #[must_use]
    pub fn holds(&self) -> impl Holds + use<> {
        self.0.group.holds.set_served();
        holds::Service::new(Arc::clone(&self.0))
    }

    /// The cluster version, as far as this node has applied the log.
    #[must_use]
    pub fn cluster_version(&self) -> u32 {
        self.0.group.version().number()
    }

    /// The versions of this node, and the digests of its ledger.
    #[must_use]
    pub fn version(&self) -> NodeVersion {
        self.0.node_version()
    }

    /// For the other nodes. Messages have up to [`MAX_MESSAGE_BYTES`](crate::MAX_MESSAGE_BYTES) bytes.
    #[must_use]
    pub fn peer(&self) -> impl Peer + use<> {
        peer::Service(Arc::clone(&self.0))
    }
}
