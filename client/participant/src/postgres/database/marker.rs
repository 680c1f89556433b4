//! Reads the [`Contents`] of a database, and writes its marker.
//!
//! The table has a schema of its own. In the application's schema, migration tools would take it for a drift.

use std::time::Duration;

use tokio::time::sleep;
use tokio_postgres::{Client, Error, SimpleQueryRow};
use verdict_types::{ClusterId, LogTime};

use super::{Database, IDENTITY_COLUMNS, Lease, query_rows, select_identity};
use crate::{
    NotAnswered,
    driver::postgres::evidence::with_epoch,
    xa::{
        CheckResult, Severity,
        failovers::{
            Markers, ServerMark, Setup, another_server,
            fork::{Contents, Marker, MarkerKind, OidRange, Position},
        },
    },
};

const SCHEMA: &str = include_str!("../verdict_marker.sql");
/// Otherwise `pg_dump` would fail for other roles.
const GRANTS: &str =
    "GRANT USAGE ON SCHEMA verdict_cluster TO PUBLIC; GRANT SELECT ON verdict_cluster.marker TO PUBLIC";
/// A restore in one transaction locks the table until its end. A missing standby must not hold up the leader either.
const WITHOUT_WAITS: &str = "SET LOCAL lock_timeout = '1s'; SET LOCAL synchronous_commit = local";
/// The server writes the record of a rollback to its disk within `wal_writer_delay`.
const LOOK_FOR_FLUSH_EVERY: Duration = Duration::from_millis(50);

/// The applications' tables, as `t` in the schema `s`.
const TABLES: &str = "FROM pg_class t JOIN pg_namespace s ON s.oid = t.relnamespace WHERE t.oid >= 16384 \
    AND relkind IN ('r', 'p') AND relpersistence <> 't' AND NOT relispartition AND nspname <> 'verdict_cluster' \
    AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = t.oid AND deptype = 'e')";
/// The schema `s` and the table `t` of the marker. Either may be missing.
const OWN_OBJECTS: &str = "FROM (SELECT) one LEFT JOIN pg_namespace s ON nspname = 'verdict_cluster' \
    LEFT JOIN pg_class t ON relnamespace = s.oid AND relname = 'marker'";
const MAY_READ: &str = "has_schema_privilege(s.oid, 'USAGE') AND has_table_privilege(t.oid, 'SELECT')";
const USUAL_SCHEMAS: &str = "nspname IN ('public', session_user)";

/// An expression whose text changes when a dump replaces the database, its oldest tables or the marker's.
pub(super) fn describe_tables() -> String {
    format!(
        "(SELECT concat_ws(' ', (SELECT oid FROM pg_database WHERE datname = current_database()), \
         (SELECT t.oid {TABLES} AND {USUAL_SCHEMAS} ORDER BY t.oid LIMIT 1), s.oid, t.relfilenode) {OWN_OBJECTS})"
    )
}

/// The values of [`describe_tables`].
#[derive(Debug, Default)]
pub(super) struct SeenTables {
    pub(super) by_last_scan: String,
    before_last_read: String,
}

/// What the agent's role can do about the marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Write,
    CreateTable,
    CreateSchema,
    /// Migration tools and `verdict point restore` expect an empty database to stay so.
    AwaitTables,
    Denied,
}

#[derive(Clone, Copy, Debug)]
struct Rights {
    access: Access,
    /// A subscriber of all tables would stop at the first change of one that it lacks. An unlogged table is not published.
    is_published: bool,
    is_unlogged: bool,
    is_owner: bool,
}

impl Rights {
    async fn read(client: &Client) -> Result<Self, Error> {
        let may_write = ["INSERT", "UPDATE", "DELETE"].map(|right| format!("has_table_privilege(t.oid, '{right}')"));
        let query = format!(
            "SELECT {MAY_READ} AND {}, t.oid IS NULL AND has_schema_privilege(s.oid, 'CREATE'), \
             s.oid IS NULL AND has_database_privilege(current_database(), 'CREATE'), EXISTS (SELECT {TABLES}), \
             EXISTS (SELECT FROM pg_publication WHERE puballtables), t.relpersistence = 'u', \
             t.oid IS NULL OR pg_has_role(t.relowner, 'USAGE') {OWN_OBJECTS}",
            may_write.join(" AND ")
        );
        let rows = query_rows(client, &query).await?;
        let [may_write, may_create_table, may_create_schema, has_tables, is_published, is_unlogged, is_owner] =
            std::array::from_fn(|column| rows.first().and_then(|row| row.get(column)) == Some("t"));
        let access = if may_write {
            Access::Write
        } else if may_create_table {
            Access::CreateTable
        } else if !may_create_schema {
            Access::Denied
        } else if has_tables {
            Access::CreateSchema
        } else {
            Access::AwaitTables
        };
        Ok(Self { access, is_published, is_unlogged, is_owner })
    }

