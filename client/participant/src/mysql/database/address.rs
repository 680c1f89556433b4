//! Implements [`Address`] for MariaDB and MySQL.

use verdict_connect::{ReplacedServers, mysql::Connector};

use super::Database;
use crate::{
    NotAnswered,
    driver::mysql::{finishing::with_timeout, location},
    mysql::identity,
    xa::{
        address::Address,
        failovers::{Failovers as _, ServerMark},
    },
};

/// None if it reaches no server that takes writes.
async fn log_in(connector: &Connector) -> Option<ServerMark> {
    let mut connection = connector.connect().await.ok()?;
    let found = identity::read(&mut connection).await;
    // The server would log a connection that is only dropped as aborted.
    drop(connection.disconnect().await);
    found.ok().filter(|found| !found.is_read_only).map(|found| found.server)
}

#[tonic::async_trait]
impl Address for Database {
    fn skip_servers(&self, names: Vec<String>) {
        if let Some(connector) = self.pool.connector() {
            connector.skip_servers(ReplacedServers { name_query: format!("SELECT {}", location::SERVER), names });
        }
    }

    async fn follow(&self) -> Result<(), NotAnswered> {
        let Some(connector) = self.pool.connector() else { return Ok(()) };
        let no_primary = || NotAnswered::unavailable(format!("{}: a new connection reaches no primary", self.resource));
        let reached = with_timeout(async { log_in(connector).await.ok_or_else(no_primary) }).await?;
        if self.last_login.record(&reached, self.last_mark()) {
            self.pool.forget_host();
        }
        Ok(())
    }
}
