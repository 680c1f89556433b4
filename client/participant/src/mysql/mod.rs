//! A MariaDB or MySQL database as a resource. The application works in its own sessions, with its own SQL. On commit,
//! the client prepares them (`XA PREPARE`), sends their votes with the commit request, and settles them. If the
//! application dies, the resource's [`Agent`] settles what it left prepared.
//!
//! ```text
//!   application ── XaSession ── XA START, SQL, XA PREPARE, XA COMMIT ──▶ MariaDB ◀── XA COMMIT ── Agent ◀── Verdict
//!        └─────────────── Commit, with the vote ──▶ Verdict
//! ```
//!
//! ```no_run
//! use verdict_client::Verdict;
//! use verdict_participant::mysql::{self, Mysql};
//!
//! # async fn pay(verdict: &Verdict) -> Result<(), Box<dyn std::error::Error>> {
//! let pool = mysql::pool("mysql://shop:secret@127.0.0.1/shop", 16)?;
//! let accounts = Mysql::open(verdict, "accounts".try_into()?, pool).await?;
//!
//! let mut payment = verdict.transaction();
//! let session = accounts.enlist(&mut payment).await?;
//! let pay = "UPDATE accounts SET balance = balance - 5 WHERE id = ?";
//! session.connection().await?.exec_drop(pay, (17,)).await?;
//! // More branches, in this database or others.
//! let decision = payment.commit().await?;
//! # Ok(())
//! # }
//! ```
//!
//! - Each branch writes a row into `verdict_branches` ([`SCHEMA`]) before it is prepared. "No such branch" never
//!   acknowledges a commit: the presence or absence of the row shows how the branch ended.
//! - So a branch votes PREPARED even if it has written nothing else. [Enlist](Mysql::enlist_read_only) a branch that
//!   only reads as read-only: it votes READ_ONLY, as does one whose session is read-only, and ends with the outcome.
//! - On MariaDB the session that prepared a branch ends it. After that session has broken, any other can. If it hangs,
//!   the agent kills the session first.
//! - A session that breaks before it is prepared has lost its work, and votes REFUSED. So does one that met a deadlock.
//!   Any other failed statement, for example after a lock wait timeout, leaves the earlier work of the branch intact.
//! - A branch accepts no DDL, `COMMIT` or `BEGIN`. Don't change non-transactional tables in it.

mod adapter;
mod connection;
mod database;
mod evidence;
mod identity;
mod keys;
mod pools;
mod statements;
pub mod table;

use std::sync::Arc;

/// The driver, in the version whose types are used here.
pub use mysql_async;

use mysql_async::{Error, Pool};
use thiserror::Error;
use verdict_client::{AgentPlace, CallError, Transaction, Verdict};
pub use verdict_connect::{
    ConnectError, Secret,
    mysql::{Connector, Pool as ConnectorPool},
};
use verdict_types::ResourceName;

pub use self::{
    adapter::XaSession,
    connection::{StatementText, XaConnection},
    database::Database,
    pools::{DsnError, hosts, pool, pool_with},
};
pub use crate::driver::mysql::MAX_RESOURCE;
use crate::{
    driver::mysql::{AccessMode, Problem, Resource, SessionBranch, errors, name, settings},
    xa::{Agent, ClusterError},
};

/// The table `verdict_branches`. Each database that is a resource needs one; [`Mysql::open`] creates it if its user
/// may.
pub const SCHEMA: &str = crate::driver::mysql::evidence::SCHEMA;

/// A database on which applications work in Verdict's transactions. Clones share the pool.
#[derive(Clone, Debug)]
pub struct Mysql {
    shared: Resource<Database>,
}

/// Why a database can't be used now.
#[derive(Debug, Error)]
pub enum MysqlError {
    #[error("{resource}: the name is longer than {MAX_RESOURCE} bytes, the maximum in an XA name")]
    NameTooLong { resource: ResourceName },
    #[error("{resource}: this cluster can't coordinate it")]
    Cluster {
        resource: ResourceName,
        #[source]
        source: ClusterError,
    },
    #[error("{resource}: no connection to the server")]
    Connect {
        resource: ResourceName,
        #[source]
        source: Error,
    },
    #[error("{resource}: the server reported an error")]
    Database {
        resource: ResourceName,
        #[source]
        source: Error,
    },
    #[error("{resource}: the pool's URL names no database: add it as its path")]
    NoDatabase { resource: ResourceName },
    /// With this setting the database can lose votes, or can't prepare branches. Or it is not that of the resource.
    #[error("{resource}: {setting} is {value}: {advice}")]
    UnsafeSetting { resource: ResourceName, setting: &'static str, value: String, advice: String },
    #[error(
        "{resource}: verdict_branches is missing and can't be created: have an administrator create it, or grant CREATE"
    )]
    Evidence {
        resource: ResourceName,
        #[source]
        source: Error,
    },
    #[error("the branch can't be added")]
    Enlist(#[source] CallError),
    #[error("{resource}: commit or rollback was requested, so the session accepts no more work")]
    SessionEnded { resource: ResourceName },
}

