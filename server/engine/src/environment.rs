//! What a node needs from outside: time, randomness, disk, network, databases and history. The simulation has its own.

use std::{collections::BTreeMap, fmt, io, path::Path, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use rand::{TryRng as _, rngs::SysRng};
use tonic::transport::{Channel, Endpoint};
use verdict_client::{
    AuditPage, AuditRecord, Clock, Connector, EndedTransaction, HistoryPage, HistoryQuery, LogTime, Server, SystemClock,
};
#[cfg(not(madsim))]
use verdict_participant::JsonParticipant;
use verdict_participant::{RemoteParticipant, ResourceManager, TraceSampling, xa::XaDatabase};
use verdict_protocol::{self as protocol, ResourceName, Xid};
use verdict_raft_log::{
    NodeId, PeerLink,
    files::{Disk, RealDisk, Spawn},
};

/// What a node needs from outside.
#[derive(Debug)]
pub struct Environment {
    pub disk: Arc<dyn Disk>,
    /// What runs the log's writer: a thread, or a task that sleeps between the steps.
    pub log_driver: Spawn,
    /// The wall clock. Durations are measured with the clock of the runtime.
    pub clock: Arc<dyn Clock>,
    /// The seed of all random numbers.
    pub seed: u64,
    pub transport: Arc<dyn Transport>,
    /// The databases that the options name.
    pub databases: Databases,
    /// Keeps ended transactions and the actions of operators for people to search.
    pub history: Option<Arc<dyn History>>,
}

/// Databases with prepared transactions, each with its driver.
pub type Databases = BTreeMap<ResourceName, Arc<dyn XaDatabase>>;

/// The node's network. The simulation adds faults to it.
pub trait Transport: fmt::Debug + Send + Sync + 'static {
    /// Returns the participants that have an endpoint in the configuration.
    ///
    /// # Errors
    /// A sentence that names the endpoint and what is wrong with it.
    fn participants(&self, resources: &BTreeMap<ResourceName, String>) -> Result<Participants, String>;

    /// Returns a participant that connects to the leader. `plain` calls it without faults.
    fn stream(&self, resource: &ResourceName, plain: Arc<dyn ResourceManager>) -> Arc<dyn ResourceManager>;

    /// Returns the service of a resource whose address is `web`. None if this transport has no web services.
    fn web_service(&self, resource: &ResourceName) -> Option<Arc<dyn crate::WebService>> {
        let _ = resource;
        None
    }

    /// Opens a connection to another node.
    fn connect(&self, node: NodeId, endpoint: &Endpoint) -> Channel {
        let _ = node;
        endpoint.connect_lazy()
    }

    /// Returns the link to the other nodes. `plain` is the link without faults.
    fn peers(&self, node: NodeId, plain: Arc<dyn PeerLink>) -> Arc<dyn PeerLink>;
}

/// The participants that a node can call.
pub type Participants = BTreeMap<ResourceName, Arc<dyn ResourceManager>>;

/// The network of a real process: gRPC, without faults.
#[derive(Clone, Debug, Default)]
pub struct GrpcTransport {
    /// Opens connections to nodes and to participants whose endpoint begins with `https://`.
    pub connector: Connector,
    /// The transactions whose participants receive a trace context.
    pub traces: TraceSampling,
}

/// The time to connect to a participant.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a message to a participant stays open.
pub(crate) const MAX_CALL_TIME: Duration = Duration::from_secs(3_600);
/// By default gRPC servers close a connection that pings more often than every five minutes.
const PING_EVERY: Duration = Duration::from_secs(360);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

impl Transport for GrpcTransport {
    fn participants(&self, resources: &BTreeMap<ResourceName, String>) -> Result<Participants, String> {
        resources
            .iter()
            .map(|(name, address)| {
                let (host, connector) = match protocol::Endpoint::parse(address) {
                    #[cfg(not(madsim))]
                    protocol::Endpoint::Json { scheme, rest } => {
                        let url = format!("{scheme}://{rest}");
                        let participant =
                            JsonParticipant::new(name.clone(), &url, self.connector.clone(), MAX_CALL_TIME);
                        let participant = participant.with_traces(self.traces);
                        return Ok((name.clone(), Arc::new(participant) as Arc<dyn ResourceManager>));
                    }
                    #[cfg(madsim)]
                    protocol::Endpoint::Json { .. } => (address.as_str(), Connector::default()),
                    protocol::Endpoint::Grpc { tls: true, rest } => (rest, self.connector.clone()),
                    protocol::Endpoint::Grpc { tls: false, rest } | protocol::Endpoint::Bare(rest) => {
                        (rest, Connector::default())
                    }
                };
                let endpoint = verdict_client::endpoint(host, CONNECT_TIMEOUT)
                    .ok_or_else(|| format!("{name}: {address:?} is no endpoint: write http://host:port"))?;
                let endpoint = endpoint.http2_keep_alive_interval(PING_EVERY).keep_alive_timeout(PING_TIMEOUT);
                let channel = connector.connect(&endpoint, Server::Participant(name.as_str()));
                let participant =
                    RemoteParticipant::new(name.clone(), address.trim_end_matches('/'), channel, MAX_CALL_TIME);
                Ok((name.clone(), Arc::new(participant.with_traces(self.traces)) as Arc<dyn ResourceManager>))
            })
            .collect()
    }

