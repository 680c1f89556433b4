//! Reads the configuration file and the environment, and knows for error messages where each value comes from.
//!
//! A variable `VERDICT_<KEY>`, in capitals, overrides the key in the file. Two underscores stand between a table and
//! its key: `VERDICT_TIMEOUTS__VOTE` sets `timeouts.vote`, `VERDICT_DATABASES__SHOP__DSN` sets `databases.shop.dsn`. A
//! variable for an unknown key is an error, like an unknown key in the file.

use std::{collections::BTreeMap, fmt::Display, fs, path::Path};

use serde::Deserialize;
use thiserror::Error;
use toml::{Table, Value};
use verdict_support::toml_file;

use super::{Settings, removed};

/// An error in the configuration: the file or variable, the key, and what to do.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct ConfigError(String);

/// Variables with the prefix that are command-line options, not keys. Nor are those of the tests, `VERDICT_TEST_…`.
const COMMAND_LINE_VARIABLES: [&str; 12] = [
    "VERDICT_BINARY",
    "VERDICT_CA",
    "VERDICT_CERT",
    "VERDICT_CONFIG",
    "VERDICT_CONTEXT",
    "VERDICT_KEY",
    "VERDICT_LOG",
    "VERDICT_LOG_FORMAT",
    "VERDICT_NODES",
    "VERDICT_RELAY_CONFIG",
    "VERDICT_SERVER_NAME",
    "VERDICT_TOKEN",
];

pub(super) struct Sources {
    file: String,
    /// The variable that set a key, by the key.
    pub(super) variables: BTreeMap<String, String>,
}

impl Sources {
    /// An error about a key that names the source of its value.
    pub(super) fn error(&self, key: &str, problem: impl Display) -> ConfigError {
        ConfigError(format!("{}: {key}: {problem}", self.variables.get(key).unwrap_or(&self.file)))
    }
}

pub(super) fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.to_string_lossy().into_owned())))
}

pub(super) fn read(
    path: &Path,
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<(Settings, Sources), ConfigError> {
    let file = path.display().to_string();
    let text = fs::read_to_string(path).map_err(|error| ConfigError(format!("{file}: cannot be read: {error}")))?;
    let mut table = toml_file::parse(&text).map_err(|error| ConfigError(format!("{file}: invalid TOML: {error}")))?;
    let mut sources = Sources { file, variables: BTreeMap::new() };
    for (name, text) in environment {
        let Some(key) = name.strip_prefix("VERDICT_") else { continue };
        // Kubernetes sets such variables for each service whose name starts with "verdict".
        let is_service_link = key.ends_with("SERVICE_HOST") || key.split('_').any(|word| word == "PORT");
        if COMMAND_LINE_VARIABLES.contains(&name.as_str()) || is_service_link || key.starts_with("TEST_") {
            continue;
        }
        let key = key.to_ascii_lowercase();
        // A database's name may contain two underscores too.
        let named = key.split_once("__").filter(|(table, _)| ["databases", "web"].contains(table));
        let key = match named.and_then(|(table, rest)| Some((table, rest.rsplit_once("__")?))) {
            Some((table, (name, key))) => vec![table, name, key],
            None => key.splitn(2, "__").collect(),
        };
        let parse_alone = |value: &Value| {
            let mut table = Table::new();
            insert(&mut table, &key, value.clone());
            // The other keys of its table may come from the file or from other variables.
            parse(table)
                .map(drop)
                .or_else(|error| if error.1.starts_with("missing field") { Ok(()) } else { Err(error) })
        };
        // The text stands for a number or a boolean only where the key takes one.
        let value = text.parse().map(Value::Integer).or_else(|_| text.parse().map(Value::Boolean)).ok();
        let list = || Value::Array(text.split_terminator(',').map(|item| item.trim().into()).collect());
        let value = if key == ["join"] || key == ["http_hosts"] { Some(list()) } else { value };
        let value = value.filter(|value| parse_alone(value).is_ok()).unwrap_or(Value::String(text));
        parse_alone(&value).map_err(|(key, problem)| ConfigError(format!("{name}: {key}: {problem}")))?;
        insert(&mut table, &key, value);
        sources.variables.insert(key.join("."), name);
    }
    let settings = parse(table).map_err(|(key, problem)| sources.error(&key, problem))?;
    Ok((settings, sources))
}

/// Sets a key and creates its tables. A value in place of a table stays: `parse` refuses it.
fn insert(table: &mut Table, key: &[&str], value: Value) {
    if let [name, rest @ ..] = key {
        if rest.is_empty() {
            table.insert((*name).to_owned(), value);
        } else if let Value::Table(table) = table.entry(*name).or_insert_with(|| Value::Table(Table::new())) {
            insert(table, rest, value);
        }
    }
}

/// An error is the key and its problem.
fn parse(table: Table) -> Result<Settings, (String, String)> {
    if let Some((first, others)) = removed::find(&table).split_first() {
        let others: String = others.iter().map(|other| format!("; {}: {}", other.key, other.remedy)).collect();
        return Err((first.key.clone(), format!("{}{others}", first.remedy)));
    }
    Settings::deserialize(table).map_err(|error| {
        // The path to the value is only in the text, as its last line.
        let text = error.to_string();
        let path = text.trim_end().rsplit_once("\nin `").map_or("", |(_, path)| path.trim_end_matches('`'));
        let message = error.message();
        let unknown = message.strip_prefix("unknown field `").and_then(|rest| rest.split_once("`, expected "));
        if let Some((name, valid)) = unknown {
            let key = if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
            return (key, format!("unknown key, expected {valid}: correct its name or remove it"));
        }
        let problem = match message.rsplit_once(", expected ") {
            Some((found, "a boolean")) => format!("{found}, expected true or false"),
            Some((found, "u64")) => format!("{found}, expected a whole number, not below 0"),
            Some((found, "a nonzero u64" | "a nonzero usize")) => format!("{found}, expected a whole number above 0"),
            // The value is not shown, because it may be a misplaced connection string.
            Some((_, expected)) if expected == "a map" || expected.starts_with("struct ") => {
                format!("is a table: write [{path}] and its keys below")
            }
            _ => message.to_owned(),
        };
        (path.to_owned(), problem)
    })
}
