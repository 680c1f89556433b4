//! Implements [`XaDatabase`] for MariaDB and MySQL.

mod address;
mod failovers;
mod probes;
mod sessions;

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use mysql_async::{Conn, Error, Pool, prelude::Queryable};
use parking_lot::Mutex;
use tokio::time::Instant;
use verdict_client::{NotAnswered, with_causes};
use verdict_types::{BranchId, BranchNumber, ClusterId, Outcome, ResourceName, Xid};

use super::{
    super::{
        MAX_DEAD_CONNECTIONS,
        driver::Connection as _,
        driver::mysql::{
            SET_UP_SESSION,
            evidence::DETACHED,
            finishing::{Finisher, NOT_LISTED, RecoveredRow, with_timeout},
            kept_writes::check_engines,
            location::locate,
        },
        xa::{
            BranchName, CheckResult, Finished, Identity, Location, PreparedBranch, Severity, XaDatabase, XaOutcome,
            address::{Address, LastLogin},
            failovers::Failovers,
            finding_for,
            sessions::Sessions,
            while_running,
        },
    },
    ConnectorPool,
    errors::{LOCK_WAIT_TIMEOUT, error_code, unavailable},
    evidence::{EvidenceTable, SWEEP_BATCH},
    identity,
    keys::check_keys,
    name::{XaName, branch_of},
    pools::{DsnError, parse, pool_with},
    settings::Settings,
    statements::{try_prepare, try_statements},
};

/// A MariaDB or MySQL server, and the database on it that is the resource. Clones share the pool.
#[derive(Clone)]
pub struct Database {
    resource: ResourceName,
    pool: ConnectorPool,
    sweeps: Arc<Mutex<SweepTimes>>,
    known: Arc<Mutex<sessions::Known>>,
    sighting: Arc<Mutex<Option<failovers::Sighting>>>,
    last_login: Arc<LastLogin>,
}

/// When old evidence was and will be deleted.
#[derive(Clone, Copy, Debug, Default)]
struct SweepTimes {
    /// Since then every scan has succeeded.
    reachable_since: Option<Instant>,
    last: Option<Instant>,
    is_paused: bool,
}

/// A session that has held a prepared branch for this long is considered hung, and killed.
const HUNG_AFTER: Duration = Duration::from_millis(1_500);
/// The time between the end of an outage and the first sweep. Many outcomes arrive then, and may need old evidence.
const SWEEP_DELAY: Duration = Duration::from_secs(3600);
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

impl Database {
    /// Uses the pool's database, which its URL must name. To kill hung sessions, the user must be that of the
    /// applications, or have the privileges `CONNECTION ADMIN` (MySQL: `CONNECTION_ADMIN`) and `PROCESS`. On MySQL it also needs
    /// `XA_RECOVER_ADMIN`.
    #[must_use]
    pub fn new(resource: ResourceName, pool: Pool) -> Self {
        Self::with_pool(resource, pool.into())
    }

    /// As [`Self::new`], with a pool from [`pool_with`].
    #[must_use]
    pub fn with_pool(resource: ResourceName, pool: ConnectorPool) -> Self {
        Self {
            resource,
            pool,
            sweeps: Arc::default(),
            known: Arc::default(),
            sighting: Arc::default(),
            last_login: Arc::default(),
        }
    }

    /// Uses the database of a URL, with a pool of its own.
    ///
    /// # Errors
    /// [`DsnError`]
    pub fn at(resource: ResourceName, url: &str, connections: usize) -> Result<Self, DsnError> {
        Ok(Self::with_pool(resource, pool_with(parse(url)?, connections)?))
    }

    #[must_use]
    pub fn resource(&self) -> &ResourceName {
        &self.resource
    }

    pub(super) async fn connect(&self) -> Result<Conn, Error> {
        self.pool.get_conn().await
    }

    /// Returns a working connection with autocommit on.
    pub(super) async fn working_connection(&self) -> Result<(Conn, EvidenceTable), NotAnswered> {
        let (connection, table, _) = self.connect_and_query(set_up, "can't set up a session").await?;
        Ok((connection, table))
    }