    fn stream(&self, _: &ResourceName, plain: Arc<dyn ResourceManager>) -> Arc<dyn ResourceManager> {
        plain
    }

    fn connect(&self, node: NodeId, endpoint: &Endpoint) -> Channel {
        // An address in `join` has no number, and comes with 0.
        self.connector.connect(endpoint, if node.0 == 0 { Server::AnyNode } else { Server::Node(node.0) })
    }

    fn peers(&self, _: NodeId, plain: Arc<dyn PeerLink>) -> Arc<dyn PeerLink> {
        plain
    }
}

impl Environment {
    /// The environment of a real process: files in the folder `data`, which it locks, a thread for the log, the
    /// system's clock and random numbers, and gRPC. There are no databases and no history.
    ///
    /// # Errors
    /// If the folder cannot be created or read, or another process uses it.
    pub fn production(data: &Path) -> io::Result<Self> {
        let disk = RealDisk::open(data)?;
        let seed = SysRng.try_next_u64().map_err(io::Error::other)?;
        Ok(Self {
            disk: Arc::new(disk),
            log_driver: Spawn::Thread,
            clock: Arc::new(SystemClock),
            seed,
            transport: Arc::new(GrpcTransport::default()),
            databases: Databases::new(),
            history: None,
        })
    }
}

/// An ended transaction, and the bytes that were kept with it if it is a saga.
pub type HistoryEntry = (EndedTransaction, Vec<u8>);

/// Tells whether a [`HistoryEntry`] is the wanted one.
pub type HistoryFilter = Box<dyn Fn(&EndedTransaction, &[u8]) -> bool + Send>;

/// A page of the history, and the bytes that were kept with each of its transactions.
#[doc(hidden)]
pub type DetailedPage = (HistoryPage, Vec<Vec<u8>>);

/// A node's history of ended transactions and of what operators and admins have done, for people to search. After a failover
/// of a database, the leader reads there which commits that database should have.
pub trait History: fmt::Debug + Send + Sync + 'static {
    /// Records the transactions that the entry at `index` ended at log time `at`, and the actions in it. Most entries have
    /// none of both.
    ///
    /// It is called while entries are applied, so it must not wait: it drops transactions that it has no room for.
    /// After a restart it is called again for entries that it has recorded.
    fn record(&self, index: u64, at: LogTime, ended: Vec<EndedTransaction>, actions: Vec<AuditRecord>);

    /// Keeps these bytes with a saga that the next call of [`Self::record`] has. It must not wait either.
    fn record_saga(&self, xid: Xid, details: Vec<u8>) {
        let _ = (xid, details);
    }

    /// The same for the branches of another transaction.
    #[doc(hidden)]
    fn record_branches(&self, xid: Xid, details: Vec<u8>) {
        let _ = (xid, details);
    }

    /// Like [`Self::search`]. Its gaps also have the time whose transactions were dropped to make room.
    #[doc(hidden)]
    fn search_with_details(&self, query: HistoryQuery) -> BoxFuture<'_, Result<DetailedPage, String>> {
        drop(query);
        Box::pin(async { Err("it does not keep branches".to_owned()) })
    }

    /// Finds the latest transaction that ended at `since` or later and is `wanted`, with the bytes kept for it.
    fn find(&self, since: LogTime, wanted: HistoryFilter) -> BoxFuture<'_, Result<Option<HistoryEntry>, String>> {
        let _ = (since, wanted);
        Box::pin(async { Ok(None) })
    }

    /// Like `find`, where `wanted` accepts only transactions whose xid or key is `name`.
    #[doc(hidden)]
    fn find_named(
        &self,
        since: LogTime,
        name: Vec<u8>,
        wanted: HistoryFilter,
    ) -> BoxFuture<'_, Result<Option<HistoryEntry>, String>> {
        let _ = name;
        self.find(since, wanted)
    }

    /// Records that the node's state was replaced by a snapshot up to `index`: the transactions that ended since the
    /// last recorded entry are missing. The snapshot has the latest actions. It must not wait either.
    fn skip_to(&self, index: u64, at: LogTime, actions: Vec<AuditRecord>);

    /// Blocks for a short time until what was recorded is durable. It is called before a snapshot is stored, because a
    /// restart does not apply the entries before a snapshot again.
    fn flush(&self) {}

    /// Why it cannot write now. It goes on by itself when it can.
    fn problem(&self) -> Option<String> {
        None
    }

    /// Finds ended transactions, the latest first. An error says why it cannot, and what to do.
    fn search(&self, query: HistoryQuery) -> BoxFuture<'_, Result<HistoryPage, String>>;

    /// Reads what operators and admins did before the log index `before`, the latest first.
    fn audit(&self, before: u64, limit: usize) -> BoxFuture<'_, Result<AuditPage, String>>;
}
