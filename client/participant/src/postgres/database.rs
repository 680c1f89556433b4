//! Implements [`XaDatabase`] for PostgreSQL.

mod address;
mod failovers;
mod marker;
mod sessions;
mod surroundings;

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use deadpool_postgres::Pool;
use parking_lot::Mutex;
use tokio::{sync::OnceCell, time::timeout};
use tokio_postgres::{Client, SimpleQueryMessage, SimpleQueryRow};
use verdict_connect::postgres::Connector;
use verdict_types::{ClusterId, Outcome, ResourceName};

use super::{
    gid::{Gid, branch_of, prefix},
    incarnation,
    lease::Lease,
    pools::{DsnError, pool, pool_with},
};
use crate::{
    NotAnswered,
    driver::postgres::{
        check::{check, find_missing_standby, try_prepare},
        errors::unavailable,
        evidence::{Evidence, with_epoch},
        mark,
        statements::{CALL_TIMEOUT, SYSTEM, TIMELINE, finish_failed, finish_prepared, locate, read_outcome},
    },
    xa::{
        BranchName, CheckResult, Finished, Identity, Location, PreparedBranch, Severity, XaDatabase, XaOutcome,
        address::{Address, LastLogin},
        failovers::Failovers,
        finding_for, finding_for_waits,
        sessions::Sessions,
        sql_verb, while_running,
    },
};

/// A database, as its agent uses it. Clones share the pool.
#[derive(Clone)]
pub struct Database {
    resource: ResourceName,
    pool: Pool,
    /// That of the pool, if it is known.
    connector: Option<Connector>,
    last_login: Arc<LastLogin>,
    sightings: Arc<Mutex<failovers::Sightings>>,
    tables: Arc<Mutex<marker::SeenTables>>,
    has_notable_sessions: Arc<AtomicBool>,
    /// Some admins revoke that, and the scan must not fail because of it.
    may_list_sessions: Arc<AtomicBool>,
    is_pooled: Arc<OnceCell<bool>>,
}

impl Database {
    /// Uses the pool's database. Does not connect yet.
    #[must_use]
    pub fn new(resource: ResourceName, pool: Pool) -> Self {
        Self {
            resource,
            pool,
            connector: None,
            last_login: Arc::default(),
            sightings: Arc::default(),
            tables: Arc::default(),
            has_notable_sessions: Arc::default(),
            may_list_sessions: Arc::default(),
            is_pooled: Arc::default(),
        }
    }

    /// Has its own pool, which can follow the connector's address.
    ///
    /// # Errors
    /// [`DsnError`]
    #[doc(hidden)]
    pub fn with_connector(resource: ResourceName, connector: Connector, connections: usize) -> Result<Self, DsnError> {
        let pool = pool_with(connector.clone(), connections)?;
        Ok(Self { connector: Some(connector), ..Self::new(resource, pool) })
    }

    /// Uses the database of a connection string, with its own [`pool`].
    ///
    /// # Errors
    /// [`DsnError`]
    pub fn at(resource: ResourceName, dsn: &str, connections: usize) -> Result<Self, DsnError> {
        Ok(Self::new(resource, pool(dsn, connections)?))
    }

    /// Runs the statements of the agent, and those of a branch up to its PREPARE. Managed services refuse some whatever the
    /// privileges. A prepared transaction could outlive an interrupted check.
    async fn try_statements(&self) -> Result<(), NotAnswered> {
        let Identity { system, timeline } = self.probe().await?;
        self.locate().await?;
        self.list_prepared(ClusterId([0; 16]), 1).await?;
        self.incarnation(ClusterId([0; 16])).await?;
        let evidence =
            Evidence { xid8: 1, system: system.parse().ok(), timeline: timeline.parse().unwrap_or(0), stage: None };
        self.ask(
            || "can't read outcomes".to_owned(),
            async |client| read_outcome(&mut client.as_client(), evidence).await,
        )
        .await?;
        self.ask(|| "can't begin a branch".to_owned(), async |client| mark::try_out(&mut client.as_client()).await)
            .await
    }