impl Mysql {
    /// Checks that the cluster has an agent for the resource in this database, whose server must support two-phase commit
    /// safely. Logs a warning for settings that could be better. Creates the table `verdict_branches` if it is missing.
    /// In an empty database the first branch does that.
    ///
    /// The pool's URL names the database. A session holds a connection of the pool until its transaction has ended.
    /// Isolation and other session settings are the pool's (`setup`); a branch can't change them.
    ///
    /// # Errors
    /// [`MysqlError`], which names the remedy.
    pub async fn open(verdict: &Verdict, resource: ResourceName, pool: Pool) -> Result<Self, MysqlError> {
        Self::open_with(verdict, resource, pool.into()).await
    }

    /// Skips the check for a ROLLBACK whose error a stored procedure has hidden. That saves the server work in a
    /// branch that calls a procedure, or runs a prepared [`mysql_async::Statement`].
    /// Use it only if no procedure or compound statement in a branch runs ROLLBACK: its work would commit.
    #[must_use]
    pub fn without_rollback_check(self) -> Self {
        Self { shared: self.shared.without_rollback_check() }
    }

    /// As [`Self::open`], with a pool from [`pool_with`].
    ///
    /// # Errors
    /// [`MysqlError`]
    pub async fn open_with(verdict: &Verdict, resource: ResourceName, pool: ConnectorPool) -> Result<Self, MysqlError> {
        Self::open_for(AgentPlace::Nodes, verdict, resource, pool).await
    }

    /// As [`Self::open`], for a resource that the cluster knows as a participant. That must serve [`Self::agent`].
    ///
    /// # Errors
    /// [`MysqlError`]
    pub async fn open_with_own_agent(
        verdict: &Verdict,
        resource: ResourceName,
        pool: impl Into<ConnectorPool>,
    ) -> Result<Self, MysqlError> {
        Self::open_for(AgentPlace::Participant, verdict, resource, pool.into()).await
    }

    async fn open_for(
        agent: AgentPlace,
        verdict: &Verdict,
        resource: ResourceName,
        pool: ConnectorPool,
    ) -> Result<Self, MysqlError> {
        let shared =
            Resource::open(verdict, resource.clone(), Database::with_pool(resource.clone(), pool), agent).await;
        Ok(Self { shared: shared.map_err(|problem| MysqlError::new(resource, problem))? })
    }

    /// Begins a branch: a session in which the application works.
    ///
    /// The cluster learns of the branch on commit. If the application dies before, the server rolls back.
    ///
    /// # Errors
    /// [`MysqlError`]
    pub async fn enlist(&self, transaction: &mut Transaction) -> Result<XaSession, MysqlError> {
        self.begin(transaction, AccessMode::ReadWrite).await
    }

    /// Begins a branch that only reads, at the isolation of the pool's sessions; the server rejects writes. It votes
    /// READ_ONLY, adds no entry to the cluster's log, and has no second phase.
    ///
    /// # Errors
    /// [`MysqlError`]
    pub async fn enlist_read_only(&self, transaction: &mut Transaction) -> Result<XaSession, MysqlError> {
        self.begin(transaction, AccessMode::ReadOnly).await
    }

    /// Returns an agent that settles what applications left prepared. Pass it to
    /// [`Participants`](crate::Participants), which asks the cluster about every branch of this cluster
    /// and resource that stays prepared for too long.
    #[must_use]
    pub fn agent(&self) -> Agent<Database> {
        Agent::new(Arc::new(self.shared.driver.clone()), Some(self.shared.cluster))
    }

    async fn begin(&self, transaction: &mut Transaction, access: AccessMode) -> Result<XaSession, MysqlError> {
        let begun = SessionBranch::begin(&self.shared, transaction, access).await;
        begun.map(XaSession).map_err(|problem| MysqlError::new(self.shared.resource.clone(), problem))
    }
}

impl MysqlError {
    fn new(resource: ResourceName, problem: Problem<Error>) -> Self {
        match problem {
            Problem::Cluster(source) => Self::Cluster { resource, source },
            Problem::Connect(source) => Self::Connect { resource, source },
            Problem::Database(source) => Self::Database { resource, source },
            Problem::NameTooLong => Self::NameTooLong { resource },
            Problem::NoDatabase => Self::NoDatabase { resource },
            Problem::Evidence(source) => Self::Evidence { resource, source },
            Problem::UnsafeSetting { setting, value, advice } => {
                Self::UnsafeSetting { resource, setting, value, advice }
            }
            Problem::Enlist(source) => Self::Enlist(source),
        }
    }
}
