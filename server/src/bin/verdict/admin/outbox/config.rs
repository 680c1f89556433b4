//! The configuration of a relay: a database and a broker.
//!
//! Connection strings may contain passwords. So they come from files of their own, and no error shows them.

use std::{
    fs,
    path::{Path, PathBuf},
};

use serde::Deserialize;
use thiserror::Error;
use verdict_client::{Options, Verdict};
use verdict_outbox::{
    mysql::mysql_async::{Conn, Opts},
    postgres::tokio_postgres::{self, Client, NoTls},
    sqlite::{open_file, rusqlite::Connection},
};

use super::OutboxError;

#[derive(Debug, Error)]
pub(crate) enum ConfigError {
    #[error("cannot read {}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{}: {problem}", path.display())]
    Invalid { path: PathBuf, problem: String },
}

/// The file, with paths relative to its folder.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    database: DatabaseTable,
    broker: Option<BrokerTable>,
    wait_for_end: Option<WaitForEnd>,
}

/// Events wait until their Verdict transaction has ended.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WaitForEnd {
    nodes: Vec<String>,
}

#[derive(Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase", deny_unknown_fields)]
enum DatabaseTable {
    Postgres {
        dsn_file: PathBuf,
    },
    #[serde(alias = "mysql")]
    Mariadb {
        dsn_file: PathBuf,
    },
    Sqlite {
        path: PathBuf,
    },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BrokerTable {
    kind: BrokerKind,
    url_file: PathBuf,
    name: String,
    #[serde(default)]
    drop_unroutable: bool,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum BrokerKind {
    Nats,
    RabbitMq,
    Redis,
    Kafka,
}

pub(crate) struct RelayConfig {
    pub(crate) database: Database,
    pub(crate) broker: Option<Broker>,
    /// Where to ask whether transactions have ended.
    pub(crate) cluster: Option<Verdict>,
}

pub(crate) enum Database {
    Postgres(Box<tokio_postgres::Config>),
    Mysql(Opts),
    Sqlite(PathBuf),
}

pub(crate) struct Broker {
    pub(crate) kind: BrokerKind,
    pub(crate) url: String,
    /// Begins the names of all streams or topics. In RabbitMQ, the exchange.
    pub(crate) name: String,
    pub(crate) drop_unroutable: bool,
}

pub(crate) fn load(path: &Path) -> Result<RelayConfig, ConfigError> {
    let file: File = toml::from_str(&read(path)?).map_err(|error| invalid(path, error.to_string().trim_end()))?;
    let folder = path.parent().unwrap_or(Path::new(""));
    let secret = |file: &Path| Ok((folder.join(file), read(&folder.join(file))?.trim().to_owned()));
    let database = match file.database {
        DatabaseTable::Postgres { dsn_file } => {
            let (path, dsn): (_, String) = secret(&dsn_file)?;
            let example = "is no connection string of PostgreSQL: write host=… user=… dbname=…";
            Database::Postgres(Box::new(dsn.parse().map_err(|_| invalid(&path, example))?))
        }
        DatabaseTable::Mariadb { dsn_file } => {
            let (path, dsn): (_, String) = secret(&dsn_file)?;
            let example = "is no URL of MariaDB or MySQL: write mysql://user:password@host/database";
            Database::Mysql(Opts::from_url(&dsn).map_err(|_| invalid(&path, example))?)
        }
        DatabaseTable::Sqlite { path } => Database::Sqlite(folder.join(path)),
    };
    let broker = match file.broker {
        Some(BrokerTable { kind, url_file, name, drop_unroutable }) => {
            if name.is_empty() || name.contains(|char: char| char.is_whitespace() || ".*>".contains(char)) {
                return Err(invalid(path, "broker.name: must have no spaces, dots and wildcards"));
            }
            if drop_unroutable && !matches!(kind, BrokerKind::RabbitMq) {
                return Err(invalid(path, "broker.drop_unroutable: only RabbitMQ has this setting"));
            }
            Some(Broker { kind, url: secret(&url_file)?.1, name, drop_unroutable })
        }
        None => None,
    };
    let cluster = match file.wait_for_end {
        Some(WaitForEnd { nodes }) => {
            let options = Options::new(nodes);
            Some(Verdict::new(options).map_err(|error| invalid(path, format!("wait_for_end.nodes: {error}")))?)
        }
        None => None,
    };
    Ok(RelayConfig { database, broker, cluster })
}

fn read(path: &Path) -> Result<String, ConfigError> {
    fs::read_to_string(path).map_err(|source| ConfigError::Read { path: path.to_owned(), source })
}

pub(crate) fn invalid(path: &Path, problem: impl Into<String>) -> ConfigError {
    ConfigError::Invalid { path: path.to_owned(), problem: problem.into() }
}

pub(crate) async fn connect_to_postgres(config: &tokio_postgres::Config) -> Result<Client, OutboxError> {
    let (client, connection) = config.connect(NoTls).await.map_err(|error| OutboxError::Connect(error.into()))?;
    tokio::spawn(connection);
    Ok(client)
}

pub(crate) async fn connect_to_mysql(options: Opts) -> Result<Conn, OutboxError> {
    Conn::new(options).await.map_err(|error| OutboxError::Connect(error.into()))
}

pub(crate) fn open_sqlite(path: &Path) -> Result<Connection, OutboxError> {
    open_file(path).map_err(|error| OutboxError::Connect(error.into()))
}
