//! The options of a node, which are checked when it starts.

use std::{collections::BTreeMap, time::Duration};

use thiserror::Error;
use verdict_protocol::{Limit, ResourceKind, ResourceName, Rules, Settings, Timeouts};
use verdict_raft_log::NodeId;

/// The options of a node. [`Options::new`] has defaults for three nodes in one data centre.
#[derive(Clone, Debug)]
pub struct Options {
    /// The cluster's name, the same on all its nodes. Nodes of other clusters are refused.
    pub cluster: String,
    pub node: NodeId,
    /// The addresses (`host:port`) of this node and, for a new cluster, of all founders. Later the log records the members.
    pub nodes: BTreeMap<NodeId, String>,
    /// The participants of a new cluster. They are recorded in the log, so later changes here have no effect: they are
    /// changed with `verdict apply` and `verdict resource`.
    pub resources: BTreeMap<ResourceName, ParticipantAddress>,
    /// The times of a new cluster. They are recorded in the log too.
    pub timeouts: Timeouts,
    /// Client calls that are processed at a time. More are refused with RESOURCE_EXHAUSTED. For votes, inquiries and
    /// rollbacks the limit is twice as high.
    pub max_calls: usize,
    /// The rules of a new cluster. They are recorded in the log, so later changes here have no effect. The limits among
    /// them are changed with `verdict apply`.
    pub rules: Rules,
    /// Allow settings with participants that this cluster reaches without encryption, beyond this machine.
    pub allow_plaintext: bool,
    /// Whether this node has a certificate, so that it can reach participants with TLS.
    pub has_tls: bool,
    /// The limits among `rules` that this node's configuration names. The node logs which of them differ from those in
    /// force.
    pub configured_limits: Vec<Limit>,
    /// The release and the commit of the program, for `verdict cluster status`.
    pub program: &'static str,
    pub watch: WatchOptions,
    pub log: LogOptions,
}

/// How a node takes its place among the members.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Membership {
    /// Addresses of members. A node with any never forms a cluster. All nodes need some before the members can change.
    pub join: Vec<String>,
    /// Treats the data folder as a copy at every start, so that a start needs all members.
    pub strict_restart: bool,
    /// Accepts the data folder as complete at this start. If it is not, commits can be lost.
    pub trust_folder: bool,
    /// Forms a new cluster at the lowest cluster version that this program serves, so that tests can upgrade it.
    #[doc(hidden)]
    pub forms_lowest_version: bool,
}

/// Options for watchers of transactions.
#[derive(Clone, Copy, Debug)]
pub struct WatchOptions {
    /// Watchers of this node at a time. More are refused with RESOURCE_EXHAUSTED.
    pub watchers: usize,
    /// The number of latest transitions that are kept, within 16 MiB. A watcher that asks for older ones gets a gap.
    pub transitions: usize,
}

impl WatchOptions {
    /// More than a node can serve.
    pub const MAX_WATCHERS: usize = 100_000;
}

/// How this node reaches a participant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParticipantAddress {
    /// At `http://host:port`. Or the name of a built-in kind: `web`, `signal` or `timer`.
    Endpoint(String),
    /// Over streams that it opens to the leader.
    Stream,
    /// It is a database, and this node has an agent for it. Applications prepare their transactions there themselves.
    Database(DatabaseOptions),
}

/// Options for the agent of a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatabaseOptions {
    /// How often the leader lists the prepared branches. A branch whose application has died waits that much longer.
    pub sweep_every: Duration,
    /// How long a branch must be prepared before its outcome is looked up. Longer than an application needs to settle
    /// it: looking earlier only costs work.
    pub settle_after: Duration,
    /// The identity of the right database, as the node's log shows it. In another database nothing is presumed aborted.
    /// None accepts the first database that is found.
    pub identity: Option<String>,
}

impl Default for DatabaseOptions {
    fn default() -> Self {
        Self { sweep_every: Duration::from_millis(500), settle_after: Duration::from_secs(2), identity: None }
    }
}

/// Heartbeats, elections and files of the replicated log.
#[derive(Clone, Debug)]
pub struct LogOptions {
    pub heartbeat: Duration,
    pub election_min: Duration,
    pub election_max: Duration,
    pub snapshot_every: u64,
    pub keep_entries: u64,
    /// The size of one file of the log, in bytes. A purge removes whole files.
    pub segment_bytes: u64,
}

/// Why an option is invalid, and what to do.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{key}: {problem}")]
pub struct OptionsError {
    /// The option as the configuration file spells it.
    pub key: String,
    pub problem: String,
}