    /// Runs a query outside of any transaction block.
    async fn ask<T>(
        &self,
        what: impl Fn() -> String,
        ask: impl AsyncFnOnce(&Lease) -> Result<T, tokio_postgres::Error>,
    ) -> Result<T, NotAnswered> {
        timeout(CALL_TIMEOUT, self.ask_without_limit(&what, ask)).await.unwrap_or_else(|_| {
            Err(NotAnswered::unavailable(format!("{}: {}: no answer within {CALL_TIMEOUT:?}", self.resource, what())))
        })
    }

    async fn ask_without_limit<T>(
        &self,
        what: &impl Fn() -> String,
        ask: impl AsyncFnOnce(&Lease) -> Result<T, tokio_postgres::Error>,
    ) -> Result<T, NotAnswered> {
        let resource = &self.resource;
        let lease = Lease::take(&self.pool).await.map_err(|error| NotAnswered::Unavailable {
            what: format!("{resource}: no connection to PostgreSQL"),
            source: Some(Box::new(error)),
        })?;
        let result = ask(&lease).await;
        lease.record_result(result).map_err(|error| unavailable(format!("{resource}: {}", what()), error))
    }

    /// Runs a query whose first row begins with the columns of [`select_identity`], and records the server's position.
    async fn ask_with_identity(&self, what: &str, query: &str) -> Result<Vec<SimpleQueryRow>, NotAnswered> {
        let read = async |client: &Lease| {
            let rows = query_rows(client, query).await?;
            self.record_position(client, rows.first()).await?;
            Ok(rows)
        };
        self.ask(|| what.to_owned(), read).await
    }

    /// The row begins with the columns of [`select_identity`].
    fn read_identity(&self, row: Option<&SimpleQueryRow>) -> Result<Identity, NotAnswered> {
        let text = |column| row.and_then(|row| row.get(column)).unwrap_or_default().to_owned();
        if text(1).is_empty() {
            return Err(NotAnswered::unavailable(format!("{}: it is a reader: name the writer", self.resource)));
        }
        Ok(Identity { system: text(0), timeline: text(1) })
    }

    /// Whether a session is ending the branch, for instance while it waits for a standby.
    async fn is_ending(&self, gid: Gid, outcome: Outcome) -> Result<bool, NotAnswered> {
        let verb = sql_verb(outcome);
        let look =
            format!("SELECT 1 FROM pg_stat_activity WHERE state = 'active' AND query = '{verb} PREPARED ''{gid}'''");
        let rows = self.ask(|| "can't list its sessions".to_owned(), async |client| query_rows(client, &look).await);
        Ok(!rows.await?.is_empty())
    }
}

/// The number of columns that [`select_identity`] has.
const IDENTITY_COLUMNS: usize = 7;

fn select_identity() -> String {
    format!(
        "SELECT {SYSTEM}, {TIMELINE}, pg_snapshot_xmax(pg_current_snapshot()), \
         CASE WHEN to_regproc('aurora_version') IS NULL THEN pg_current_wal_insert_lsn() - '0/0' END, \
         CASE WHEN to_regproc('aurora_version') IS NULL THEN pg_current_wal_flush_lsn() - '0/0' END, \
         (extract(epoch FROM now()) * 1000)::int8, (extract(epoch FROM pg_postmaster_start_time()) * 1000)::int8"
    )
}

#[tonic::async_trait]
impl XaDatabase for Database {
    async fn probe(&self) -> Result<Identity, NotAnswered> {
        self.read_identity(
            self.ask_with_identity("can't read the identity of its data", &select_identity()).await?.first(),
        )
    }

    fn failovers(&self) -> Option<&dyn Failovers> {
        Some(self)
    }

    fn address(&self) -> Option<&dyn Address> {
        Some(self)
    }

    fn sessions(&self) -> Option<&dyn Sessions> {
        Some(self)
    }

    fn connections(&self) -> Option<usize> {
        Some(self.pool.status().max_size)
    }

    fn close_idle_connections(&self, keep: usize) {
        let mut kept = 0..keep;
        drop(self.pool.retain(|_, _| kept.next().is_some()));
    }

    async fn locate(&self) -> Result<Option<Location>, NotAnswered> {
        self.ask(|| "can't read its name".to_owned(), async |client| locate(&mut client.as_client()).await)
            .await
            .map(Some)
    }