    /// Runs a first statement, which shows whether a connection works. Only `XA RECOVER` returns rows.
    async fn connect_and_query(
        &self,
        statement: fn(&Conn) -> &'static str,
        failure: &str,
    ) -> Result<(Conn, EvidenceTable, Vec<RecoveredRow>), NotAnswered> {
        let unreachable = |error| unavailable(format!("{}: no connection to the server", self.resource), error);
        let mut dead = 0;
        let (connection, rows) = loop {
            let mut connection = self.connect().await.map_err(unreachable)?;
            match connection.query(statement(&connection)).await {
                Ok(rows) => break (connection, rows),
                Err(error) if !error.is_fatal() => return Err(unavailable(failure, error)),
                // The connection has died in the pool.
                Err(_) if dead < MAX_DEAD_CONNECTIONS => dead += 1,
                Err(error) => return Err(unreachable(error)),
            }
        };
        let table = EvidenceTable::of(&connection)
            .ok_or_else(|| NotAnswered::unavailable(format!("{}: its URL names no database", self.resource)))?;
        Ok((connection, table, rows))
    }

    /// Deletes up to 2,000 rows of evidence that are too old to be needed, and returns how many. An agent does this by
    /// itself once the database has been reachable for an hour.
    ///
    /// # Errors
    /// [`NotAnswered`] if the database is unreachable.
    pub async fn sweep_evidence(&self, cluster: ClusterId) -> Result<usize, NotAnswered> {
        with_timeout(async {
            let (mut connection, table) = self.working_connection().await?;
            let swept = table.sweep(&mut connection, cluster).await;
            swept.map_err(|error| unavailable("can't delete old rows of verdict_branches", error))
        })
        .await
    }

    /// A branch that had left its session before it voted cannot meet a disconnect, so one packet ends it.
    async fn end_detached(&self, name: BranchName, outcome: Outcome) -> Result<(), Error> {
        let mut connection = self.connect().await?;
        let end = XaName::new(&self.resource, name).end_statement(outcome);
        let statements = format!("{}, {FAIL_IF_READ_ONLY}; {end}", set_up(&connection));
        connection.run(&statements).await
    }

    fn finisher(&self) -> Finisher<'_, Self> {
        Finisher { resource: &self.resource, driver: self }
    }

    async fn recover(&self, connection: &mut Conn, cluster: ClusterId) -> Result<Vec<BranchId>, NotAnswered> {
        self.finisher().recover(connection, cluster).await
    }

    /// An error is harmless: the next sweep deletes the rows.
    async fn sweep_if_due(&self, cluster: ClusterId) {
        if !self.sweep_is_due(Instant::now()) {
            return;
        }
        match self.sweep_evidence(cluster).await {
            Ok(deleted) if deleted == SWEEP_BATCH => self.sweeps(|sweeps| sweeps.last = None),
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(resource = %self.resource, error = with_causes(&error), "could not delete old evidence, will retry")
            }
        }
    }

    fn sweep_is_due(&self, now: Instant) -> bool {
        self.sweeps(|sweeps| {
            let reachable_for = now.duration_since(*sweeps.reachable_since.get_or_insert(now));
            let due = reachable_for >= SWEEP_DELAY
                && !sweeps.is_paused
                && sweeps.last.is_none_or(|last| now.duration_since(last) >= SWEEP_INTERVAL);
            if due {
                sweeps.last = Some(now);
            }
            due
        })
    }

    fn sweeps<T>(&self, change: impl FnOnce(&mut SweepTimes) -> T) -> T {
        change(&mut self.sweeps.lock())
    }

    async fn list(&self, cluster: ClusterId, limit: usize) -> Result<(Vec<PreparedBranch>, Identity), NotAnswered> {
        let (mut connection, _, rows) = self.connect_and_query(|_| "XA RECOVER", NOT_LISTED).await?;
        let prepared = self.finisher().own_branches(cluster, &rows).into_iter().take(limit);
        let prepared = prepared.map(|branch| PreparedBranch { branch, evidence: LISTED.into() }).collect();
        let mut found = match self.read_beside_empty_table(&mut connection, cluster).await {
            Some(found) => found,
            None => self.read_identity(&mut connection).await?,
        };
        if found.needs_table {
            drop(connection);
            (connection, found) = self.create_table().await?;
        }
        self.record_sighting(&mut connection, cluster, &found).await;
        Ok((prepared, found.identity))
    }

    /// Creates `verdict_branches` if the database needs it.
    async fn create_table(&self) -> Result<(Conn, identity::Found), NotAnswered> {
        let (mut connection, table) = self.working_connection().await?;
        let mut found = self.read_identity(&mut connection).await?;
        if found.needs_table {
            let created = table.create_if_quiet(&mut connection).await;
            created.map_err(|error| unavailable("verdict_branches is missing", error))?;
            found = self.read_identity(&mut connection).await?;
        }
        Ok((connection, found))
    }

    async fn read_identity(&self, connection: &mut Conn) -> Result<identity::Found, NotAnswered> {
        let found = identity::read(connection).await.map_err(|error| unavailable("can't read its identity", error))?;
        if found.is_read_only {
            self.pool.forget_host();
            return Err(NotAnswered::unavailable(format!("{}: the server is read_only", self.resource)));
        }
        Ok(found)
    }
}

