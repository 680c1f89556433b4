//! Databases that support two-phase commit themselves. An application prepares its own transactions; the agent commits
//! or rolls back what the application left prepared.
//!
//! ```text
//!   Verdict ── Prepare, Commit, Rollback, Recover ──▶ Agent ──▶ dyn XaDatabase ──▶ the database's own statements
//!                   settlement ◀── what the result means ──┘
//! ```
//!
//! [`XaDatabase`] has one implementation for each kind of database. [`Agent`] makes a
//! [`ResourceManager`](crate::ResourceManager) of it. This module uses no database driver.

#[doc(hidden)]
pub mod address;
mod agent;
#[cfg(feature = "driver")]
mod cluster;
mod endings;
#[doc(hidden)]
pub mod failovers;
#[cfg(feature = "driver")]
mod location;
#[doc(hidden)]
pub mod sessions;
mod settlement;

use std::{fmt, time::Duration};

use bytes::Bytes;
#[cfg(feature = "driver")]
use verdict_types::ResourceName;
use verdict_types::{BranchId, BranchNumber, ClusterId, Outcome, Xid};

pub use self::agent::Agent;
#[cfg(feature = "driver")]
pub use self::cluster::ClusterError;
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(crate) use self::endings::while_running;
pub(crate) use self::settlement::{settlement_after_finish, settlement_from_evidence};
#[cfg(feature = "driver")]
pub(crate) use self::{
    cluster::cluster_for,
    location::{LocationCheck, LocationError},
};
use crate::NotAnswered;

/// The name under which a database holds a branch. The cluster's id is random, so no other cluster has the same names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BranchName {
    pub cluster: ClusterId,
    pub branch: BranchId,
}

impl fmt::Display for BranchName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", hex::encode(self.cluster.0), self.branch)
    }
}

/// Identifies the data of a database. Another system is another database. Another timeline is the same database after a
/// failover or restore, which may have lost acknowledged transactions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub system: String,
    pub timeline: String,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.system, self.timeline)
    }
}

/// The database that a connection has reached. Unlike an [`Identity`], it tells a server from its copies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    pub database: String,
    /// Describes the server process.
    pub server: String,
    /// Whether names of databases that differ only in case mean the same database on that server.
    pub ignores_case: bool,
    /// The role that owns the connection's prepared branches. Empty if any user may end them.
    pub login: String,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} ({})", self.database, self.server.escape_debug())
    }
}

/// A prepared branch in a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreparedBranch {
    pub branch: BranchId,
    /// Shows how the branch ended, once it is no longer prepared. May be empty.
    pub evidence: Bytes,
}

/// The result of ending a prepared branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finished {
    /// It was prepared, and is now committed or rolled back as requested.
    Done,
    /// No branch of this name is prepared. Something else has ended it, or it was never prepared.
    NotPrepared,
    /// It is prepared, but only the session that prepared it can end it until that session disconnects.
    HeldBySession,
    /// The database has rolled it back by itself.
    RolledBack,
}

/// How a branch ended that is no longer prepared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum XaOutcome {
    Committed,
    Aborted,
    /// Its transaction is still running.
    Open,
    /// There is no evidence, or it is too old.
    Unknown,
}

/// The check of one setting of a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckResult {
    /// The database's own name for it.
    pub setting: &'static str,
    pub value: String,
    pub severity: Severity,
    /// What to do; empty if the setting is fine.
    pub advice: String,
}