    fn becomes_unlogged(self) -> bool {
        self.is_published && self.is_owner && !self.is_unlogged
    }

    /// The statements that make the table ready for a write, each with its semicolon.
    fn prepare_table(self) -> String {
        let create = match self.access {
            Access::CreateSchema => format!("CREATE SCHEMA verdict_cluster; {SCHEMA}; {GRANTS};"),
            Access::CreateTable => format!("{SCHEMA}; {GRANTS};"),
            Access::Write | Access::AwaitTables | Access::Denied => String::new(),
        };
        if self.becomes_unlogged() { create + " ALTER TABLE verdict_cluster.marker SET UNLOGGED;" } else { create }
    }
}

fn number<T: std::str::FromStr>(row: &SimpleQueryRow, column: usize) -> Option<T> {
    row.get(column)?.parse().ok()
}

/// Through a pooler or a moved address, the next statement may reach another server.
fn is_server(position: &Position) -> String {
    format!("(extract(epoch FROM pg_postmaster_start_time()) * 1000)::int8 = {}", position.started_ms)
}

/// The values that name a row.
struct RowName {
    cluster: String,
    resource: String,
}

impl RowName {
    fn condition(&self) -> String {
        format!("cluster = '{}' AND resource = '{}'", self.cluster, self.resource)
    }

    fn insert(&self, at: LogTime, exact_in: &str) -> String {
        let Self { cluster, resource } = self;
        format!("INSERT INTO verdict_cluster.marker SELECT '{cluster}', '{resource}', {}, {exact_in}", at.as_millis())
    }
}

impl Database {
    fn row_name(&self, cluster: ClusterId) -> RowName {
        RowName { cluster: hex::encode(cluster.0), resource: self.resource.as_str().replace('\'', "''") }
    }

    /// None on Aurora, which shows no position.
    async fn read_contents(&self, client: &Client, cluster: ClusterId) -> Result<Option<Position>, Error> {
        let query = format!(
            "SELECT * FROM ({}) server, \
             (SELECT oid, hashtext(datname), xmin FROM pg_database WHERE datname = current_database()) own, \
             (SELECT min(oid::int8), max(oid::int8) FROM (SELECT t.oid {TABLES} AND {USUAL_SCHEMAS} \
             ORDER BY t.oid LIMIT 8) oldest) tables, (SELECT {MAY_READ}, t.oid {OWN_OBJECTS}) marker",
            select_identity()
        );
        let rows = query_rows(client, &query).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        let Some(mut position) = self.record_position(client, Some(row)).await? else { return Ok(None) };
        let own = |column: usize| IDENTITY_COLUMNS + column;
        let may_read = row.get(own(5)) == Some("t");
        position.contents = Some(Contents {
            database: number(row, own(0)).unwrap_or_default(),
            name_hash: number(row, own(1)).unwrap_or_default(),
            named_by: number(row, own(2)).map_or(u64::MAX, |low| with_epoch(low, position.next_number)),
            oldest_tables: number(row, own(3)).zip(number(row, own(4))).map(|(first, last)| OidRange { first, last }),
            marker: if may_read { self.read_marker(client, cluster, &position).await? } else { None },
            unread_table: number(row, own(6)).filter(|_| !may_read),
            aborted_number: None,
        });
        Ok(Some(position))
    }

    async fn read_marker(
        &self,
        client: &Client,
        cluster: ClusterId,
        server: &Position,
    ) -> Result<Option<Marker>, Error> {
        let query = format!(
            "{WITHOUT_WAITS}; SELECT at_ms, tableoid, xmin, exact_in = tableoid, count(*) OVER () > 1, \
             (SELECT relpersistence = 'u' FROM pg_class WHERE oid = marker.tableoid) FROM verdict_cluster.marker WHERE {} AND {} ORDER BY at_ms LIMIT 1",
            self.row_name(cluster).condition(),
            is_server(server)
        );
        let read = |row: &SimpleQueryRow| {
            let kind = match [row.get(3), row.get(4)] {
                [_, Some("t")] => MarkerKind::Added,
                [Some("t"), _] => MarkerKind::Exact,
                _ => MarkerKind::Plain,
            };
            let written_by = with_epoch(number(row, 2)?, server.next_number);
            let at = LogTime::from_millis(number(row, 0)?);
            Some(Marker { at, table: number(row, 1)?, written_by, kind, is_unlogged: row.get(5) == Some("t") })
        };
        Ok(query_rows(client, &query).await?.first().and_then(read))
    }

