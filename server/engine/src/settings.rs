//! The settings of the cluster as a TOML document, which admins read and change.
//!
//! ```toml
//! blocked = ["client/old-checkout"]
//!
//! [limits]
//! open = 100000
//!
//! [resources]
//! wallet = "https://wallet.example.org:7500"
//!
//! [tenants.shop]
//! clients = ["checkout"]
//! resources = ["wallet"]
//! open = 10000
//!
//! [tokens.anna]
//! role = "operator"
//! sha256 = "…"
//! ```

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use toml::{Table, Value};
pub use verdict_protocol::parse_duration;
use verdict_protocol::{
    Caller, Endpoint, Limit, ResourceKind, ResourceName, Role, Rules, Settings, Tenant, TenantName, Timeouts, Token,
    format_duration,
};

use crate::{
    address::{is_loopback, parse_endpoint},
    toml_depth::check_depth,
};

/// The longest document, in bytes.
const MAX_DOCUMENT: usize = 512 << 10;
const MAX_TOKEN_NAME: usize = 128;
const MAX_ADDRESS: usize = 4 << 10;

/// The address of a database whose identity an operator has confirmed.
#[must_use]
pub fn database_address(identity: &str) -> String {
    format!("{}:{identity}", ResourceKind::DATABASE.name())
}

