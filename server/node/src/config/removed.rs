//! Keys that earlier releases had. A node that ignored one would run with another value, so it names the replacement and stops.

use toml::{Table, Value};

/// By table, the times that were a number of milliseconds, in a key that ends with `_ms`.
const TIMES: [(&str, &[&str]); 3] = [
    ("timeouts", &["vote", "max_vote", "transaction", "grace", "settle_grace", "least_vote"]),
    ("log", &["heartbeat", "election_min", "election_max"]),
    ("retention", &["outcomes", "lifetime", "longest_lifetime", "skew", "keys"]),
];
const DATABASE_TIMES: &[&str] = &["sweep", "settle_after"];

pub(super) struct RemovedKey {
    pub(super) key: String,
    pub(super) remedy: String,
}

pub(super) fn find(config: &Table) -> Vec<RemovedKey> {
    let mut found = Vec::new();
    if config.contains_key("bare_error_details") {
        let remedy = "is removed: delete it, and update the clients of release 0.1.0".to_owned();
        found.push(RemovedKey { key: "bare_error_details".to_owned(), remedy });
    }
    for (path, keys) in TIMES {
        found.extend(config.get(path).into_iter().flat_map(|table| find_times(path, table, keys)));
    }
    for (name, table) in config.get("databases").and_then(Value::as_table).into_iter().flatten() {
        found.extend(find_times(&format!("databases.{name}"), table, DATABASE_TIMES));
    }
    found
}

fn find_times(path: &str, table: &Value, keys: &[&str]) -> Vec<RemovedKey> {
    let find = |key: &&str| {
        let value = table.get(format!("{key}_ms"))?;
        // The value of a variable is a text.
        let millis = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let remedy = format!("is removed: write {path}.{key} = \"{millis}ms\"");
        Some(RemovedKey { key: format!("{path}.{key}_ms"), remedy })
    };
    keys.iter().filter_map(find).collect()
}