    /// A restore may have replaced the row since it was read. The leader has to see that one, so it is not overwritten.
    fn replace(&self, cluster: ClusterId, found: Option<Marker>, server: &Position, at: LogTime) -> String {
        let name = self.row_name(cluster);
        let is_row = format!("{} AND {}", name.condition(), is_server(server));
        let insert = format!(
            "{} WHERE {} AND NOT EXISTS (SELECT FROM verdict_cluster.marker WHERE {})",
            name.insert(at, "NULL"),
            is_server(server),
            name.condition()
        );
        let change = match found {
            None => insert,
            Some(Marker { kind: MarkerKind::Added, .. }) => {
                format!("DELETE FROM verdict_cluster.marker WHERE {is_row}; {insert}")
            }
            Some(found) => format!(
                "UPDATE verdict_cluster.marker SET at_ms = {}, exact_in = NULL \
                 WHERE {is_row} AND at_ms = {} AND tableoid = {}",
                at.as_millis(),
                found.at.as_millis(),
                found.table
            ),
        };
        format!("{change} RETURNING tableoid, pg_current_xact_id()")
    }

    /// Returns the new contents, if it has written.
    async fn write(
        &self,
        client: &Client,
        cluster: ClusterId,
        server: &Position,
        at: LogTime,
        setup: Setup,
    ) -> Result<Option<Contents>, Error> {
        let contents = server.contents.unwrap_or_default();
        let rights = Rights::read(client).await?;
        // A dump that is being loaded creates its schemas first, then its tables and rows, and its grants last.
        let is_allowed = match rights.access {
            Access::AwaitTables => false,
            Access::Write => contents.marker.is_some() || setup != Setup::Forbidden,
            Access::CreateSchema | Access::Denied => setup != Setup::Forbidden,
            Access::CreateTable => setup == Setup::InUse,
        };
        if !is_allowed {
            return Ok(None);
        }
        if rights.access == Access::Denied {
            let aborted_number = abort_number(client, server).await?;
            return Ok(aborted_number.is_some().then_some(Contents { aborted_number, ..contents }));
        }
        let replace = self.replace(cluster, contents.marker, server, at);
        let rows = query_rows(client, &format!("{WITHOUT_WAITS}; {} {replace}", rights.prepare_table())).await?;
        let Some((table, written_by)) = rows.first().and_then(|row| number(row, 0).zip(number(row, 1))) else {
            return Ok(None);
        };
        let is_unlogged = rights.is_unlogged || rights.becomes_unlogged();
        let marker = Marker { at, table, written_by, kind: MarkerKind::Plain, is_unlogged };
        let aborted_number = if is_unlogged { abort_number(client, server).await? } else { None };
        Ok(Some(Contents { marker: Some(marker), unread_table: None, aborted_number, ..contents }))
    }

    /// Records that the database has exactly the commits that were decided up to this time. Returns false if the role may not.
    ///
    /// # Errors
    /// [`NotAnswered`] if a statement fails.
    #[doc(hidden)]
    pub async fn record_point(&self, cluster: ClusterId, at: LogTime) -> Result<bool, NotAnswered> {
        let name = self.row_name(cluster);
        let write = async |client: &Lease| {
            let rights = Rights::read(client).await?;
            if matches!(rights.access, Access::Denied | Access::AwaitTables) {
                return Ok(rights.access == Access::AwaitTables);
            }
            let insert = name.insert(at, "'verdict_cluster.marker'::regclass");
            let delete = format!("DELETE FROM verdict_cluster.marker WHERE {}", name.condition());
            // The nodes have to read it even if the dump was loaded without owners and privileges.
            client
                .batch_execute(&format!("{} {delete}; {insert}; {GRANTS}", rights.prepare_table()))
                .await
                .map(|()| true)
        };
        self.ask(|| "can't write verdict_cluster.marker".to_owned(), write).await
    }

