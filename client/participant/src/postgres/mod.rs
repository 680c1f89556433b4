//! A PostgreSQL database as a resource. The application works in its own sessions, with its own SQL. On commit, the
//! client prepares them (`PREPARE TRANSACTION`), sends their votes with the commit request, and settles them. If the
//! application dies, the resource's [`Agent`] settles what it left prepared.
//!
//! ```text
//!   application ── XaSession ── BEGIN, SQL, PREPARE TRANSACTION ──▶ PostgreSQL ◀── COMMIT PREPARED ── Agent ◀── Verdict
//!        └──────── Commit, with the vote and the transaction's number ──▶ Verdict
//! ```
//!
//! ```no_run
//! use verdict_client::Verdict;
//! use verdict_participant::postgres::{self, Postgres};
//!
//! # async fn pay(verdict: &Verdict) -> Result<(), Box<dyn std::error::Error>> {
//! let pool = postgres::pool("host=127.0.0.1 user=shop dbname=shop", 16)?;
//! let accounts = Postgres::open(verdict, "accounts".try_into()?, pool).await?;
//!
//! let mut payment = verdict.transaction();
//! let session = accounts.enlist(&mut payment).await?;
//! let pay = "UPDATE accounts SET balance = balance - 5 WHERE id = $1";
//! session.connection().await?.execute(pay, &[&17]).await?;
//! // More branches, in this database or others.
//! let decision = payment.commit().await?;
//! # Ok(())
//! # }
//! ```
//!
//! - A session that has written nothing votes READ_ONLY, and stays open until the outcome. If PREPARE TRANSACTION fails, for
//!   example because of a deferred constraint, the vote is REFUSED with the database's SQLSTATE.
//! - If a statement has failed in the block, PREPARE TRANSACTION rolls back without an error. So it follows a
//!   statement that fails in such a block.
//! - "No such prepared transaction" never acknowledges a commit. `pg_xact_status` of the transaction's number, which
//!   was sent with the vote, shows how it ended.
//! - PostgreSQL refuses to prepare after LISTEN, NOTIFY, or work on temporary tables, and while a cursor WITH HOLD is
//!   open.
//! - Only its owner or a superuser may finish a prepared transaction, and only in the same database. So a session that
//!   took another role (`SET ROLE`) prepares as its login role. Its deferred triggers keep the other role.
//! - A connection returns to the pool without the roles, settings, advisory locks and temporary tables of its user.

mod adapter;
mod database;
mod incarnation;
mod lease;
mod pools;
pub mod table;

use std::sync::Arc;

/// The drivers, in the versions whose types are used here.
pub use {deadpool_postgres, tokio_postgres};

use deadpool_postgres::{Pool, PoolError};
use thiserror::Error;
use verdict_client::{AgentPlace, CallError, Transaction, Verdict};
pub use verdict_connect::{ConnectError, Secret, postgres::Connector};
use verdict_types::ResourceName;

use self::adapter::Deadpool;
pub use self::{
    adapter::{StatementText, XaConnection, XaSession},
    database::Database,
    pools::{DsnError, hosts, pool, pool_with},
};
use crate::{
    driver::postgres::{Problem, Resource, SessionBranch, check, gid, session_name},
    xa::{Agent, ClusterError},
};

/// A database on which applications work in Verdict's transactions. Clones share the pool.
#[derive(Clone, Debug)]
pub struct Postgres {
    shared: Resource<Deadpool>,
}

