//! Database servers for the demo. Their programs must be installed. Their files are in the demo's folder, and they
//! listen on loopback, accept only TLS, and have a random password each.
//!
//! ```text
//!   Server::new ─▶ init ─▶ `Processes` starts it ─▶ wait_until_ready ─▶ create_tables ─▶ connect: bookings
//!                                                                                   └──▶ query: audit
//! ```

mod db_client;
mod rows;
mod tables;

use std::{collections::BTreeSet, error::Error, ops::Deref, path::Path};

use thiserror::Error;
use verdict_client::Verdict;
use verdict_testkit::database_server::{Access, DatabaseServer, Dbms, Product, ServerError};

pub(super) use self::{db_client::DbClient, tables::Inventory};
use super::{bookings::Line, services::Kind};

/// Connections besides those of the bookings: eight for the agent of each node, the rest for the demo itself.
const OTHER_CONNECTIONS: u16 = 40;

const DATABASE: &str = "bookings";
const USER: &str = "verdict";

#[derive(Debug, Error)]
#[error("cannot open the {dbms} database {}", kind.name())]
pub struct OpenError {
    dbms: Product,
    kind: Kind,
    #[source]
    source: Box<dyn Error + Send + Sync>,
}

/// A database server for one inventory.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) inventory: Inventory,
    server: DatabaseServer,
    /// Concurrent bookings, each with a connection.
    in_flight: u16,
}

impl Deref for Server {
    type Target = DatabaseServer;

    fn deref(&self) -> &DatabaseServer {
        &self.server
    }
}

impl Server {
    /// Finds the programs of the server. Creates no files yet.
    pub(super) fn new(
        inventory: Inventory,
        dbms: Product,
        folder: &Path,
        port: u16,
        in_flight: u16,
    ) -> Result<Self, ServerError> {
        let folder = folder.join(format!("{}.{}", inventory.kind().name(), dbms.name()));
        let password = format!("{:032x}", rand::random::<u128>());
        let access = Access::Login { user: USER, password, database: DATABASE };
        let connections = in_flight + OTHER_CONNECTIONS;
        let settings = match dbms.dbms() {
            Dbms::Postgres => vec![
                format!("max_connections={connections}"),
                format!("max_prepared_transactions={connections}"),
                "lock_timeout=5s".to_owned(),
            ],
            Dbms::Mariadb => vec![
                format!("max-connections={connections}"),
                "innodb-lock-wait-timeout=5".to_owned(),
                "innodb-buffer-pool-size=32M".to_owned(),
            ],
        };
        let mut server = DatabaseServer::of(dbms, folder, port, access, settings)?;
        server.require_tls();
        Ok(Self { inventory, server, in_flight })
    }

    /// Creates the tables, and the trips or customers of these bookings.
    pub(super) async fn create_tables(&self, lines: &[Line]) -> Result<(), ServerError> {
        self.create_database().await?;
        let tables = self.inventory.tables();
        for statement in tables.schema {
            self.query(statement).await?;
        }
        let keys: BTreeSet<&str> = lines.iter().map(|line| self.inventory.key(&line.order)).collect();
        let opening = i64::from(self.inventory.kind().opening());
        let rows: Vec<(String, i64)> = keys.into_iter().map(|key| (key.to_owned(), opening)).collect();
        match self.dbms {
            Dbms::Postgres => {
                let inserted = rows::insert_into_postgres(&self.url(), tables.insert_inventory, rows).await;
                inserted.map_err(|error| self.query_error(error))
            }
            Dbms::Mariadb => {
                let inserted = rows::insert_into_mariadb(&self.url(), tables.insert_inventory, rows).await;
                inserted.map_err(|error| self.query_error(error))
            }
        }
    }

    /// Opens the database for bookings. The cluster must have a leader.
    pub(super) async fn connect(&self, verdict: &Verdict) -> Result<DbClient, OpenError> {
        let dsn = self.url();
        let connections = usize::from(self.in_flight);
        let client = DbClient::connect(self.dbms, self.inventory, verdict, &dsn, connections).await;
        client.map_err(|source| OpenError { dbms: self.product, kind: self.inventory.kind(), source })
    }

    /// Such as 15.13.
    pub(super) async fn version(&self) -> Result<String, ServerError> {
        let rows = match self.dbms {
            Dbms::Postgres => self.query("SHOW server_version").await?,
            Dbms::Mariadb => self.query("SELECT version()").await?,
        };
        let text = rows.into_iter().flatten().next().unwrap_or_default();
        Ok(text.split([' ', '-']).next().unwrap_or_default().to_owned())
    }

    /// The number of all prepared transactions, not only those of the demo.
    pub(super) async fn count_prepared(&self) -> Result<u64, ServerError> {
        let rows = match self.dbms {
            Dbms::Postgres => self.query("SELECT gid FROM pg_prepared_xacts").await?,
            Dbms::Mariadb => self.query("XA RECOVER").await?,
        };
        Ok(rows.len() as u64)
    }
}
