//! The identity of a database: its server's id, and the time at which `verdict_branches` was created.

use mysql_async::{Conn, Result, prelude::Queryable as _};

use super::evidence::EvidenceTable;
use crate::{
    driver::mysql::location,
    xa::{Identity, failovers::ServerMark},
};

/// Each server skips the other's comment. MariaDB's `server_uid` would not do: it changes with the network interface.
const SERVER: &str = "/*!80000 @@server_uuid */ /*M! @@server_id */";

/// The upper bits of this counter are the time at which the server started.
const STARTED: &str = "UUID_SHORT() >> 24";

/// Those of the statement in [`read_with`].
type Columns = (String, String, String, Option<u64>, String, u64, bool);

pub(super) struct Found {
    pub(super) identity: Identity,
    /// Without a position.
    pub(super) server: ServerMark,
    pub(super) is_read_only: bool,
    /// Whether the database has tables, but not `verdict_branches`.
    pub(super) needs_table: bool,
    /// Whether the statement has shown that `verdict_branches` has no rows of the cluster.
    pub(super) is_empty: bool,
}

/// Takes one statement, because each sweep runs it.
pub(super) async fn read(connection: &mut Conn) -> Result<Found> {
    read_with(connection, "FALSE").await
}

/// `is_empty` is the condition for [`Found::is_empty`].
pub(super) async fn read_with(connection: &mut Conn, is_empty: &str) -> Result<Found> {
    let database = hex::encode(EvidenceTable::database(connection).unwrap_or_default());
    let tables = format!("FROM information_schema.TABLES WHERE TABLE_SCHEMA = _utf8mb4 X'{database}'");
    let created = format!("SELECT UNIX_TIMESTAMP(CREATE_TIME) {tables} AND TABLE_NAME = 'verdict_branches'");
    let query = format!(
        "SELECT {SERVER}, @@read_only, @@innodb_read_only, ({created}), {}, {STARTED}, {is_empty}",
        location::SERVER
    );
    let row: Option<Columns> = connection.query_first(query).await?;
    let (system, read_only, innodb_read_only, created, name, started, is_empty) = row.unwrap_or_default();
    let identity = Identity { system, timeline: created.map(|at| at.to_string()).unwrap_or_default() };
    let any_table = format!("SELECT 1 {tables} LIMIT 1");
    Ok(Found {
        needs_table: created.is_none() && connection.query_first::<u8, _>(any_table).await?.is_some(),
        server: ServerMark { name, process: format!("{identity} {started}"), ..ServerMark::default() },
        identity,
        is_empty,
        is_read_only: [read_only, innodb_read_only].iter().any(|value| value != "0" && value != "OFF"),
    })
}
