//! Implements [`Address`] for PostgreSQL.

use tokio::time::timeout;
use verdict_connect::{ReplacedServers, postgres::Connector};

use super::{CALL_TIMEOUT, Database, SYSTEM, TIMELINE, failovers::read_position, query_rows, select_identity};
use crate::{
    NotAnswered,
    xa::{
        address::Address,
        failovers::{Failovers as _, ServerMark},
    },
};

/// None if it reaches no primary that shows its position.
async fn log_in(connector: &Connector) -> Option<ServerMark> {
    let client = connector.connect().await.ok()?;
    let rows = query_rows(&client, &select_identity()).await.ok()?;
    read_position(rows.first()?).map(|(position, _)| position.to_mark())
}

#[tonic::async_trait]
impl Address for Database {
    fn skip_servers(&self, names: Vec<String>) {
        // A standby has no timeline to show.
        let name_query = format!("SELECT CASE WHEN NOT pg_is_in_recovery() THEN {SYSTEM} || '/' || {TIMELINE} END");
        if let Some(connector) = &self.connector {
            connector.skip_servers(ReplacedServers { name_query, names });
        }
    }

    async fn follow(&self) -> Result<(), NotAnswered> {
        let Some(connector) = &self.connector else { return Ok(()) };
        let Ok(Some(reached)) = timeout(CALL_TIMEOUT, log_in(connector)).await else {
            return Err(NotAnswered::unavailable(format!("{}: a new connection reaches no primary", self.resource)));
        };
        if self.last_login.record(&reached, self.last_mark()) {
            connector.record_move();
        }
        Ok(())
    }
}