/// Why a database can't be used now.
#[derive(Debug, Error)]
pub enum PostgresError {
    #[error("{resource}: this cluster can't coordinate it")]
    Cluster {
        resource: ResourceName,
        #[source]
        source: ClusterError,
    },
    #[error("{resource}: no connection to PostgreSQL")]
    Connect {
        resource: ResourceName,
        #[source]
        source: PoolError,
    },
    #[error("{resource}: PostgreSQL reported an error")]
    Database {
        resource: ResourceName,
        #[source]
        source: tokio_postgres::Error,
    },
    #[error("{resource}: PostgreSQL does not answer: check that it runs and is reachable")]
    Timeout { resource: ResourceName },
    /// With this setting the database can lose votes, or can't prepare transactions. Or it is not that of the resource.
    #[error("{resource}: {setting} is {value}: {advice}")]
    UnsafeSetting { resource: ResourceName, setting: &'static str, value: String, advice: String },
    #[error("the branch can't be added")]
    Enlist(#[source] CallError),
    #[error("{resource}: commit or rollback was requested, so the session accepts no more work")]
    SessionEnded { resource: ResourceName },
}

impl Postgres {
    /// Checks that the cluster has an agent for the resource in this database, which must support two-phase commit
    /// safely. Logs a warning for settings that could be better.
    ///
    /// A session holds a connection of the pool until its transaction has ended. If that connection breaks while the
    /// branch is prepared, the branch is settled over a new connection, which is not from the pool and is closed at
    /// once.
    ///
    /// # Errors
    /// [`PostgresError`], which names the remedy.
    pub async fn open(verdict: &Verdict, resource: ResourceName, pool: Pool) -> Result<Self, PostgresError> {
        Self::open_for(AgentPlace::Nodes, verdict, resource, pool).await
    }

    /// As [`Self::open`], for a resource that the cluster knows as a participant. That must serve [`Self::agent`].
    ///
    /// # Errors
    /// [`PostgresError`]
    pub async fn open_with_own_agent(
        verdict: &Verdict,
        resource: ResourceName,
        pool: Pool,
    ) -> Result<Self, PostgresError> {
        Self::open_for(AgentPlace::Participant, verdict, resource, pool).await
    }

    async fn open_for(
        agent: AgentPlace,
        verdict: &Verdict,
        resource: ResourceName,
        pool: Pool,
    ) -> Result<Self, PostgresError> {
        let shared = Resource::open(verdict, resource.clone(), Deadpool(pool), agent).await;
        Ok(Self { shared: shared.map_err(|problem| PostgresError::new(resource, problem))? })
    }

    /// Turns the guard off. A `COMMIT` among the application's statements then commits the branch's work alone, and is
    /// noticed only afterwards.
    #[must_use]
    pub fn without_commit_guard(mut self) -> Self {
        self.shared.guards_commit = false;
        self
    }

    /// Begins a branch: a session with its own transaction, in which the application works.
    ///
    /// The cluster learns of the branch on commit. If the application dies before, PostgreSQL rolls back.
    ///
    /// # Errors
    /// [`PostgresError`]
    pub async fn enlist(&self, transaction: &mut Transaction) -> Result<XaSession, PostgresError> {
        self.enlist_with(transaction, "").await
    }

    /// As [`Self::enlist`], and runs `setup` first: statements such as `SET TRANSACTION` and `LOCK`, which have to come
    /// before the guard against `COMMIT`, because that takes the snapshot.
    ///
    /// # Errors
    /// [`PostgresError`]
    pub async fn enlist_with(&self, transaction: &mut Transaction, setup: &str) -> Result<XaSession, PostgresError> {
        let begun = SessionBranch::begin(&self.shared, transaction, setup).await;
        begun.map(XaSession).map_err(|problem| PostgresError::new(self.shared.resource.clone(), problem))
    }

    /// Returns an agent that settles what applications left prepared. Pass it to
    /// [`Participants`](crate::Participants), which asks the cluster about every branch of this cluster
    /// that stays prepared for too long. The agent's role must own what applications prepare, or be a superuser.
    #[must_use]
    pub fn agent(&self) -> Agent<Database> {
        let Resource { resource, driver: Deadpool(pool), cluster, .. } = &self.shared;
        Agent::new(Arc::new(Database::new(resource.clone(), pool.clone())), Some(*cluster))
    }
}

impl PostgresError {
    fn new(resource: ResourceName, problem: Problem<tokio_postgres::Error, PoolError>) -> Self {
        match problem {
            Problem::Cluster(source) => Self::Cluster { resource, source },
            Problem::Connect(source) => Self::Connect { resource, source },
            Problem::Database(source) => Self::Database { resource, source },
            Problem::Timeout => Self::Timeout { resource },
            Problem::UnsafeSetting { setting, value, advice } => {
                Self::UnsafeSetting { resource, setting, value, advice }
            }
            Problem::Enlist(source) => Self::Enlist(source),
        }
    }
}
