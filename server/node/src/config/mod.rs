//! The configuration of a node: a TOML file, overridden by environment variables. It is validated once at the start: a
//! missing, unknown or invalid key stops the node with an error that names the key.

mod databases;
mod removed;
mod sources;
mod values;
mod web;
mod web_request;

use std::{
    collections::BTreeMap,
    num::{NonZeroU64, NonZeroUsize},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use serde::Deserialize;
use verdict_client::{
    Caller, Role,
    tls::{Identity, Tls},
};
use verdict_engine::{
    Membership, Options, ParticipantAddress,
    address::{is_loopback, parse_address, parse_endpoint},
};
use verdict_participant::xa::XaDatabase;
use verdict_protocol::{Endpoint, Limit, ResourceKind, ResourceName};
use verdict_raft_log::NodeId;

pub use self::databases::load_connection_strings;
pub use self::sources::ConfigError;
pub use self::web::load_web_services;
use self::{databases::Database, sources::Sources, values::Time, web::Web};
use super::{history::HistoryLimits, web_services::Endpoints};

#[derive(Debug)]
pub struct Config {
    pub options: Options,
    /// The folder of the node's log. A relative path starts at the configuration file's folder.
    pub data: PathBuf,
    /// `host:port`.
    pub listen: String,
    pub(crate) max_connection_age: Option<Duration>,
    /// None if there is no HTTP port.
    pub http: Option<HttpPort>,
    /// The databases in `[resources]`.
    pub databases: BTreeMap<ResourceName, Arc<dyn XaDatabase>>,
    pub web: Endpoints,
    pub history: HistoryLimits,
    /// The node's certificate. Without it, everybody who reaches the node may do everything.
    pub tls: Option<Tls>,
    pub membership: Membership,
    pub(crate) open_bytes: Option<NonZeroUsize>,
    pub(crate) hold: Option<Duration>,
}

/// The port with the JSON API, the console, probes and metrics.
#[derive(Clone, Debug)]
pub struct HttpPort {
    /// `host:port`.
    pub address: String,
    pub(crate) host: String,
    pub(crate) other_hosts: Vec<String>,
    /// Only this machine reaches it, so it does without TLS.
    pub(crate) is_local: bool,
    pub(crate) open_metrics: bool,
}

/// The keys of the configuration, which `examples/node.toml` explains. A key that is not set keeps its default in
/// [`Options`], [`HistoryLimits`] or [`verdict_engine::DatabaseOptions`].
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Settings {
    cluster: Option<String>,
    node: Option<u64>,
    data: PathBuf,
    listen: Option<String>,
    max_connection_age: Option<Time<1_000>>,
    http: Option<String>,
    http_hosts: Vec<String>,
    open_metrics: bool,
    insecure: bool,
    join: Vec<String>,
    form_when_empty: bool,
    restart: Restart,
    tls: Option<TlsFiles>,
    nodes: BTreeMap<String, String>,
    resources: BTreeMap<String, String>,
    databases: BTreeMap<String, Database>,
    web: BTreeMap<String, Web>,
    timeouts: Timeouts,
    limits: Limits,
    log: Log,
    history: History,
    retention: Retention,
}

#[derive(Default, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Restart {
    #[default]
    Normal,
    Strict,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TlsFiles {
    ca: PathBuf,
    cert: PathBuf,
    key: PathBuf,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Timeouts {
    vote: Option<Time>,
    max_vote: Option<Time>,
    transaction: Option<Time>,
    least_vote: Option<Time<0>>,
    grace: Option<Time>,
    settle_grace: Option<Time<0>>,
    hold: Option<Time<1_000>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Limits {
    calls: Option<NonZeroUsize>,
    watchers: Option<NonZeroUsize>,
    transitions: Option<NonZeroUsize>,
    open: Option<NonZeroU64>,
    open_bytes: Option<NonZeroUsize>,
    branches: Option<NonZeroU64>,
    branches_per_resource: Option<NonZeroU64>,
    keys: Option<NonZeroU64>,
    sessions: Option<NonZeroU64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Log {
    heartbeat: Option<Time>,
    election_min: Option<Time>,
    election_max: Option<Time>,
    snapshot_every: Option<NonZeroU64>,
    keep_entries: Option<u64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct History {
    keep: Option<Time>,
    rows: Option<NonZeroU64>,
    bytes: Option<NonZeroU64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Retention {
    outcomes: Option<Time>,
    lifetime: Option<Time>,
    longest_lifetime: Option<Time>,
    skew: Option<Time<0>>,
    keys: Option<Time>,
}

impl Config {
    /// Reads the file, and the environment of this process.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        Self::read(path, sources::environment())
    }

    pub fn read(path: &Path, environment: impl IntoIterator<Item = (String, String)>) -> Result<Self, ConfigError> {
        let (settings, sources) = sources::read(path, environment)?;
        settings.validate(&sources, path.parent().unwrap_or(Path::new("")))
    }
}

impl TlsFiles {
    /// Loads the certificate of this node.
    fn load(self, cluster: &str, node: u64, folder: &Path) -> Result<Tls, String> {
        let Self { ca, cert, key } = self;
        let tls = Tls::load(folder.join(ca), folder.join(cert), folder.join(key)).map_err(|error| error.to_string())?;
        let identity = tls.identity();
        let expected =
            Identity { cluster: cluster.to_owned(), caller: Caller { role: Role::Node, name: node.to_string() } };
        if identity != expected {
            return Err(format!("the certificate belongs to {identity}, but this is {expected}"));
        }
        Ok(tls)
    }
}

impl Settings {
    /// Nodes that have all lost their data would form a second cluster, which knows no key and no outcome. A node with
    /// addresses to join forms none by itself, so each has some, unless its cluster is for development.
    fn addresses_to_join(&self) -> Result<Vec<String>, &'static str> {
        if !self.join.is_empty() {
            return if self.form_when_empty {
                Err("contradicts `join`: remove one of them")
            } else {
                Ok(self.join.clone())
            };
        }
        let is_on_one_machine = self.nodes.values().all(|address| parse_address(address).is_ok_and(is_loopback));
        Ok(if self.form_when_empty || is_on_one_machine { Vec::new() } else { self.nodes.values().cloned().collect() })
    }

    /// Relative paths start at `folder`.
    fn validate(mut self, sources: &Sources, folder: &Path) -> Result<Config, ConfigError> {
        let missing = |key: &str, hint: &str| sources.error(key, format!("is missing: {hint}"));
        let cluster = self.cluster.take().ok_or_else(|| {
            missing("cluster", "write the cluster's name, the same on every node: cluster = \"prod\"")
        })?;
        let node = self.node.ok_or_else(|| missing("node", "write this node's number in [nodes]: node = 1"))?;
        if self.data.as_os_str().is_empty() {
            return Err(missing("data", "write the folder for this node's log: data = \"/var/lib/verdict\""));
        }
        if self.nodes.is_empty() {
            let hint = "write [nodes] and below it each node's number and address: 1 = \"10.0.0.1:7401\"";
            return Err(missing("nodes", hint));
        }

        let web = self.open_web_services(sources, folder)?;
        let tls = self.tls.take().map(|files| files.load(&cluster, node, folder)).transpose();
        let tls = tls.map_err(|problem| sources.error("tls", problem))?;
        let check_host = |key: &str, host: Result<&str, String>| {
            let host = host.map_err(|problem| sources.error(key, problem))?;
            if self.insecure
                || is_loopback(host)
                || (tls.is_some() && (["listen", "http", "join"].contains(&key) || key.starts_with("nodes.")))
            {
                return Ok(());
            }
            let problem = format!(
                "{host} is not on this machine, and traffic to it is not encrypted: add certificates (`verdict init` makes \
                 them), use a loopback address, or set insecure = true if you trust everybody on that network"
            );
            Err(sources.error(key, problem))
        };
        let mut nodes = BTreeMap::new();
        for (name, address) in &self.nodes {
            let key = format!("nodes.{name}");
            let number = name.parse().map_err(|_| sources.error(&key, "nodes are numbered: 1 = \"host:port\""))?;
            check_host(&key, parse_address(address))?;
            nodes.insert(NodeId(number), address.clone());
        }
        for address in &self.join {
            check_host("join", parse_address(address))?;
        }
        let mut membership = Membership::default();
        membership.join = self.addresses_to_join().map_err(|problem| sources.error("form_when_empty", problem))?;
        membership.strict_restart = self.restart == Restart::Strict;
        let mut options = Options::new(cluster, NodeId(node), nodes);
        let mut databases = BTreeMap::new();
        for (name, text) in &self.resources {
            let key = format!("resources.{name}");
            let resource = ResourceName::try_from(name.as_str()).map_err(|error| sources.error(&key, error))?;
            let address = match ResourceKind::parse(text) {
                ResourceKind::Stream => ParticipantAddress::Stream,
                ResourceKind::Web if !web.contains_key(&resource) => {
                    return Err(sources.error(&key, format!("needs the table [web.{name}] with `action` and `undo`")));
                }
                ResourceKind::Xa { .. } | ResourceKind::Web | ResourceKind::Signal | ResourceKind::Timer => {
                    ParticipantAddress::Endpoint(text.clone())
                }
                // A configuration names the product where the settings have `database`.
                ResourceKind::Endpoint if ["postgres", "mariadb", "mysql"].contains(&text.as_str()) => {
                    let settings = self.databases.remove(name).unwrap_or_default();
                    let (options, database) = settings.open(&resource, text, sources, folder, self.insecure)?;
                    databases.insert(resource.clone(), database);
                    ParticipantAddress::Database(options)
                }
                ResourceKind::Endpoint if Endpoint::parse(text).uses_tls() => {
                    parse_endpoint(text).map_err(|problem| sources.error(&key, problem))?;
                    if tls.is_none() {
                        return Err(sources.error(&key, "https needs certificates: add the table [tls]"));
                    }
                    ParticipantAddress::Endpoint(text.clone())
                }
                ResourceKind::Endpoint | ResourceKind::Database { .. } => {
                    check_host(&key, parse_endpoint(text))?;
                    ParticipantAddress::Endpoint(text.clone())
                }
            };
            options.resources.insert(resource, address);
        }
        if let Some(name) = self.databases.keys().next() {
            let problem =
                format!("is not declared as a database: write {name} = \"postgres\" or \"mariadb\" in [resources]");
            return Err(sources.error(&format!("databases.{name}"), problem));
        }
        let mut history = HistoryLimits::default();
        self.apply(&mut options, &mut history);
        (options.allow_plaintext, options.has_tls) = (self.insecure, tls.is_some());
        options.check().map_err(|error| sources.error(&error.key, error.problem))?;
        let listen = self.listen.unwrap_or_else(|| options.nodes[&options.node].clone());
        check_host("listen", parse_address(&listen))?;
        let is_name =
            |name: &str| !name.is_empty() && name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it));
        if let Some(wrong) = self.http_hosts.iter().find(|name| !is_name(name)) {
            return Err(
                sources.error("http_hosts", format!("{wrong:?} is no host name: write it without scheme and port"))
            );
        }
        let http = self.http.map(|address| {
            check_host("http", parse_address(&address))?;
            let host = parse_address(&address).unwrap_or_default().to_owned();
            Ok(HttpPort {
                is_local: is_loopback(&host),
                host,
                other_hosts: self.http_hosts,
                address,
                open_metrics: self.open_metrics,
            })
        });
        Ok(Config {
            options,
            data: folder.join(self.data),
            listen,
            max_connection_age: self.max_connection_age.map(Duration::from),
            http: http.transpose()?,
            databases,
            web,
            history,
            tls,
            membership,
            open_bytes: self.limits.open_bytes,
            hold: self.timeouts.hold.map(Duration::from),
        })
    }

    fn apply(&self, options: &mut Options, history: &mut HistoryLimits) {
        let Self { timeouts, limits, log, retention, .. } = self;
        set(&mut options.timeouts.vote_ms, timeouts.vote.map(Time::as_millis));
        set(&mut options.timeouts.max_vote_ms, timeouts.max_vote.map(Time::as_millis));
        set(&mut options.timeouts.transaction_ms, timeouts.transaction.map(Time::as_millis));
        set(&mut options.timeouts.least_vote_ms, timeouts.least_vote.map(Time::as_millis));
        set(&mut options.timeouts.grace_ms, timeouts.grace.map(Time::as_millis));
        set(&mut options.timeouts.settle_grace_ms, timeouts.settle_grace.map(Time::as_millis));
        set(&mut options.max_calls, limits.calls);
        set(&mut options.watch.watchers, limits.watchers);
        set(&mut options.watch.transitions, limits.transitions);
        for (limit, value) in [
            (Limit::Open, limits.open),
            (Limit::Branches, limits.branches),
            (Limit::BranchesPerResource, limits.branches_per_resource),
            (Limit::Keys, limits.keys),
            (Limit::Sessions, limits.sessions),
        ] {
            set(options.rules.limit_mut(limit), value);
            options.configured_limits.extend(value.map(|_| limit));
        }
        set(&mut options.log.heartbeat, log.heartbeat);
        set(&mut options.log.election_min, log.election_min);
        set(&mut options.log.election_max, log.election_max);
        set(&mut options.log.snapshot_every, log.snapshot_every);
        set(&mut options.log.keep_entries, log.keep_entries);
        set(&mut history.keep, self.history.keep);
        set(&mut history.rows, self.history.rows);
        set(&mut history.bytes, self.history.bytes);
        set(&mut options.rules.retention_ms, retention.outcomes.map(Time::as_millis));
        set(&mut options.rules.max_lifetime_ms, retention.lifetime.map(Time::as_millis));
        set(&mut options.rules.longest_lifetime_ms, retention.longest_lifetime.map(Time::as_millis));
        set(&mut options.rules.max_skew_ms, retention.skew.map(Time::as_millis));
        set(&mut options.rules.key_retention_ms, retention.keys.map(Time::as_millis));
    }
}

/// Replaces a default if the configuration has a value.
fn set<T>(option: &mut T, value: Option<impl Into<T>>) {
    if let Some(value) = value {
        *option = value.into();
    }
}

#[cfg(test)]
mod tests;