impl CheckResult {
    /// Whether a crash can lose a vote or a commit with this value.
    #[doc(hidden)]
    #[must_use]
    pub fn is_undurable(&self) -> bool {
        const OF_POSTGRES: [&str; 3] = ["fsync", "full_page_writes", "synchronous_commit"];
        const OF_MYSQL: [&str; 3] = ["innodb_flush_log_at_trx_commit", "sync_binlog", "innodb_force_recovery"];
        self.severity == Severity::Error && OF_POSTGRES.iter().chain(&OF_MYSQL).any(|name| *name == self.setting)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    Fine,
    /// Works, but can cause avoidable trouble.
    Warning,
    /// The database can lose votes, or can't prepare or settle branches.
    Error,
}

/// Returns the first error, after logging the warnings before it.
#[cfg(feature = "driver")]
pub(crate) fn find_error(resource: &ResourceName, findings: Vec<CheckResult>) -> Option<CheckResult> {
    findings.into_iter().find(|CheckResult { setting, value, severity, advice }| {
        if *severity == Severity::Warning {
            tracing::warn!(%resource, setting, value, advice, "a database setting could be better");
        }
        *severity == Severity::Error
    })
}

#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(crate) fn finding_for(setting: &'static str, refused: Option<NotAnswered>) -> CheckResult {
    let (value, severity) =
        if refused.is_some() { ("refused", Severity::Error) } else { ("can be used", Severity::Fine) };
    let advice = refused.map(|error| verdict_client::with_causes(&error)).unwrap_or_default();
    CheckResult { setting, value: value.to_owned(), severity, advice }
}

#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(crate) fn finding_for_waits(refused: Option<NotAnswered>, grant: &str) -> CheckResult {
    let mut finding = finding_for("deadlock detection", refused);
    if finding.severity != Severity::Fine {
        finding.severity = Severity::Warning;
        finding.advice = format!("only lock timeouts end deadlocks across databases: {grant} ({})", finding.advice);
    }
    finding
}

/// The SQL keyword for an outcome.
#[cfg(feature = "driver")]
pub(crate) fn sql_verb(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Committed => "COMMIT",
        Outcome::Aborted => "ROLLBACK",
    }
}