    async fn required_login(&self) -> Result<Option<String>, NotAnswered> {
        let limited = "SELECT rolname FROM pg_roles WHERE rolname = current_user AND NOT rolsuper";
        let rows =
            self.ask(|| "can't read its role".to_owned(), async |client| query_rows(client, limited).await).await?;
        Ok(rows.first().and_then(|row| row.get(0)).map(str::to_owned))
    }

    async fn check(&self) -> Result<Vec<CheckResult>, NotAnswered> {
        let mut findings = self
            .ask(|| "can't read its settings".to_owned(), async |client| check(&mut client.as_client()).await)
            .await?;
        if findings.iter().all(|finding| finding.severity != Severity::Error) {
            findings.push(finding_for("statements", self.try_statements().await.err()));
            let grant = "GRANT SELECT ON pg_stat_activity, pg_locks to the agent";
            findings.push(finding_for_waits(self.read(ClusterId([0; 16]), 0).await.err(), grant));
            let what = || "can't list its standbys".to_owned();
            findings.extend(self.ask(what, async |client| find_missing_standby(&mut client.as_client()).await).await?);
            // These are only advice, and some services refuse their statements.
            findings.extend(self.check_surroundings().await.unwrap_or_default());
            findings.extend(self.check_marker().await.unwrap_or_default());
        }
        Ok(findings)
    }

    async fn find_undurable_setting(&self) -> Result<Option<CheckResult>, NotAnswered> {
        let what = || "can't read its settings".to_owned();
        let findings = self.ask(what, async |client| check(&mut client.as_client()).await).await?;
        Ok(findings.into_iter().find(CheckResult::is_undurable))
    }

    async fn find_foreign_branches(&self, own: ClusterId, age: Duration) -> Result<Vec<String>, NotAnswered> {
        let list = format!(
            "SELECT 'ROLLBACK PREPARED ' || quote_literal(gid) FROM pg_prepared_xacts WHERE database = current_database() \
             AND gid ~ '^verdict:[0-9a-f]{{32}}:[-0-9a-f:]+$' AND NOT starts_with(gid, '{}') \
             AND prepared < now() - interval '{} ms' ORDER BY prepared",
            prefix(own),
            age.as_millis()
        );
        let what = || "can't list prepared transactions".to_owned();
        let rows = self.ask(what, async |client| query_rows(client, &list).await).await?;
        Ok(rows.iter().filter_map(|row| row.get(0)).map(str::to_owned).collect())
    }

    async fn check_prepare(&self) -> Option<CheckResult> {
        let tried = self
            .ask(|| "can't prepare and commit".to_owned(), async |client| try_prepare(&mut client.as_client()).await)
            .await;
        Some(finding_for("two-phase commit", tried.err()))
    }

    async fn incarnation(&self, cluster: ClusterId) -> Result<u64, NotAnswered> {
        let what = || "can't read verdict_incarnation".to_owned();
        self.ask(what, async |client| incarnation::read(client, cluster).await).await
    }

    async fn record_incarnation(&self, cluster: ClusterId, number: u64) -> Result<(), NotAnswered> {
        let what = || format!("can't stop the old nodes: run `{}`, and grant the agent INSERT", incarnation::SCHEMA);
        self.ask(what, async |client| incarnation::record(client, cluster, number).await).await
    }

    async fn list_prepared(&self, cluster: ClusterId, limit: usize) -> Result<Vec<PreparedBranch>, NotAnswered> {
        Ok(self.scan(cluster, limit).await?.0)
    }

