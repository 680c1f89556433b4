//! What only the agent does with the table `verdict_branches`.

pub(super) mod open_rows;

use std::collections::BTreeSet;

use hex::encode_upper as hex;
use mysql_async::{Conn, Result, prelude::Queryable};
use verdict_client::wire::millis;
use verdict_types::ClusterId;

use super::name::XaName;
pub(super) use crate::driver::mysql::evidence::EvidenceTable;
use crate::driver::mysql::evidence::{KEEP_FOR, NOW_MS, or_missing};

/// Rows that one sweep deletes at most, which takes a tenth of a second.
pub(super) const SWEEP_BATCH: usize = 2000;

impl EvidenceTable {
    pub(super) fn database(connection: &Conn) -> Option<&str> {
        connection.opts().db_name()
    }

    pub(super) async fn incarnation(&self, connection: &mut Conn, cluster: ClusterId) -> Result<u64> {
        let Self(table) = self;
        let gtrid = incarnation_key(cluster);
        let read = format!("SELECT COALESCE(MAX(connection_id), 0) FROM {table} WHERE gtrid = X'{gtrid}'");
        Ok(or_missing(connection.query_first(read).await)?.unwrap_or(0))
    }

    pub(super) async fn record_incarnation(
        &self,
        connection: &mut Conn,
        cluster: ClusterId,
        number: u64,
    ) -> Result<()> {
        let Self(table) = self;
        let gtrid = incarnation_key(cluster);
        // The agent repeats this, and an empty database has no branches to protect.
        if !self.create_unless_empty(connection).await? {
            return Ok(());
        }
        let row = format!("(X'{gtrid}', 'incarnation {number}', {number})");
        connection.query_drop(format!("INSERT IGNORE INTO {table} (gtrid, bqual, connection_id) VALUES {row}")).await
    }

    /// Fails if the user may not delete rows.
    pub(super) async fn check_delete(&self, connection: &mut Conn) -> Result<()> {
        connection.query_drop(format!("EXPLAIN DELETE FROM {} WHERE FALSE", self.0)).await
    }

    /// The numbers of the committed branches that have the transaction and the resource of this name.
    pub(super) async fn committed(&self, connection: &mut Conn, XaName { gtrid, bqual }: &XaName) -> Result<Vec<u32>> {
        let Self(table) = self;
        let query = format!(
            "SELECT bqual FROM {table} WHERE gtrid = X'{gtrid}' AND SUBSTRING(bqual, 5) = SUBSTRING(X'{bqual}', 5)"
        );
        // The server's default level might show the rows of prepared branches.
        connection.query_drop("SET TRANSACTION ISOLATION LEVEL READ COMMITTED").await?;
        let rows: Vec<Vec<u8>> = or_missing(connection.query(query).await)?;
        Ok(rows.iter().filter_map(|bqual| bqual.first_chunk().copied()).map(u32::from_be_bytes).collect())
    }

    /// The highest `gtrid` of the cluster in hexadecimal, or an empty text.
    pub(super) async fn newest(&self, connection: &mut Conn, cluster: ClusterId) -> Result<String> {
        let query = format!("SELECT HEX(gtrid) {} ORDER BY gtrid DESC LIMIT 1", self.rows_of_cluster(cluster));
        Ok(or_missing(connection.query_first(query).await)?.unwrap_or_default())
    }

    /// As [`Self::newest`], among the transactions that were born until this time.
    pub(super) async fn newest_until(
        &self,
        connection: &mut Conn,
        cluster: ClusterId,
        until_ms: u64,
    ) -> Result<String> {
        let (rows, end) = (self.rows_of_cluster(cluster), format!("{}{:012x}", hex(cluster.0), until_ms + 1));
        let query = format!("SELECT HEX(gtrid) {rows} AND gtrid < X'{end}' ORDER BY gtrid DESC LIMIT 1");
        Ok(or_missing(connection.query_first(query).await)?.unwrap_or_default())
    }

    /// The condition that the cluster has no rows.
    pub(super) fn is_empty(&self, cluster: ClusterId) -> String {
        format!("NOT EXISTS(SELECT 1 {})", self.rows_of_cluster(cluster))
    }

    /// The keys of the committed and the prepared branches with these `gtrid`s, all in hexadecimal.
    pub(super) async fn rows_of(&self, connection: &mut Conn, gtrids: &[String]) -> Result<BTreeSet<(String, String)>> {
        let query =
            format!("SELECT HEX(gtrid), HEX(bqual) FROM {} WHERE gtrid IN (X'{}')", self.0, gtrids.join("', X'"));
        connection.query_drop("SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED").await?;
        let read = connection.query(query).await;
        if read.is_err() {
            // The level would apply to the next read.
            connection.query_drop("ROLLBACK").await?;
        }
        Ok(or_missing(read)?.into_iter().collect())
    }

    /// No row of a transaction that was born at this time or later has been deleted because of its age.
    pub(super) async fn complete_since(&self, connection: &mut Conn, cluster: ClusterId) -> Result<u64> {
        let now_ms: Option<u64> = connection.query_first(format!("SELECT {NOW_MS}")).await?;
        let rows = self.rows_of_cluster(cluster);
        let oldest =
            format!("SELECT CAST(UNIX_TIMESTAMP(prepared_at) * 1000 AS UNSIGNED) {rows} ORDER BY gtrid LIMIT 1");
        let oldest_ms: Option<u64> = or_missing(connection.query_first(oldest).await)?;
        Ok(now_ms.unwrap_or(u64::MAX).saturating_sub(millis(KEEP_FOR)).min(oldest_ms.unwrap_or(u64::MAX)))
    }

    fn rows_of_cluster(&self, cluster: ClusterId) -> String {
        format!("FROM {} WHERE gtrid >= X'{}' AND gtrid < X'{}'", self.0, hex(cluster.0), incarnation_key(cluster))
    }

    /// Deletes up to [`SWEEP_BATCH`] old rows, oldest first, and returns how many. It does not see the rows of prepared
    /// branches, so it waits for no lock. The newest row stays: after a failover, it shows that an idle database is whole.
    pub(super) async fn sweep(&self, connection: &mut Conn, cluster: ClusterId) -> Result<usize> {
        let Self(table) = self;
        let newest = self.newest(connection, cluster).await?;
        let cluster = hex(cluster.0);
        let keep = millis(KEEP_FOR);
        // A gtrid begins with the cluster and the transaction's birth in milliseconds.
        let query = format!(
            "SELECT gtrid, bqual FROM {table} WHERE gtrid >= X'{cluster}' AND gtrid < UNHEX(CONCAT('{cluster}', \
             LPAD(HEX({NOW_MS} - {keep}), 12, '0'))) AND gtrid < X'{newest}' \
             AND UNIX_TIMESTAMP(prepared_at) * 1000 < {NOW_MS} - {keep} ORDER BY gtrid, bqual LIMIT {SWEEP_BATCH}"
        );
        let old: Vec<(Vec<u8>, Vec<u8>)> = or_missing(connection.query(query).await)?;
        let keys = old.iter().map(|(gtrid, bqual)| format!("gtrid = X'{}' AND bqual = X'{}'", hex(gtrid), hex(bqual)));
        let keys = keys.collect::<Vec<_>>().join(" OR ");
        if !keys.is_empty() {
            connection.query_drop(format!("DELETE FROM {table} WHERE {keys}")).await?;
        }
        Ok(old.len())
    }
}

/// No xid has these bytes, and no sweep reaches their time.
fn incarnation_key(cluster: ClusterId) -> String {
    hex([cluster.0, [0xFF; 16]].concat())
}
