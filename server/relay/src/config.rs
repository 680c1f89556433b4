//! The configuration of a relay: a database and a broker.
//!
//! Connection strings may contain passwords. So they come from files of their own, and no error shows them.

use std::{
    fs,
    path::{Path, PathBuf},
};

use serde::Deserialize;
use thiserror::Error;
use verdict_client::with_causes;
use verdict_connect::{Secret, mysql, postgres};
use verdict_outbox::{
    mysql::mysql_async::Conn,
    postgres::tokio_postgres::Client,
    sqlite::{open_file, rusqlite::Connection},
};

use super::{OutboxError, broker::BrokerTable, cluster::WaitForEnd};

#[derive(Debug, Error)]
pub enum ConfigError {
    #[error("cannot read {}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{}: {problem}", path.display())]
    Invalid { path: PathBuf, problem: String },
}

/// The file, with paths relative to its folder.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    insecure: bool,
    database: DatabaseTable,
    broker: Option<BrokerTable>,
    wait_for_end: Option<WaitForEnd>,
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

pub(crate) struct RelayConfig {
    /// Connections to other machines without TLS are intended.
    pub(crate) insecure: bool,
    pub database: Database,
    pub(crate) broker: Option<BrokerTable>,
    pub(crate) wait_for_end: Option<WaitForEnd>,
}

#[derive(Clone)]
pub(crate) enum Database {
    Postgres(postgres::Connector),
    Mysql(mysql::Connector),
    Sqlite(PathBuf),
}

impl Database {
    pub(crate) fn unprotected_host(&self) -> Option<String> {
        match self {
            Self::Postgres(connector) => connector.unprotected_host(),
            Self::Mysql(connector) => connector.unprotected_host(),
            Self::Sqlite(_) => None,
        }
    }
}

pub(crate) fn load(path: &Path) -> Result<RelayConfig, ConfigError> {
    let File { insecure, database, broker, wait_for_end } =
        verdict_support::toml_file::parse(&read(path)?).map_err(|error| invalid(path, error))?;
    let secret = |file| Secret::File(folder(path).join(file));
    let database = match database {
        DatabaseTable::Postgres { dsn_file } => postgres::Connector::new(secret(dsn_file)).map(Database::Postgres),
        DatabaseTable::Mariadb { dsn_file } => mysql::Connector::new(secret(dsn_file)).map(Database::Mysql),
        DatabaseTable::Sqlite { path: file } => Ok(Database::Sqlite(folder(path).join(file))),
    };
    let database = database.map_err(|error| invalid(path, format!("database.dsn_file: {}", with_causes(&error))))?;
    broker.iter().try_for_each(BrokerTable::check).map_err(|problem| invalid(path, problem))?;
    Ok(RelayConfig { insecure, database, broker, wait_for_end })
}

pub(crate) fn folder(config: &Path) -> &Path {
    config.parent().unwrap_or(Path::new(""))
}

fn read(path: &Path) -> Result<String, ConfigError> {
    fs::read_to_string(path).map_err(|source| ConfigError::Read { path: path.to_owned(), source })
}

pub(crate) fn invalid(path: &Path, problem: impl Into<String>) -> ConfigError {
    ConfigError::Invalid { path: path.to_owned(), problem: problem.into() }
}

pub(crate) async fn connect_to_postgres(connector: &postgres::Connector) -> Result<Client, OutboxError> {
    connector.connect().await.map_err(|error| OutboxError::Connect(error.into()))
}

pub(crate) async fn connect_to_mysql(connector: &mysql::Connector) -> Result<Conn, OutboxError> {
    connector.connect().await.map_err(|error| OutboxError::Connect(error.into()))
}

pub(crate) fn open_sqlite(path: &Path) -> Result<Connection, OutboxError> {
    open_file(path).map_err(|error| OutboxError::Connect(error.into()))
}