/// The clients that may serve a resource with the address `xa` or `xa:CLIENT,CLIENT`. None for other addresses.
///
/// Such a resource is a stream whose prepared branches the leader lists and settles, as it does for a database.
pub fn xa_clients(address: &str) -> Option<impl Iterator<Item = &str>> {
    ResourceKind::parse(address).xa_clients()
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Document {
    #[serde(skip_serializing_if = "Option::is_none")]
    blocked: Option<BTreeSet<Caller>>,
    limits: BTreeMap<String, u64>,
    retention: BTreeMap<String, String>,
    timeouts: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    resources: Option<BTreeMap<ResourceName, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tenants: Option<BTreeMap<TenantName, TenantTable>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tokens: Option<BTreeMap<String, TokenTable>>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct TenantTable {
    clients: BTreeSet<String>,
    resources: BTreeSet<ResourceName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    calls: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    calls_per_second: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    open: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    branches_per_resource: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sessions: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenTable {
    role: Role,
    sha256: String,
}

/// The times in the table `retention`, as a node's configuration has them.
fn retention(rules: &mut Rules) -> [(&'static str, &mut u64); 5] {
    [
        ("outcomes", &mut rules.retention_ms),
        ("lifetime", &mut rules.max_lifetime_ms),
        ("longest_lifetime", &mut rules.longest_lifetime_ms),
        ("skew", &mut rules.max_skew_ms),
        ("keys", &mut rules.key_retention_ms),
    ]
}

/// The times in the table `timeouts`.
fn timeouts(timeouts: &mut Timeouts) -> [(&'static str, &mut u64); 6] {
    [
        ("vote", &mut timeouts.vote_ms),
        ("max_vote", &mut timeouts.max_vote_ms),
        ("transaction", &mut timeouts.transaction_ms),
        ("least_vote", &mut timeouts.least_vote_ms),
        ("grace", &mut timeouts.grace_ms),
        ("settle_grace", &mut timeouts.settle_grace_ms),
    ]
}

/// Writes times as a table.
fn write_times<const N: usize>(times: [(&'static str, &mut u64); N]) -> BTreeMap<String, String> {
    times.map(|(name, millis)| (name.to_owned(), format_duration(*millis))).into()
}

/// Changes the times that a table names.
fn read_times<const N: usize>(
    table: &str,
    texts: BTreeMap<String, String>,
    mut times: [(&'static str, &mut u64); N],
) -> Result<(), String> {
    for (name, text) in texts {
        let Some((_, millis)) = times.iter_mut().find(|(known, _)| *known == name) else {
            return Err(format!("{table}.{name}: there are only {}", times.map(|(name, _)| name).join(", ")));
        };
        **millis = parse_duration(&text).map(crate::millis).map_err(|hint| format!("{table}.{name}: {hint}"))?;
    }
    Ok(())
}

/// Writes all settings as a TOML document.
#[must_use]
pub fn to_toml(settings: &Settings) -> String {
    let mut rules = settings.rules;
    let mut times = settings.timeouts;
    let tenant = |tenant: &Tenant| {
        let quota = |limit| tenant.quotas.get(&limit).copied();
        TenantTable {
            clients: tenant.clients.clone(),
            resources: tenant.resources.clone(),
            calls: tenant.max_calls,
            calls_per_second: tenant.max_calls_per_second,
            open: quota(Limit::Open),
            branches_per_resource: quota(Limit::BranchesPerResource),
            keys: quota(Limit::Keys),
            sessions: quota(Limit::Sessions),
        }
    };
    let token = |token: &Token| TokenTable { role: token.role, sha256: hex::encode(token.sha256) };
    let document = Document {
        blocked: Some(settings.blocked.clone()),
        limits: Limit::ALL.map(|limit| (limit.name().to_owned(), rules.limit(limit))).into(),
        retention: write_times(retention(&mut rules)),
        timeouts: write_times(timeouts(&mut times)),
        resources: Some(settings.resources.clone()),
        tenants: Some(settings.tenants.iter().map(|(name, settings)| (name.clone(), tenant(settings))).collect()),
        tokens: Some(settings.tokens.iter().map(|(name, settings)| (name.clone(), token(settings))).collect()),
    };
    toml::to_string(&document).expect("all keys are text")
}

/// Reads a TOML document. Tables that it does not have stay as in `base`, and so do limits and times that it does not name.
///
/// # Errors
/// A sentence that names the key and what is wrong with it.
pub fn from_toml(text: &str, base: &Settings) -> Result<Settings, String> {
    // Settings that an earlier release let grow beyond the limit can still be applied, and reduced.
    let allowed = MAX_DOCUMENT.max(to_toml(base).len());
    if text.len() > allowed {
        return Err(format!("the settings have {} bytes, and can have {MAX_DOCUMENT}", text.len()));
    }
    check_depth(text).map_err(|problem| format!("the file of settings is refused: {problem}"))?;
    let document: Document = toml::from_str(text).map_err(|error| error.to_string())?;
    let mut settings = base.clone();
    for (name, value) in document.limits {
        let limit = Limit::from_name(&name).ok_or_else(|| {
            let known = Limit::ALL.map(Limit::name).join(", ");
            format!(
                "limits.{name}: the cluster has the limits {known}; others belong to the configuration of each node"
            )
        })?;
        *settings.rules.limit_mut(limit) = value;
    }
    read_times("retention", document.retention, retention(&mut settings.rules))?;
    read_times("timeouts", document.timeouts, timeouts(&mut settings.timeouts))?;
    settings.timeouts.check().map_err(|(name, problem)| format!("timeouts.{name}: {problem}"))?;
    if settings.rules.longest_lifetime_ms < settings.rules.max_lifetime_ms {
        return Err("retention.longest_lifetime: must be at least retention.lifetime".to_owned());
    }
    if let Some(blocked) = document.blocked {
        settings.blocked = blocked;
    }
    if let Some(resources) = document.resources {
        settings.resources = resources;
    }
    if let Some(tenants) = document.tenants {
        settings.tenants = tenants.into_iter().map(|(name, table)| (name, table.into())).collect();
    }
    if let Some(tokens) = document.tokens {
        let token = |(name, table): (String, TokenTable)| match table.read(&name) {
            Ok(token) => Ok((name, token)),
            Err(problem) => Err(format!("tokens.{name}: {problem}")),
        };
        settings.tokens = tokens.into_iter().map(token).collect::<Result<_, _>>()?;
    }
    check_tenants(&settings)?;
    check_new_lengths(&settings, base)?;
    // A document may hold only some tables. All of them together must fit into one too, or they could not be applied again.
    let whole = to_toml(&settings).len();
    if whole > allowed {
        return Err(format!("all settings together would have {whole} bytes, and can have {MAX_DOCUMENT}"));
    }
    Ok(settings)
}

/// What `base` has already stays valid.
fn check_new_lengths(settings: &Settings, base: &Settings) -> Result<(), String> {
    let mut new_tokens = settings.tokens.keys().filter(|name| !base.tokens.contains_key(*name));
    if let Some(name) = new_tokens.find(|name| name.len() > MAX_TOKEN_NAME) {
        return Err(format!("tokens: a name has {} bytes, and can have {MAX_TOKEN_NAME}", name.len()));
    }
    let mut new_addresses = settings.resources.iter().filter(|(name, it)| base.resources.get(*name) != Some(*it));
    if let Some((name, address)) = new_addresses.find(|(_, address)| address.len() > MAX_ADDRESS) {
        return Err(format!("resources.{name}: the address has {} bytes, and can have {MAX_ADDRESS}", address.len()));
    }
    Ok(())
}

fn check_tenants(settings: &Settings) -> Result<(), String> {
    let mut owners = BTreeMap::new();
    for (name, tenant) in &settings.tenants {
        if let Some(resource) = tenant.resources.iter().find(|resource| !settings.resources.contains_key(*resource)) {
            return Err(format!("tenants.{name}.resources: there is no resource {resource}"));
        }
        for client in &tenant.clients {
            if let Some(other) = owners.insert(client, name) {
                return Err(format!("tenants.{name}.clients: {client} belongs to tenant {other} already"));
            }
        }
    }
    Ok(())
}

/// Checks the address of a participant. Traffic beyond this machine has to be encrypted, unless plaintext is allowed.
pub(crate) fn check_address(address: &str, has_tls: bool, allow_plaintext: bool) -> Result<(), String> {
    if !ResourceKind::parse(address).has_endpoint() {
        return Ok(());
    }
    let host = parse_endpoint(address).map_err(|_| {
        let address = verdict_protocol::without_url_secrets(address);
        format!(
            "{address:?} is no address: write http://host:port for gRPC, http+json://host:port/path for JSON (https with TLS), \
             stream if the participant connects to the cluster, database, xa, web, signal or timer"
        )
    })?;
    match Endpoint::parse(address).uses_tls() {
        true if !has_tls => Err("https needs certificates: see docs/security.md".to_owned()),
        false if !allow_plaintext && !is_loopback(host) => Err(format!(
            "traffic to {host} would not be encrypted: write https://, or set insecure = true in the configuration of each node"
        )),
        true | false => Ok(()),
    }
}

/// Lists the differences between two settings, for people.
#[must_use]
pub fn changes(old: &Settings, new: &Settings) -> Vec<String> {
    let flat = |settings: &Settings| {
        let mut values = BTreeMap::new();
        flatten(&mut values, "", Value::Table(to_toml(settings).parse::<Table>().unwrap_or_default()));
        values
    };
    let (old, new) = (flat(old), flat(new));
    let keys: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let change = |key: &String| match (old.get(key), new.get(key)) {
        (Some(before), Some(after)) if before != after => Some(format!("{key}: {before} is now {after}")),
        (None, Some(after)) => Some(format!("{key}: {after} is new")),
        (Some(before), None) => Some(format!("{key}: {before} is removed")),
        (Some(_), Some(_)) | (None, None) => None,
    };
    keys.into_iter().filter_map(change).collect()
}

/// Lists the values of a document by their whole key, such as `tenants.shop.open`.
fn flatten(values: &mut BTreeMap<String, String>, key: &str, value: Value) {
    match value {
        Value::Table(table) => {
            for (name, value) in table {
                let key = if key.is_empty() { name } else { format!("{key}.{name}") };
                flatten(values, &key, value);
            }
        }
        // A hash tells people nothing.
        _ if key.ends_with(".sha256") => {}
        value => drop(values.insert(key.to_owned(), value.to_string())),
    }
}

impl From<TenantTable> for Tenant {
    fn from(table: TenantTable) -> Self {
        let TenantTable { clients, resources, calls, calls_per_second, open, branches_per_resource, keys, sessions } =
            table;
        let quotas = [
            (Limit::Open, open),
            (Limit::BranchesPerResource, branches_per_resource),
            (Limit::Keys, keys),
            (Limit::Sessions, sessions),
        ];
        let quotas = quotas.into_iter().filter_map(|(limit, value)| Some((limit, value?))).collect();
        Self { clients, resources, quotas, max_calls: calls, max_calls_per_second: calls_per_second }
    }
}

impl TokenTable {
    fn read(self, name: &str) -> Result<Token, String> {
        let is_valid = |char: char| char.is_ascii_alphanumeric() || "-.".contains(char);
        if name.is_empty() || !name.chars().all(is_valid) {
            return Err("a token's name has letters, digits, hyphens and dots".to_owned());
        }
        if self.role == Role::Node {
            return Err("a node needs a certificate".to_owned());
        }
        let sha256 = hex::FromHex::from_hex(&self.sha256).ok().ok_or("sha256: write 64 hexadecimal digits")?;
        Ok(Token { role: self.role, sha256 })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use std::time::Duration;

    use super::*;

    const DOCUMENT: &str = r#"
        blocked = ["client/old"]
        [limits]
        keys = 7
        [retention]
        outcomes = "2h"
        [resources]
        wallet = "http://127.0.0.1:7500"
        seats = "stream"
        [tenants.shop]
        clients = ["checkout"]
        resources = ["wallet"]
        open = 10
        calls_per_second = 50
        [timeouts]
        vote = "3s"
        [tokens.anna]
        role = "operator"
        sha256 = "00000000000000000000000000000000000000000000000000000000000000ff"
    "#;

    #[test]
    fn a_document_is_read_as_it_is_written_and_leaves_the_rest_as_it_was() {
        let base = Settings::default();
        let settings = from_toml(DOCUMENT, &base).unwrap();
        assert_eq!((settings.rules.max_keys, settings.rules.max_open), (7, base.rules.max_open));
        assert_eq!((settings.timeouts.vote_ms, settings.timeouts.grace_ms), (3_000, base.timeouts.grace_ms));
        assert_eq!(from_toml(&to_toml(&settings), &base).unwrap(), settings);
        assert_eq!(from_toml("", &settings).unwrap(), settings);
        let without = from_toml("[resources]\nseats = \"stream\"\n[tenants]", &settings).unwrap();
        assert_eq!((without.resources.len(), without.tenants.len(), without.tokens.len()), (1, 0, 1));
        let changes = changes(&settings, &without);
        assert!(changes.contains(&"resources.wallet: \"http://127.0.0.1:7500\" is removed".to_owned()), "{changes:?}");
        assert!(changes.contains(&"tenants.shop.open: 10 is removed".to_owned()), "{changes:?}");
        assert!(!changes.iter().any(|change| change.contains("tokens")), "{changes:?}");
    }

    #[test]
    fn an_invalid_document_is_refused_with_its_key() {
        for (text, problem) in [
            ("[limits]\nopne = 5", "limits.opne"),
            ("[retention]\nskew = \"5\"", "retention.skew: write a number and its unit"),
            ("[retention]\nlifetime = \"30d\"", "retention.longest_lifetime"),
            ("[timeouts]\ngrace = \"5s\"", "timeouts.grace: must be above timeouts.max_vote"),
            ("[tenants.shop]\nresources = [\"wallet\"]", "there is no resource wallet"),
            ("[tenants.a]\nclients = [\"x\"]\n[tenants.b]\nclients = [\"x\"]", "belongs to tenant a already"),
            ("blocked = [\"checkout\"]", "client/checkout"),
            ("[tokens.ci]\nrole = \"node\"\nsha256 = \"\"", "needs a certificate"),
            ("[tokens.ci]\nrole = \"admin\"\nsha256 = \"12\"", "64 hexadecimal digits"),
            ("[token.ci]", "unknown field"),
        ] {
            let error = from_toml(text, &Settings::default()).unwrap_err();
            assert!(error.contains(problem), "{text}: {error}");
        }
    }

    #[test]
    fn traffic_beyond_this_machine_is_encrypted() {
        for address in ["stream", "database", "http://127.0.0.1:1", "https://10.0.0.1:1"] {
            assert_eq!(check_address(address, true, false), Ok(()), "{address}");
        }
        assert!(check_address("http://10.0.0.1:1", true, false).unwrap_err().contains("insecure"));
        assert_eq!(check_address("http://10.0.0.1:1", false, true), Ok(()));
        assert!(check_address("https://10.0.0.1:1", false, false).is_err());
        assert!(check_address("postgres", true, true).is_err());
    }

    #[test]
    fn times_have_units() {
        for (text, millis) in
            [("500ms", 500), ("90s", 90_000), ("2m", 120_000), ("36h", 129_600_000), ("7d", 604_800_000)]
        {
            assert_eq!(
                (parse_duration(text), format_duration(millis)),
                (Ok(Duration::from_millis(millis)), text.to_owned())
            );
        }
        assert_eq!(format_duration(0), "0ms");
        assert!(["5", "s", "5w", ""].iter().all(|text| parse_duration(text).is_err()));
    }
}
