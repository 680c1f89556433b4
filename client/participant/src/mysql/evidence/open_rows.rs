//! A branch that writes its row at its start is named by it: no view of MariaDB shows the XA id of a session.
//!
//! ```text
//!   connection_id of such a row:   bit 62 set · bits 40 to 61: a timeout in seconds, or 0 · bits 0 to 39: the session
//! ```

use std::{collections::BTreeMap, time::Duration};

use hex::encode_upper as hex;
use mysql_async::{Conn, Result};
use tokio::time::Instant;
use verdict_types::{BranchNumber, ClusterId, Xid};

use super::{EvidenceTable, NOW_MS, or_missing};
use crate::{
    driver::mysql::evidence::{EARLY, SESSION_MASK},
    mysql::{name::XaName, statements::all_rows},
};

const SESSION_BITS: u32 = SESSION_MASK.count_ones();
const UNCOMMITTED: &str = "SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED";
const COMMITTED: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED";

#[derive(Clone, Copy, Debug)]
pub(in crate::mysql) struct Name {
    pub(in crate::mysql) xid: Xid,
    pub(in crate::mysql) deadline: Option<Instant>,
}

fn is_early_row_of(sessions: &[u64]) -> String {
    let flagged: Vec<_> = sessions.iter().map(|id| (EARLY + id).to_string()).collect();
    format!("(connection_id & {}) IN ({})", EARLY | SESSION_MASK, flagged.join(", "))
}

/// From a gtrid in hexadecimal digits, which other text may follow.
fn xid_of(gtrid: &str) -> Option<Xid> {
    Xid::from_slice(&hex::decode(gtrid.get(32..64)?).ok()?).ok()
}

/// Returns the row's key in hexadecimal digits, and its name.
fn parse_row(row: &str, now_ms: u64) -> Option<((&str, &str), Name)> {
    let [written_ms, gtrid, bqual, id] = row.split(' ').collect::<Vec<_>>().try_into().ok()?;
    let timeout = Duration::from_secs((id.parse::<u64>().ok()? & !EARLY) >> SESSION_BITS);
    let age = Duration::from_millis(now_ms.saturating_sub(written_ms.parse().ok()?));
    let deadline = (!timeout.is_zero()).then(|| Instant::now() + timeout.saturating_sub(age));
    Some(((gtrid, bqual), Name { xid: xid_of(gtrid)?, deadline }))
}

impl EvidenceTable {
    /// The names of those sessions whose last row is uncommitted. The table has no index of sessions, so this looks only
    /// at the `depth` rows with the youngest xids.
    pub(in crate::mysql) async fn names(
        &self,
        connection: &mut Conn,
        cluster: ClusterId,
        sessions: &[u64],
        depth: usize,
    ) -> Result<BTreeMap<u64, Name>> {
        let Self(table) = self;
        let cluster = hex(cluster.0);
        let is_meant = is_early_row_of(sessions);
        let from = |first: &str| format!("FROM {table} WHERE gtrid >= X'{first}' AND gtrid < X'{cluster}FF'");
        let oldest = format!("{UNCOMMITTED}; SELECT gtrid {} ORDER BY gtrid DESC LIMIT {depth}, 1", from(&cluster));
        let oldest: Vec<Vec<u8>> = or_missing(all_rows(connection, oldest).await)?;
        let last_rows = format!(
            "{UNCOMMITTED}; SELECT connection_id & {SESSION_MASK}, {NOW_MS}, \
             MAX(CONCAT_WS(' ', FLOOR(UNIX_TIMESTAMP(prepared_at) * 1000), HEX(gtrid), HEX(bqual), connection_id)) \
             {} AND {is_meant} GROUP BY 1",
            from(&oldest.first().map_or_else(|| cluster.clone(), hex))
        );
        let rows: Vec<(u64, u64, String)> = or_missing(all_rows(connection, last_rows).await)?;
        let mut names = BTreeMap::new();
        let mut keys = Vec::new();
        for (session, now_ms, row) in &rows {
            let Some(((gtrid, bqual), name)) = parse_row(row, *now_ms) else { continue };
            keys.push(format!("gtrid = X'{gtrid}' AND bqual = X'{bqual}'"));
            names.insert(*session, name);
        }
        if !keys.is_empty() {
            let committed = format!("{COMMITTED}; SELECT connection_id FROM {table} WHERE {}", keys.join(" OR "));
            for id in all_rows::<u64>(connection, committed).await? {
                names.remove(&(id & SESSION_MASK));
            }
        }
        Ok(names)
    }

    /// The branches of a transaction that this session has begun, and that have not ended.
    pub(in crate::mysql) async fn open_branches(
        &self,
        connection: &mut Conn,
        XaName { gtrid, .. }: &XaName,
        session: u64,
    ) -> Result<Vec<BranchNumber>> {
        let select =
            format!("SELECT bqual FROM {} WHERE gtrid = X'{gtrid}' AND {}", self.0, is_early_row_of(&[session]));
        let rows: Vec<Vec<u8>> = all_rows(connection, format!("{UNCOMMITTED}; {select}")).await?;
        let committed: Vec<Vec<u8>> = all_rows(connection, format!("{COMMITTED}; {select}")).await?;
        let open = rows.iter().filter(|row| !committed.contains(row));
        Ok(open.filter_map(|bqual| bqual.first_chunk().copied()).map(u32::from_be_bytes).collect())
    }

    /// InnoDB's ids of prepared branches in MySQL, which have no session. A locking read makes the lock on a row visible.
    pub(in crate::mysql) async fn owners(&self, connection: &mut Conn, prepared: &[XaName]) -> Result<Vec<(u64, Xid)>> {
        let keys = prepared.iter().map(|it| format!("gtrid = X'{}' AND bqual = X'{}'", it.gtrid, it.bqual));
        let statements = format!(
            "{COMMITTED}; SELECT 0, '' FROM {} WHERE {} FOR SHARE SKIP LOCKED; \
             SELECT ENGINE_TRANSACTION_ID, LOCK_DATA FROM performance_schema.data_locks WHERE OBJECT_SCHEMA = DATABASE() \
             AND OBJECT_NAME = 'verdict_branches' AND LOCK_MODE = 'X,REC_NOT_GAP' AND LOCK_DATA LIKE '0x%'",
            self.0,
            keys.collect::<Vec<_>>().join(" OR ")
        );
        let owner = |(id, key): (u64, String)| {
            let key = key.get(2..).filter(|key| prepared.iter().any(|name| key.starts_with(&name.gtrid)))?;
            Some((id, xid_of(key)?))
        };
        Ok(all_rows(connection, statements).await?.into_iter().filter_map(owner).collect())
    }
}