impl Options {
    /// Options for one node of a cluster, with defaults for the rest.
    #[must_use]
    pub fn new(cluster: impl Into<String>, node: NodeId, nodes: BTreeMap<NodeId, String>) -> Self {
        let log = verdict_raft_log::Options::new(node, nodes.clone());
        Self {
            cluster: cluster.into(),
            node,
            nodes,
            resources: BTreeMap::new(),
            timeouts: Timeouts::default(),
            max_calls: 10_000,
            // The disks limit the keys.
            rules: Rules { max_keys: *Limit::RANGE.end(), ..Rules::default() },
            allow_plaintext: true,
            has_tls: false,
            program: env!("CARGO_PKG_VERSION"),
            configured_limits: Vec::new(),
            watch: WatchOptions { watchers: 100, transitions: 50_000 },
            log: LogOptions {
                heartbeat: log.heartbeat,
                election_min: log.election_min,
                election_max: log.election_max,
                snapshot_every: log.snapshot_every,
                keep_entries: log.keep_entries,
                segment_bytes: log.segment_bytes,
            },
        }
    }

    /// The settings of a new cluster.
    pub(crate) fn initial_settings(&self) -> Settings {
        let address = |address: &ParticipantAddress| match address {
            ParticipantAddress::Endpoint(endpoint) => endpoint.clone(),
            ParticipantAddress::Stream => ResourceKind::Stream.name().to_owned(),
            ParticipantAddress::Database(_) => ResourceKind::DATABASE.name().to_owned(),
        };
        let resources = self.resources.iter().map(|(name, options)| (name.clone(), address(options))).collect();
        Settings { rules: self.rules, resources, timeouts: self.timeouts, ..Settings::default() }
    }

    /// Checks the options, also against each other.
    ///
    /// # Errors
    /// An [`OptionsError`] for the first invalid option.
    pub fn check(&self) -> Result<(), OptionsError> {
        let invalid = |key: &str, problem: String| Err(OptionsError { key: key.to_owned(), problem });
        if self.cluster.is_empty() || self.cluster.len() > 64 {
            return invalid("cluster", "a name of 1 to 64 bytes is needed, the same on every node".into());
        }
        if !self.nodes.contains_key(&self.node) {
            return invalid("node", format!("node {} has no address in [nodes]: add it", self.node));
        }
        if self.nodes.contains_key(&NodeId(0)) {
            return invalid("nodes", "nodes are numbered from 1".into());
        }
        let mut addresses: Vec<&String> = self.nodes.values().collect();
        addresses.sort_unstable();
        if let Some(pair) = addresses.windows(2).find(|pair| pair[0] == pair[1]) {
            return invalid("nodes", format!("two nodes have the address {}", pair[0]));
        }
        if let Err((name, problem)) = self.timeouts.check() {
            return invalid(&format!("timeouts.{name}"), problem);
        }
        if self.rules.longest_lifetime_ms < self.rules.max_lifetime_ms {
            let least = Duration::from_millis(self.rules.max_lifetime_ms);
            let problem = format!("must be at least retention.lifetime, which is {least:?}");
            return invalid("retention.longest_lifetime", problem);
        }
        // The replicated log has the same rules, but does not know the keys.
        let heartbeat = self.log.heartbeat;
        let min = self.log.election_min;
        let max = self.log.election_max;
        if heartbeat * 2 > min {
            return invalid("log.heartbeat", format!("must be at most half of log.election_min, which is {min:?}"));
        }
        if min >= max {
            return invalid("log.election_max", format!("must be above log.election_min, which is {min:?}"));
        }
        for (name, address) in &self.resources {
            if matches!(address, ParticipantAddress::Database(options) if options.sweep_every.is_zero()) {
                return invalid(&format!("databases.{name}.sweep"), "must be above 0".into());
            }
        }
        if self.max_calls == 0 {
            return invalid("limits.calls", "must be above 0".into());
        }
        if self.watch.watchers > WatchOptions::MAX_WATCHERS {
            return invalid("limits.watchers", format!("must be at most {}", WatchOptions::MAX_WATCHERS));
        }
        if let Some(limit) = Limit::ALL.iter().find(|limit| !Limit::RANGE.contains(&self.rules.limit(**limit))) {
            let (least, most) = Limit::RANGE.into_inner();
            return invalid(&format!("limits.{}", limit.name()), format!("must be from {least} to {most}"));
        }
        if self.rules.bucket_ms == 0 {
            return invalid("retention", "the width of a bucket of outcomes must be above 0".into());
        }
        Ok(())
    }
}