/// Without a reset, an application that shares the pool would inherit the lock timeout.
fn set_up(connection: &Conn) -> &'static str {
    if connection.opts().pool_opts().reset_connection() { SET_UP_SESSION } else { "SET autocommit = 1" }
}

/// A part of SET. [`Finisher::finish_branch`] then reports why the branch must wait.
const FAIL_IF_READ_ONLY: &str = "autocommit = IF(@@read_only, 'read_only', 'ON')";

const MISSING_TABLE: &str = "is missing, or this user may not read it: run the SQL that `verdict schema mariadb transactions \
    --grant USER` prints as the database's administrator";

/// The evidence of a listed branch. Its row is found by name, so this only has to be non-empty.
const LISTED: &[u8] = b"listed";

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MariaDB or MySQL {}", self.resource)
    }
}

#[tonic::async_trait]
impl XaDatabase for Database {
    /// Creates the table `verdict_branches` unless the database is empty. Its creation time is the timeline: a restored
    /// database has a newly created table.
    async fn probe(&self) -> Result<Identity, NotAnswered> {
        Ok(with_timeout(self.create_table()).await?.1.identity)
    }

    fn failovers(&self) -> Option<&dyn Failovers> {
        Some(self)
    }

    async fn released_system(&self) -> Result<Option<String>, NotAnswered> {
        with_timeout(async {
            let settings = Settings::read(&mut self.working_connection().await?.0).await;
            Ok(Some(settings.map_err(|error| unavailable("can't read the server's settings", error))?.server()))
        })
        .await
    }

    fn address(&self) -> Option<&dyn Address> {
        Some(self)
    }

    fn sessions(&self) -> Option<&dyn Sessions> {
        Some(self)
    }

    fn connections(&self) -> Option<usize> {
        self.pool.size()
    }

    /// The driver's pool shrinks by itself.
    fn close_idle_connections(&self, keep: usize) {
        if keep == 0 {
            self.pool.forget_host();
        }
    }

    async fn locate(&self) -> Result<Option<Location>, NotAnswered> {
        with_timeout(async {
            let (mut connection, _) = self.working_connection().await?;
            locate(&mut connection).await.map(Some).map_err(|error| unavailable("can't read its name", error))
        })
        .await
    }