/// A database that supports two-phase commit, as its agent uses it.
///
/// Each call is independent: it takes a working connection, limits its own time, and may be repeated. An error never
/// means that a branch was committed, rolled back or not found.
#[tonic::async_trait]
pub trait XaDatabase: fmt::Debug + Send + Sync + 'static {
    /// Reads which data the database holds now.
    ///
    /// # Errors
    /// [`NotAnswered`] if the database is unreachable or read-only.
    async fn probe(&self) -> Result<Identity, NotAnswered>;

    /// Reads where its connections lead, for a comparison with those of an application. `None` if it cannot tell.
    ///
    /// # Errors
    /// [`NotAnswered`] if the database is unreachable.
    async fn locate(&self) -> Result<Option<Location>, NotAnswered> {
        Ok(None)
    }

    /// The only [`Location::login`] whose branches it may end, if there is such a limit.
    #[doc(hidden)]
    async fn required_login(&self) -> Result<Option<String>, NotAnswered> {
        Ok(None)
    }

    /// Checks whether the settings support two-phase commit safely.
    ///
    /// # Errors
    /// [`NotAnswered`] if the database is unreachable.
    async fn check(&self) -> Result<Vec<CheckResult>, NotAnswered>;

    /// Finds a setting with which a crash can lose a vote or a commit. It takes one statement.
    #[doc(hidden)]
    async fn find_undurable_setting(&self) -> Result<Option<CheckResult>, NotAnswered> {
        Ok(None)
    }

    /// For each branch of another cluster that is at least this old, the statement that rolls it back.
    #[doc(hidden)]
    async fn find_foreign_branches(&self, _own: ClusterId, _age: Duration) -> Result<Vec<String>, NotAnswered> {
        Ok(Vec::new())
    }

    /// Prepares a transaction without work, and commits it. Only for a person's check: a crash can leave it prepared.
    #[doc(hidden)]
    async fn check_prepare(&self) -> Option<CheckResult> {
        None
    }

    /// Lists the prepared branches of this cluster, oldest first, at most `limit`. Skips all other names, also those
    /// that look similar.
    ///
    /// # Errors
    /// [`NotAnswered`] if the list can't be read.
    async fn list_prepared(&self, cluster: ClusterId, limit: usize) -> Result<Vec<PreparedBranch>, NotAnswered>;

    /// Lists the prepared branches, and reads the identity. A database may need fewer statements for both together.
    #[doc(hidden)]
    async fn scan(&self, cluster: ClusterId, limit: usize) -> Result<(Vec<PreparedBranch>, Identity), NotAnswered> {
        // In this order: after a failover, the new database's list is never attributed to the old one.
        let prepared = self.list_prepared(cluster, limit).await?;
        Ok((prepared, self.probe().await?))
    }

    /// The `system` of its identity as 0.1.3 and earlier releases read it, if that differs.
    #[doc(hidden)]
    async fn released_system(&self) -> Result<Option<String>, NotAnswered> {
        Ok(None)
    }

    /// Its open transactions, if it can show them.
    #[doc(hidden)]
    fn sessions(&self) -> Option<&dyn sessions::Sessions> {
        None
    }

    /// What it has kept of a former server, if it can tell.
    #[doc(hidden)]
    fn failovers(&self) -> Option<&dyn failovers::Failovers> {
        None
    }

    /// Where its new connections lead, if it opens them itself.
    #[doc(hidden)]
    fn address(&self) -> Option<&dyn address::Address> {
        None
    }

    /// The size of its pool, if it is known.
    #[doc(hidden)]
    fn connections(&self) -> Option<usize> {
        None
    }

    /// Closes the connections that are not in use, except for `keep` of them. Later calls open new ones.
    #[doc(hidden)]
    fn close_idle_connections(&self, _keep: usize) {}

    /// Whether the branch is durably prepared.
    ///
    /// # Errors
    /// [`NotAnswered`] if that can't be read.
    async fn is_prepared(&self, name: BranchName) -> Result<bool, NotAnswered>;

    /// How long the branch has been prepared, by the database's own clock. `None` if it cannot tell.
    ///
    /// # Errors
    /// [`NotAnswered`] if that can't be read.
    async fn prepared_for(&self, _name: BranchName) -> Result<Option<Duration>, NotAnswered> {
        Ok(None)
    }

    /// Commits or rolls back a prepared branch, durably. `evidence` is the branch's payload, or comes from the list of
    /// prepared branches, or is empty. It may be malformed. While the database shows that it still runs the statement,
    /// this waits: a session that is given up would go on waiting there, and take one of its connections.
    ///
    /// # Errors
    /// [`NotAnswered`] if the branch may still be prepared.
    async fn finish(&self, name: BranchName, outcome: Outcome, evidence: &[u8]) -> Result<Finished, NotAnswered>;

    /// Finds out from the evidence how a branch ended that is no longer prepared. Without evidence, a record by the name of the
    /// branch can still prove that it has committed. [`XaOutcome::Committed`] and
    /// [`XaOutcome::Aborted`] are final and must be certain: after a failover or restore, the evidence may match another
    /// transaction.
    ///
    /// # Errors
    /// [`NotAnswered`] if that can't be read now.
    async fn xa_outcome(&self, name: BranchName, evidence: &[u8]) -> Result<XaOutcome, NotAnswered>;

    /// The branches of a transaction that are recorded as committed, if the database keeps such records.
    ///
    /// # Errors
    /// [`NotAnswered`] if they can't be read now.
    async fn committed_branches(&self, _cluster: ClusterId, _xid: Xid) -> Result<Vec<BranchNumber>, NotAnswered> {
        Ok(Vec::new())
    }

    /// The newest incarnation of the cluster that is recorded in the database, or 0.
    ///
    /// # Errors
    /// [`NotAnswered`] if that can't be read now.
    async fn incarnation(&self, _cluster: ClusterId) -> Result<u64, NotAnswered> {
        Ok(0)
    }

    /// Records the incarnation of a restored cluster, so that the agents of earlier ones end no branch.
    ///
    /// # Errors
    /// [`NotAnswered`] if it may not be recorded.
    async fn record_incarnation(&self, _cluster: ClusterId, _incarnation: u64) -> Result<(), NotAnswered> {
        Ok(())
    }

    /// While this is set, old records of ended branches are not deleted: a restored cluster needs them.
    fn keep_evidence(&self, _keep: bool) {}

    /// Whether a crash has cut the branch's writes off the log, so that its evidence may match a later transaction.
    async fn has_lost_writes(&self, _name: BranchName, _evidence: &[u8]) -> Result<bool, NotAnswered> {
        Ok(false)
    }

    /// Whether this evidence may match a transaction of another database. The agent then uses it only at the expected one.
    fn is_ambiguous_evidence(&self, _evidence: &[u8]) -> bool {
        false
    }
}
