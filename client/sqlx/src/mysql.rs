//! Branches on a `MySqlPool`.

use std::sync::Arc;

use sqlx::{Executor, MySql, MySqlConnection, MySqlPool, Row as _, mysql::MySqlRow};
use verdict_client::{AgentPlace, NotAnswered, ResourceName, Transaction, Verdict};
use verdict_participant::driver::{
    Connection as _, Row, ServerError, async_trait,
    mysql::{self, AccessMode, Driver, Problem, Resource, SET_UP_SESSION, SessionBranch},
};

use crate::{
    Error, XaConnection,
    error::{Failure, downcast},
    lease::{Dialect, Lease, closed},
};

/// A MariaDB or MySQL database on which an application works in Verdict's transactions. Clones share the pool.
#[derive(Clone, Debug)]
pub struct MySqlResource(Resource<Pool>);

/// A session in which the application works on its branch. Once the session and its transaction are both dropped, the
/// connection returns to the pool, or is closed if it may still be in the branch.
#[derive(Clone, Debug)]
pub struct MySqlSession(Arc<SessionBranch<Pool>>);

impl MySqlResource {
    /// Checks that the cluster has an agent for the resource in this database, which must support two-phase commit safely.
    /// Creates the table `verdict_branches` if it is missing. In an empty database the first branch does that.
    ///
    /// # Errors
    /// [`Error`], which names the remedy.
    pub async fn open(verdict: &Verdict, resource: ResourceName, pool: MySqlPool) -> Result<Self, Error> {
        let opened = Resource::open(verdict, resource.clone(), Pool(pool), AgentPlace::Nodes).await;
        opened.map(Self).map_err(|problem| explain(resource, problem))
    }

    /// Skips the check for a ROLLBACK whose error a stored procedure has hidden, which saves the server work in each branch.
    /// Use it only if no procedure or compound statement in a branch runs ROLLBACK: its work would commit.
    #[must_use]
    pub fn without_rollback_check(self) -> Self {
        Self(self.0.without_rollback_check())
    }

    /// Begins a branch on a connection of the pool.
    ///
    /// # Errors
    /// [`Error`]
    pub async fn enlist(&self, transaction: &mut Transaction) -> Result<MySqlSession, Error> {
        self.begin(transaction, AccessMode::ReadWrite).await
    }

    /// Begins a branch in which the server rejects writes. It votes READ_ONLY, and has no second phase.
    ///
    /// # Errors
    /// [`Error`]
    pub async fn enlist_read_only(&self, transaction: &mut Transaction) -> Result<MySqlSession, Error> {
        self.begin(transaction, AccessMode::ReadOnly).await
    }

    async fn begin(&self, transaction: &mut Transaction, access: AccessMode) -> Result<MySqlSession, Error> {
        let begun = SessionBranch::begin(&self.0, transaction, access).await;
        begun.map(MySqlSession).map_err(|problem| explain(self.0.resource.clone(), problem))
    }
}

impl MySqlSession {
    /// Locks the connection for one user at a time. Its `begin` makes a savepoint.
    ///
    /// # Errors
    /// [`Error::SessionEnded`]
    pub async fn connection(&self) -> Result<XaConnection<'_, MySql>, Error> {
        Lease::lend(self.0.connection().await, self.0.resource())
    }
}

fn explain(resource: ResourceName, problem: Problem<Failure>) -> Error {
    match problem {
        Problem::Cluster(source) => Error::Cluster { resource, source },
        Problem::Connect(Failure(source)) => Error::Connect { resource, source },
        Problem::Database(Failure(source)) => Error::Database { resource, source },
        Problem::NameTooLong => Error::NameTooLong { resource },
        Problem::NoDatabase => Error::NoDatabase { resource },
        Problem::Evidence(Failure(source)) => Error::Evidence { resource, source },
        Problem::UnsafeSetting { setting, value, advice } => Error::UnsafeSetting { resource, setting, value, advice },
        Problem::Enlist(source) => Error::Enlist(source),
    }
}

#[derive(Clone, Debug)]
struct Pool(MySqlPool);

#[derive(Default)]
pub(crate) struct Details {
    database: Option<String>,
    session_id: Option<u32>,
}

impl Pool {
    fn describe(&self, mut lease: Lease<MySql>, session_id: Option<u32>) -> Lease<MySql> {
        lease.details = Details { database: self.0.connect_options().get_database().map(str::to_owned), session_id };
        lease
    }
}

#[async_trait]
impl Driver for Pool {
    type Error = Failure;
    type Connection = Lease<MySql>;

    async fn take(&self) -> Result<Self::Connection, Failure> {
        Ok(self.describe(Lease::take(&self.0).await?, None))
    }

    async fn take_spare(&self) -> Result<Self::Connection, NotAnswered> {
        let unreachable = |error: Failure| NotAnswered::Unavailable {
            what: "no connection to the server".to_owned(),
            source: Some(error.into()),
        };
        let mut spare = Lease::connect_beside(&self.0).await.map_err(unreachable)?;
        let rows = spare.rows(&format!("{SET_UP_SESSION}; SELECT CONNECTION_ID()")).await.map_err(unreachable)?;
        Ok(self.describe(spare, rows.first().and_then(|row| row.parse(0))))
    }

    fn closed_error() -> Failure {
        closed()
    }

    fn downcast(cause: &(dyn std::error::Error + 'static)) -> Option<ServerError> {
        downcast(cause)
    }
}

#[async_trait]
impl mysql::MysqlConnection for Lease<MySql> {
    fn session_id(&self) -> Option<u32> {
        self.details.session_id
    }

    fn database(&self) -> Option<&str> {
        self.details.database.as_deref()
    }

    fn is_reset_by_pool(&self) -> bool {
        false
    }

    async fn enter_branch(&mut self) -> Result<(), Failure> {
        self.count_branch().await
    }

    fn release(mut self) {
        self.is_reusable = true;
    }

    async fn close_session(mut self) {
        self.close();
    }
}

impl Dialect for MySql {
    const NOTHING: &'static str = "DO 0";
    const BEFORE_EMPTY_ROLLBACK: Option<&'static str> = None;

    type Details = Details;

    fn executor(connection: &mut MySqlConnection) -> impl Executor<'_, Database = Self> {
        connection
    }

    fn read(row: &MySqlRow) -> sqlx::Result<Row> {
        (0..row.len()).map(|column| row.try_get_unchecked(column)).collect::<Result<_, _>>().map(Row)
    }
}
