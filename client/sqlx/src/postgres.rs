//! Branches on a `PgPool`.

use std::sync::Arc;

use sqlx::{Executor, PgConnection, PgPool, Postgres, Row as _, postgres::PgRow};
use verdict_client::{AgentPlace, ResourceName, Transaction, Verdict};
use verdict_participant::driver::{
    Connection as _, Row, ServerError, async_trait,
    postgres::{Driver, Pooled, Problem, Resource, SessionBranch},
};

use crate::{
    Error, XaConnection,
    error::{Failure, downcast},
    lease::{Dialect, Lease},
};

/// A PostgreSQL database on which an application works in Verdict's transactions. Clones share the pool.
#[derive(Clone, Debug)]
pub struct PgResource(Resource<Pool>);

/// A session in which the application works on its branch. Once the session and its transaction are both dropped, the
/// connection returns to the pool, or is closed if it may still be in the branch.
#[derive(Clone, Debug)]
pub struct PgSession(Arc<SessionBranch<Pool>>);

impl PgResource {
    /// Checks that the cluster has an agent for the resource in this database, which must support two-phase commit safely.
    ///
    /// # Errors
    /// [`Error`], which names the remedy.
    pub async fn open(verdict: &Verdict, resource: ResourceName, pool: PgPool) -> Result<Self, Error> {
        let opened = Resource::open(verdict, resource.clone(), Pool(pool), AgentPlace::Nodes).await;
        opened.map(Self).map_err(|problem| explain(resource, problem))
    }

    /// Begins a branch on a connection of the pool.
    ///
    /// # Errors
    /// [`Error`]
    pub async fn enlist(&self, transaction: &mut Transaction) -> Result<PgSession, Error> {
        self.enlist_with(transaction, "").await
    }

    /// As [`Self::enlist`], and runs `setup` first: statements such as `SET TRANSACTION` and `LOCK`, which have to come
    /// before the guard against `COMMIT`, because that takes the snapshot.
    ///
    /// # Errors
    /// [`Error`]
    pub async fn enlist_with(&self, transaction: &mut Transaction, setup: &str) -> Result<PgSession, Error> {
        let begun = SessionBranch::begin(&self.0, transaction, setup).await;
        begun.map(PgSession).map_err(|problem| explain(self.0.resource.clone(), problem))
    }

    /// Turns the guard off. A `COMMIT` among the application's statements then commits the branch's work alone, and is
    /// noticed only afterwards.
    #[must_use]
    pub fn without_commit_guard(mut self) -> Self {
        self.0.guards_commit = false;
        self
    }
}

impl PgSession {
    /// Locks the connection for one user at a time. Its `begin` makes a savepoint.
    ///
    /// # Errors
    /// [`Error::SessionEnded`]
    pub async fn connection(&self) -> Result<XaConnection<'_, Postgres>, Error> {
        Lease::lend(self.0.connection().await, self.0.resource())
    }
}

fn explain(resource: ResourceName, problem: Problem<Failure, Failure>) -> Error {
    match problem {
        Problem::Cluster(source) => Error::Cluster { resource, source },
        Problem::Connect(Failure(source)) => Error::Connect { resource, source },
        Problem::Database(Failure(source)) => Error::Database { resource, source },
        Problem::Timeout => Error::Timeout { resource },
        Problem::UnsafeSetting { setting, value, advice } => Error::UnsafeSetting { resource, setting, value, advice },
        Problem::Enlist(source) => Error::Enlist(source),
    }
}

#[derive(Clone, Debug)]
struct Pool(PgPool);

#[async_trait]
impl Driver for Pool {
    type Error = Failure;
    type PoolError = Failure;
    type Pooled = Lease<Postgres>;
    type Spare = Lease<Postgres>;

    async fn take(&self) -> Result<Self::Pooled, Failure> {
        Lease::take(&self.0).await
    }

    async fn connect_spare(&self) -> Result<Self::Spare, Failure> {
        let mut spare = Lease::connect_beside(&self.0).await?;
        spare.run("SET ROLE NONE").await?;
        Ok(spare)
    }

    fn downcast(cause: &(dyn std::error::Error + 'static)) -> Option<ServerError> {
        // MySQL's deadlock has the SQLSTATE 40001 too.
        downcast(cause).filter(|error| error.code == 0)
    }
}

#[async_trait]
impl Pooled for Lease<Postgres> {
    fn set_reusable(&mut self, is_reusable: bool) {
        self.is_reusable = is_reusable;
    }

    fn is_reusable(&self) -> bool {
        self.is_reusable
    }

    async fn enter_branch(&mut self) -> Result<(), Failure> {
        self.count_branch().await
    }

    fn give_up(&mut self) {
        self.close();
    }
}

impl Dialect for Postgres {
    const NOTHING: &'static str = "";
    /// The server would log a warning.
    const BEFORE_EMPTY_ROLLBACK: Option<&'static str> = Some("BEGIN");

    type Details = ();

    fn executor(connection: &mut PgConnection) -> impl Executor<'_, Database = Self> {
        connection
    }

    fn read(row: &PgRow) -> sqlx::Result<Row> {
        let text = |column| Ok(row.try_get_unchecked::<Option<&str>, _>(column)?.map(Vec::from));
        (0..row.len()).map(text).collect::<Result<_, _>>().map(Row)
    }
}
