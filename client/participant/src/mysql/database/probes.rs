//! Finds InnoDB's transaction for a prepared branch in MariaDB that has no session.
//!
//! No view shows the XA id of a transaction, or a lock for which nobody waits. So another connection waits a moment for
//! the branch's row in `verdict_branches`, and the view of the waits shows who holds it.

use futures_util::future::{join, join_all};
use mysql_async::{Conn, Error, prelude::Queryable as _};
use tokio::time::sleep;
use verdict_types::BranchId;

use super::sessions::REFRESH_PAUSE;
use crate::mysql::{evidence::EvidenceTable, name::XaName};

/// All readers have the transaction id 0, so only the lock tells them apart.
const WAITS: &str = "SELECT trx_mysql_thread_id, trx_query, blocking_trx_id FROM information_schema.INNODB_TRX \
    JOIN information_schema.INNODB_LOCK_WAITS ON requested_lock_id = trx_requested_lock_id \
    WHERE trx_query LIKE '%verdict_branches%' AND blocking_trx_id != 0";

pub(super) struct Probe {
    connection: Conn,
    branch: BranchId,
    statement: String,
}

impl Probe {
    pub(super) fn new(connection: Conn, table: &EvidenceTable, branch: BranchId, name: &XaName) -> Self {
        let XaName { gtrid, bqual } = name;
        let statement = format!(
            "SET STATEMENT max_statement_time = {} FOR SELECT 1 FROM {} WHERE gtrid = X'{gtrid}' AND bqual = X'{bqual}' \
             LOCK IN SHARE MODE",
            (REFRESH_PAUSE * 2).as_secs_f32(),
            table.0
        );
        Self { connection, branch, statement }
    }
}

/// InnoDB's id for each branch whose wait the view has shown.
pub(super) async fn find_owners(reader: &mut Conn, mut probes: Vec<Probe>) -> Result<Vec<(u64, BranchId)>, Error> {
    if probes.is_empty() {
        return Ok(Vec::new());
    }
    // Each one fails at its time limit, unless the branch ends.
    let waits = join_all(probes.iter_mut().map(|probe| probe.connection.query_drop(probe.statement.clone())));
    let read = async {
        sleep(REFRESH_PAUSE).await;
        reader.query::<(u32, String, u64), _>(WAITS).await
    };
    let (_, rows) = join(waits, read).await;
    // The view may be old, and show an earlier probe of the same connection.
    let owner = |(session, statement, owner): (u32, String, u64)| {
        let probe = probes.iter().find(|it| it.connection.id() == session && it.statement == statement)?;
        Some((owner, probe.branch))
    };
    Ok(rows?.into_iter().filter_map(owner).collect())
}
