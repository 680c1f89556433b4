//! The database resources of a node: `[databases]`.
//!
//! A connection string may contain a password. So it comes from a file of its own or from the environment, and no error
//! or log line shows it.

use std::{collections::BTreeMap, error::Error, fs, num::NonZeroUsize, path::Path, sync::Arc};

use serde::Deserialize;
use verdict_connect::Secret;
use verdict_engine::DatabaseOptions;
use verdict_participant::{mysql, postgres, xa::XaDatabase};
use verdict_protocol::ResourceName;

use super::{
    set,
    sources::{self, ConfigError, Sources},
    values::Time,
};

/// Connections of one node to one database.
const DEFAULT_CONNECTIONS: usize = 8;
/// Ten times what a PostgreSQL server accepts by default.
const MAX_CONNECTIONS: usize = 1_000;

/// The keys of one database. It has no debug output, because `dsn` may contain a password.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Database {
    dsn: Option<String>,
    dsn_file: Option<String>,
    connections: Option<NonZeroUsize>,
    sweep: Option<Time>,
    settle_after: Option<Time>,
    identity: Option<String>,
}

/// Reads only the connection strings of a node's file, so it needs none of the node's keys.
pub fn load_connection_strings(path: &Path) -> Result<BTreeMap<String, Secret>, ConfigError> {
    let (settings, _) = sources::read(path, sources::environment())?;
    let folder = path.parent().unwrap_or(Path::new(""));
    let secret = |it: Database| it.dsn.map(Secret::Text).or(it.dsn_file.map(|file| Secret::File(folder.join(file))));
    Ok(settings.databases.into_iter().filter_map(|(name, database)| Some((name, secret(database)?))).collect())
}

impl Database {
    /// Creates the pool, without connecting yet. `dbms` is the value in `[resources]`: postgres, mariadb or mysql. A
    /// relative `dsn_file` starts at `folder`.
    pub(super) fn open(
        self,
        resource: &ResourceName,
        dbms: &str,
        sources: &Sources,
        folder: &Path,
        insecure: bool,
    ) -> Result<(DatabaseOptions, Arc<dyn XaDatabase>), ConfigError> {
        let name = resource.to_string();
        let key = |key: &str| format!("databases.{name}.{key}");
        let invalid = |last: &str, problem: String| Err(sources.error(&key(last), problem));
        let variable = format!("VERDICT_DATABASES__{}__DSN", name.to_ascii_uppercase());
        let (source, dsn) = match (self.dsn, self.dsn_file) {
            (Some(_), _) if !sources.variables.contains_key(&key("dsn")) => {
                let problem = format!(
                    "may contain a password and is not allowed in this file: write it to another file and set \
                     dsn_file to that file's name, or set {variable}"
                );
                return invalid("dsn", problem);
            }
            (Some(_), Some(_)) => return invalid("dsn", "is set together with dsn_file: remove one of them".into()),
            (Some(dsn), None) => (key("dsn"), Secret::Text(dsn)),
            (None, Some(file)) => match fs::read_to_string(folder.join(&file)) {
                Ok(_) => (key("dsn_file"), Secret::File(folder.join(file))),
                Err(error) => {
                    let path = verdict_protocol::without_url_secrets(&folder.join(file).to_string_lossy());
                    return invalid("dsn_file", format!("{path} cannot be read: {error}"));
                }
            },
            (None, None) => {
                let hint = format!("write the name of a file with the connection string in it, or set {variable}");
                return invalid("dsn_file", format!("is missing: {hint}"));
            }
        };
        let connections = self.connections.map_or(DEFAULT_CONNECTIONS, NonZeroUsize::get);
        if connections > MAX_CONNECTIONS {
            return invalid("connections", format!("must be from 1 to {MAX_CONNECTIONS}, but it is {connections}"));
        }
        let database = if dbms == "postgres" {
            open_postgres(resource, dsn, connections, insecure)
        } else {
            let (length, max) = (name.len(), mysql::MAX_RESOURCE);
            if length > max {
                let problem =
                    format!("must have at most {max} bytes to fit into an XA transaction name, but it has {length}");
                return Err(sources.error(&format!("resources.{name}"), problem));
            }
            open_mysql(resource, dsn, connections, insecure)
        };
        let database = database.map_err(|error| sources.error(&source, error))?;
        let mut options = DatabaseOptions { identity: self.identity, ..DatabaseOptions::default() };
        set(&mut options.sweep_every, self.sweep);
        set(&mut options.settle_after, self.settle_after);
        Ok((options, database))
    }
}

type Opened = Result<Arc<dyn XaDatabase>, Box<dyn Error>>;

fn open_postgres(resource: &ResourceName, dsn: Secret, connections: usize, insecure: bool) -> Opened {
    let mut connector = postgres::Connector::new(dsn)?;
    if !insecure {
        refuse_unprotected(connector.unprotected_host(), "sslmode=verify-full")?;
        connector = connector.refusing_unprotected_hosts();
    }
    Ok(Arc::new(postgres::Database::with_connector(resource.clone(), connector, connections)?))
}

fn open_mysql(resource: &ResourceName, url: Secret, connections: usize, insecure: bool) -> Opened {
    let mut connector = mysql::Connector::new(url)?;
    if !insecure {
        refuse_unprotected(connector.unprotected_host(), "ssl-mode=VERIFY_IDENTITY")?;
        connector = connector.refusing_unprotected_hosts();
    }
    Ok(Arc::new(mysql::Database::with_pool(resource.clone(), mysql::pool_with(connector, connections)?)))
}

fn refuse_unprotected(host: Option<String>, remedy: &str) -> Result<(), String> {
    let Some(host) = host else { return Ok(()) };
    Err(format!(
        "{host} is not on this machine, and traffic to it may not be encrypted: add {remedy}, or set insecure = true \
         at the top of the file if you trust everybody on this node's networks"
    ))
}