    pub(super) async fn check_marker(&self) -> Result<Option<CheckResult>, NotAnswered> {
        let find_remedy = async |client: &Lease| {
            if Rights::read(client).await?.access != Access::Denied {
                return Ok(None);
            }
            let rows =
                query_rows(client, &format!("SELECT quote_ident(current_user), s.oid, t.oid {OWN_OBJECTS}")).await?;
            Ok(rows
                .first()
                .map(|row| remedy(row.get(0).unwrap_or_default(), row.get(1).is_some(), row.get(2).is_some())))
        };
        let remedy = self.ask(|| "can't read its privileges".to_owned(), find_remedy).await?;
        Ok(remedy.map(|remedy| CheckResult {
            setting: "verdict_cluster.marker",
            value: "not writable".to_owned(),
            severity: Severity::Warning,
            advice: format!("after a restore, all commits would be unclear: run `{remedy}`"),
        }))
    }
}

fn remedy(role: &str, has_schema: bool, has_table: bool) -> String {
    let own_schema = format!("ALTER SCHEMA verdict_cluster OWNER TO {role}");
    if has_table {
        format!("{own_schema}; ALTER TABLE verdict_cluster.marker OWNER TO {role}; {GRANTS}")
    } else if has_schema {
        own_schema
    } else {
        format!("CREATE SCHEMA verdict_cluster AUTHORIZATION {role}")
    }
}

/// Returns a number whose rollback is on the disk. Before that, a crash could give the number to other work too.
async fn abort_number(client: &Client, server: &Position) -> Result<Option<u64>, Error> {
    let abort = format!(
        "BEGIN; SELECT pg_current_xact_id() WHERE {}; ROLLBACK; SELECT pg_current_wal_insert_lsn() - '0/0'",
        is_server(server)
    );
    let [aborted, end] = &query_rows(client, &abort).await?[..] else { return Ok(None) };
    let Some((aborted, end)) = number(aborted, 0).zip(number::<u64>(end, 0)) else { return Ok(None) };
    // The position of the next record may lie behind the header of a new page, which has up to 40 bytes.
    let is_flushed = format!(
        "SELECT FROM (SELECT pg_current_wal_flush_lsn() - '0/0' AS flushed) log \
         WHERE flushed >= {end} OR flushed % 8192 = 0 AND flushed + 40 >= {end}"
    );
    while query_rows(client, &is_flushed).await?.is_empty() {
        sleep(LOOK_FOR_FLUSH_EVERY).await;
    }
    Ok(Some(aborted))
}

#[tonic::async_trait]
impl Markers for Database {
    fn presume_unchanged(&self, scanned: &ServerMark, last: &ServerMark) -> Option<ServerMark> {
        let tables = self.tables.lock();
        let contents =
            Position::from_mark(last)?.contents.filter(|_| tables.by_last_scan == tables.before_last_read)?;
        Some(Position { contents: Some(contents), ..Position::from_mark(scanned)? }.to_mark())
    }

    async fn read(&self, cluster: ClusterId, last: &ServerMark) -> Result<ServerMark, NotAnswered> {
        let what = || "can't read verdict_cluster.marker".to_owned();
        let tables = self.tables.lock().by_last_scan.clone();
        let found = self.ask(what, async |client| self.read_contents(client, cluster).await).await?;
        self.tables.lock().before_last_read = tables;
        let mut found = found.ok_or_else(another_server)?;
        let last = Position::from_mark(last).filter(|last| last.started_ms == found.started_ms);
        if let Some(contents) = &mut found.contents {
            contents.aborted_number = last.and_then(|last| last.contents?.aborted_number);
        }
        Ok(found.to_mark())
    }

    fn time_in(&self, mark: &ServerMark) -> Option<LogTime> {
        Some(Position::from_mark(mark)?.contents?.marker?.at)
    }

    async fn advance(
        &self,
        cluster: ClusterId,
        mark: &ServerMark,
        at: LogTime,
        setup: Setup,
    ) -> Result<Option<ServerMark>, NotAnswered> {
        let Some(server) = Position::from_mark(mark) else { return Ok(None) };
        let what = || "can't write verdict_cluster.marker".to_owned();
        let written = self.ask(what, async |client| self.write(client, cluster, &server, at, setup).await).await?;
        Ok(written.map(|contents| Position { contents: Some(contents), ..server }.to_mark()))
    }
}