    async fn check(&self) -> Result<Vec<CheckResult>, NotAnswered> {
        with_timeout(async {
            let (mut connection, table) = self.working_connection().await?;
            let settings = Settings::read(&mut connection).await;
            let settings = settings.map_err(|error| unavailable("can't read the server's settings", error))?;
            let mut findings = settings.findings();
            // If one of these is refused, no branch can be settled.
            let recover = self.recover(&mut connection, ClusterId([0; 16])).await.err();
            findings.push(finding_for("XA RECOVER", recover));
            let evidence = table.create_unless_empty(&mut connection).await;
            let exists = matches!(evidence, Ok(true));
            let evidence = evidence.err();
            findings.push(finding_for("verdict_branches", evidence.map(|error| unavailable(MISSING_TABLE, error))));
            if exists && let Err(error) = table.check_delete(&mut connection).await {
                if error_code(&error) == Some(LOCK_WAIT_TIMEOUT) {
                    return Err(unavailable("the database takes no writes now", error));
                }
                let refused = unavailable("verdict_branches grows for ever: grant the agent DELETE on it", error);
                findings.push(CheckResult { severity: Severity::Warning, ..finding_for("DELETE", Some(refused)) });
            }
            if findings.iter().all(|finding| finding.severity != Severity::Error) {
                let refused = match try_statements(&mut connection, &table).await {
                    Err(error) if error_code(&error) == Some(LOCK_WAIT_TIMEOUT) => {
                        return Err(unavailable("the database takes no commits now", error));
                    }
                    result => result.err(),
                };
                findings.push(finding_for("statements", refused.map(|error| unavailable("one is refused", error))));
                findings.push(self.check_privileges(&mut connection).await?);
            }
            let engines = check_engines(&mut connection).await;
            findings.extend(engines.map_err(|error| unavailable("can't list the database's tables", error))?);
            let keys = check_keys(&mut connection).await;
            findings.extend(keys.map_err(|error| unavailable("can't list the database's keys", error))?);
            // Only a user with the privilege `PROCESS` sees the sessions of replicas.
            let replicas = "SELECT 1 FROM information_schema.PROCESSLIST WHERE COMMAND LIKE 'Binlog Dump%'";
            let replica = connection.query_first::<u8, _>(replicas).await;
            if replica.map_err(|error| unavailable("can't list the server's sessions", error))?.is_some() {
                findings.extend(settings.replication_warning());
            }
            Ok(findings)
        })
        .await
    }

    async fn check_prepare(&self) -> Option<CheckResult> {
        let tried = with_timeout(async {
            let (mut connection, _) = self.working_connection().await?;
            try_prepare(&mut connection).await.map_err(|error| unavailable("can't prepare and commit", error))
        });
        Some(finding_for("two-phase commit", tried.await.err()))
    }

    async fn find_undurable_setting(&self) -> Result<Option<CheckResult>, NotAnswered> {
        with_timeout(async {
            let unreadable = |error| unavailable("can't read the server's settings", error);
            let mut connection = self.connect().await.map_err(unreadable)?;
            let settings = Settings::read(&mut connection).await.map_err(unreadable)?;
            Ok(settings.findings().into_iter().find(CheckResult::is_undurable))
        })
        .await
    }

    async fn find_foreign_branches(&self, own: ClusterId, age: Duration) -> Result<Vec<String>, NotAnswered> {
        let (_, _, rows) = with_timeout(self.connect_and_query(|_| "XA RECOVER", NOT_LISTED)).await?;
        // The server does not show when a branch was prepared, so the age is that of its transaction.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let is_old = |xid: Xid| now.saturating_sub(Duration::from_millis(xid.created_at().as_millis())) >= age;
        let rollback = |row: &RecoveredRow| {
            let cluster = Some(ClusterId(*row.3.first_chunk()?)).filter(|cluster| *cluster != own)?;
            let branch = branch_of(&self.resource, cluster, row).filter(|branch| is_old(branch.xid))?;
            Some(XaName::new(&self.resource, BranchName { cluster, branch }).end_statement(Outcome::Aborted))
        };
        Ok(rows.iter().filter_map(rollback).collect())
    }

    async fn list_prepared(&self, cluster: ClusterId, limit: usize) -> Result<Vec<PreparedBranch>, NotAnswered> {
        Ok(self.scan(cluster, limit).await?.0)
    }