    async fn scan(&self, cluster: ClusterId, limit: usize) -> Result<(Vec<PreparedBranch>, Identity), NotAnswered> {
        let hint = if self.may_list_sessions.swap(false, Relaxed) { sessions::hint() } else { "false".to_owned() };
        let list = format!(
            "SELECT *, {hint}, has_table_privilege('pg_stat_activity', 'SELECT') \
             AND has_function_privilege('pg_stat_get_activity(int)', 'EXECUTE'), {} \
             FROM ({}) server LEFT JOIN (SELECT gid, transaction, prepared FROM pg_prepared_xacts \
             WHERE database = current_database() AND starts_with(gid, '{}') ORDER BY prepared LIMIT {limit}) branch ON true \
             ORDER BY prepared",
            marker::describe_tables(),
            select_identity(),
            prefix(cluster)
        );
        let rows = self.ask_with_identity("can't list prepared transactions", &list).await?;
        for (flag, column) in [(&self.has_notable_sessions, 3), (&self.may_list_sessions, 4)] {
            flag.store(rows.first().and_then(|row| row.get(IDENTITY_COLUMNS + column)) == Some("t"), Relaxed);
        }
        let tables = rows.first().and_then(|row| row.get(IDENTITY_COLUMNS + 5));
        self.tables.lock().by_last_scan = tables.unwrap_or_default().to_owned();
        let prepared = |row: &SimpleQueryRow| {
            let branch = branch_of(cluster, row.get(IDENTITY_COLUMNS)?)?;
            let (low, near) = (row.get(IDENTITY_COLUMNS + 1)?.parse().ok()?, row.get(2)?.parse().ok()?);
            let (system, timeline) = (row.get(0)?.parse().ok()?, row.get(1)?.parse().ok()?);
            let evidence = Evidence { xid8: with_epoch(low, near), system: Some(system), timeline, stage: None };
            Some(PreparedBranch { branch, evidence: evidence.to_bytes() })
        };
        Ok((rows.iter().filter_map(prepared).collect(), self.read_identity(rows.first())?))
    }

    async fn is_prepared(&self, name: BranchName) -> Result<bool, NotAnswered> {
        let what = || format!("can't read whether {} is prepared", Gid(name));
        self.ask(what, async |client| is_prepared(client, Gid(name)).await).await
    }

    async fn prepared_for(&self, name: BranchName) -> Result<Option<Duration>, NotAnswered> {
        let gid = Gid(name);
        let age = format!(
            "SELECT (extract(epoch FROM now() - prepared) * 1000)::int8 FROM pg_prepared_xacts WHERE gid = '{gid}'"
        );
        let rows =
            self.ask(|| format!("can't read the age of {gid}"), async |client| query_rows(client, &age).await).await?;
        Ok(rows.first().and_then(|row| row.get(0)?.parse().ok()).map(Duration::from_millis))
    }

    async fn finish(&self, name: BranchName, outcome: Outcome, _: &[u8]) -> Result<Finished, NotAnswered> {
        let what = || finish_failed(Gid(name), outcome);
        let statement = self.ask_without_limit(&what, async |client| {
            finish_prepared(&mut client.as_client(), Gid(name), outcome).await
        });
        while_running(statement, || self.is_ending(Gid(name), outcome)).await
    }

    async fn xa_outcome(&self, name: BranchName, evidence: &[u8]) -> Result<XaOutcome, NotAnswered> {
        let Some(evidence) = Evidence::parse(evidence) else { return Ok(XaOutcome::Unknown) };
        let what = || format!("can't read how {} ended, transaction {evidence}", Gid(name));
        let ended = self.ask(what, async |client| read_outcome(&mut client.as_client(), evidence).await).await?;
        let is_kept = ended == XaOutcome::Unknown && self.has_kept(name, evidence).await?;
        Ok(if is_kept { XaOutcome::Committed } else { ended })
    }

    async fn has_lost_writes(&self, name: BranchName, evidence: &[u8]) -> Result<bool, NotAnswered> {
        let Some(evidence) = Evidence::parse(evidence) else { return Ok(false) };
        self.is_past_recovery(name, evidence).await
    }

    fn is_ambiguous_evidence(&self, evidence: &[u8]) -> bool {
        Evidence::parse(evidence).is_some_and(|evidence| evidence.system.is_none())
    }
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PostgreSQL {}", self.resource)
    }
}

/// Without a prepared statement: one round trip, and works through a connection pooler.
pub(super) async fn query_rows(client: &Client, query: &str) -> Result<Vec<SimpleQueryRow>, tokio_postgres::Error> {
    let messages = client.simple_query(query).await?;
    let row = |message| match message {
        SimpleQueryMessage::Row(row) => Some(row),
        _ => None,
    };
    Ok(messages.into_iter().filter_map(row).collect())
}

pub(super) async fn is_prepared(client: &Client, gid: Gid) -> Result<bool, tokio_postgres::Error> {
    let look = format!("SELECT 1 FROM pg_prepared_xacts WHERE gid = '{gid}' AND database = current_database()");
    Ok(!query_rows(client, &look).await?.is_empty())
}