    async fn scan(&self, cluster: ClusterId, limit: usize) -> Result<(Vec<PreparedBranch>, Identity), NotAnswered> {
        let listed = with_timeout(self.list(cluster, limit)).await;
        if listed.is_ok() {
            self.sweep_if_due(cluster).await;
        } else {
            // The other idle connections may lead to a lost machine too.
            self.pool.forget_host();
            self.sweeps(|sweeps| sweeps.reachable_since = None);
        }
        listed
    }

    async fn committed_branches(&self, cluster: ClusterId, xid: Xid) -> Result<Vec<BranchNumber>, NotAnswered> {
        with_timeout(async {
            let (mut connection, table) = self.working_connection().await?;
            let name = XaName::new(&self.resource, BranchName { cluster, branch: BranchId { xid, number: 0 } });
            let numbers = table.committed(&mut connection, &name).await;
            numbers.map_err(|error| unavailable("can't read verdict_branches", error))
        })
        .await
    }

    async fn incarnation(&self, cluster: ClusterId) -> Result<u64, NotAnswered> {
        with_timeout(async {
            let (mut connection, table) = self.working_connection().await?;
            let read = table.incarnation(&mut connection, cluster).await;
            read.map_err(|error| unavailable("can't read verdict_branches", error))
        })
        .await
    }

    async fn record_incarnation(&self, cluster: ClusterId, number: u64) -> Result<(), NotAnswered> {
        with_timeout(async {
            let (mut connection, table) = self.working_connection().await?;
            let recorded = table.record_incarnation(&mut connection, cluster, number).await;
            recorded.map_err(|error| unavailable("can't stop the old nodes: grant INSERT on verdict_branches", error))
        })
        .await
    }

    fn keep_evidence(&self, keep: bool) {
        self.sweeps(|sweeps| sweeps.is_paused = keep);
    }

    async fn is_prepared(&self, name: BranchName) -> Result<bool, NotAnswered> {
        with_timeout(async {
            let (mut connection, _) = self.working_connection().await?;
            Ok(self.recover(&mut connection, name.cluster).await?.contains(&name.branch))
        })
        .await
    }

    async fn prepared_for(&self, name: BranchName) -> Result<Option<Duration>, NotAnswered> {
        with_timeout(async {
            let (mut connection, table) = self.working_connection().await?;
            let holder = table.holder(&mut connection, &XaName::new(&self.resource, name)).await;
            let holder = holder.map_err(|error| unavailable("can't read the branch's age", error))?;
            Ok(holder.filter(|holder| !holder.is_early).map(|holder| holder.held))
        })
        .await
    }

    /// The application usually settles the branch first, in the session that prepared it. A session that stays idle is
    /// killed. The branch's own row names that session, so `evidence` need not be trusted for that.
    async fn finish(&self, name: BranchName, outcome: Outcome, evidence: &[u8]) -> Result<Finished, NotAnswered> {
        let finisher = self.finisher();
        let finish = async {
            let is_detached = evidence.starts_with(format!("{DETACHED}@").as_bytes());
            if is_detached && self.end_detached(name, outcome).await.is_ok() {
                return Ok(Finished::Done);
            }
            finisher.finish_branch(name, outcome, HUNG_AFTER).await
        };
        while_running(finish, || finisher.is_ending(name)).await
    }

    async fn xa_outcome(&self, name: BranchName, _: &[u8]) -> Result<XaOutcome, NotAnswered> {
        self.finisher().xa_outcome(name).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_evidence_is_deleted_while_a_restore_needs_it() {
        let resource = "bank".try_into().expect("the name is valid");
        let database = Database::at(resource, "mysql://app@127.0.0.1:1/bank", 1).expect("the URL is valid");
        let reached = Instant::now();
        assert!(!database.sweep_is_due(reached));
        database.keep_evidence(true);
        assert!(!database.sweep_is_due(reached + SWEEP_DELAY));
        database.keep_evidence(false);
        assert!(database.sweep_is_due(reached + SWEEP_DELAY));
    }
}
