//! A connection of the application's pool. It returns there only after its branch has ended.
//!
//! sqlx counts nested transactions, and `begin` makes a savepoint only if the count is above 0. So a branch counts as one.
//! A `sqlx::Transaction` could not hold the branch: it cannot close its connection, and its ROLLBACK ends no XA branch.

use std::{
    fmt, io,
    ops::{Deref, DerefMut},
};

use sqlx::{
    AssertSqlSafe, Database, Executor, Pool, SqlStr,
    pool::{PoolConnection, PoolOptions},
};
use sqlx_core::transaction::TransactionManager as _;
use tokio::{runtime::Handle, sync::MappedMutexGuard};
use verdict_client::ResourceName;
use verdict_participant::driver::{Connection, Row, async_trait};

use crate::{Error, error::Failure};

/// A session's connection, in its branch. Commit and rollback are refused until it is dropped.
pub struct XaConnection<'a, DB: Database>(MappedMutexGuard<'a, DB::Connection>);

impl<DB: Database> Deref for XaConnection<'_, DB> {
    type Target = DB::Connection;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<DB: Database> DerefMut for XaConnection<'_, DB> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl<DB: Database> fmt::Debug for XaConnection<'_, DB> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("XaConnection").finish_non_exhaustive()
    }
}

pub(crate) trait Dialect: Database {
    /// A statement without an effect, which takes no snapshot.
    const NOTHING: &'static str;
    /// What has to run before a ROLLBACK outside of a transaction.
    const BEFORE_EMPTY_ROLLBACK: Option<&'static str>;

    /// What the session needs to know about its connection, and sqlx does not show.
    type Details: Default + Send;

    fn executor(connection: &mut Self::Connection) -> impl Executor<'_, Database = Self>;

    fn read(row: &Self::Row) -> sqlx::Result<Row>;
}

/// Closes its connection when it is dropped, unless it is reusable. The server then rolls back what is not prepared.
pub(crate) struct Lease<DB: Dialect> {
    /// `None` after it was closed.
    connection: Option<PoolConnection<DB>>,
    pub(crate) is_reusable: bool,
    #[cfg_attr(not(feature = "mysql"), allow(dead_code, reason = "PostgreSQL needs none"))]
    pub(crate) details: DB::Details,
}

impl<DB: Dialect> Lease<DB> {
    fn new(connection: PoolConnection<DB>) -> Self {
        Self { connection: Some(connection), is_reusable: false, details: Default::default() }
    }

    pub(crate) async fn take(pool: &Pool<DB>) -> Result<Self, Failure> {
        Ok(Self::new(pool.acquire().await?))
    }

    /// Not from the pool: all of its connections may wait for the locks of the branch that this one has to end.
    pub(crate) async fn connect_beside(pool: &Pool<DB>) -> Result<Self, Failure> {
        let options = PoolOptions::new().max_connections(1).idle_timeout(None).max_lifetime(None);
        Self::take(&options.connect_lazy_with((*pool.connect_options()).clone())).await
    }

    fn connection(&mut self) -> Result<&mut DB::Connection, Failure> {
        self.connection.as_deref_mut().ok_or_else(closed)
    }

    fn depth(&self) -> usize {
        self.connection.as_deref().map_or(0, DB::TransactionManager::get_transaction_depth)
    }

    /// It takes a round trip of its own, because `begin` returns no rows, and the opening packet has some.
    pub(crate) async fn count_branch(&mut self) -> Result<(), Failure> {
        Ok(DB::TransactionManager::begin(self.connection()?, Some(SqlStr::from_static(DB::NOTHING))).await?)
    }

    /// Only a commit or a rollback lowers the count.
    async fn release_after_branch(mut self) -> Result<(), Failure> {
        if let Some(statement) = DB::BEFORE_EMPTY_ROLLBACK {
            self.run(statement).await?;
        }
        DB::TransactionManager::rollback(self.connection()?).await?;
        drop(self.connection.take());
        Ok(())
    }

    pub(crate) fn lend<'a>(
        lease: Option<MappedMutexGuard<'a, Self>>,
        resource: &ResourceName,
    ) -> Result<XaConnection<'a, DB>, Error> {
        let open = lease.filter(|lease| lease.depth() > 0);
        let connection = open.and_then(|lease| MappedMutexGuard::try_map(lease, |it| it.connection().ok()).ok());
        connection.map(XaConnection).ok_or_else(|| Error::SessionEnded { resource: resource.clone() })
    }

    pub(crate) fn close(&mut self) {
        self.is_reusable = false;
        match self.connection.take() {
            Some(mut connection) if Handle::try_current().is_ok() => connection.close_on_drop(),
            connection => drop(connection.map(PoolConnection::detach)),
        }
    }
}

pub(crate) fn closed() -> Failure {
    Failure(io::Error::new(io::ErrorKind::NotConnected, "the connection is closed").into())
}

#[async_trait]
impl<DB: Dialect> Connection for Lease<DB> {
    type Error = Failure;

    async fn rows(&mut self, statements: &str) -> Result<Vec<Row>, Failure> {
        let rows = DB::executor(self.connection()?).fetch_all(AssertSqlSafe(statements.to_owned()));
        Ok(rows.await?.iter().map(DB::read).collect::<Result<_, _>>()?)
    }
}

impl<DB: Dialect> Drop for Lease<DB> {
    fn drop(&mut self) {
        match (self.is_reusable, self.depth(), Handle::try_current()) {
            (true, 0, Ok(_)) => {}
            (true, 1, Ok(runtime)) => {
                drop(self.connection.take().map(|it| runtime.spawn(Self::new(it).release_after_branch())))
            }
            _ => self.close(),
        }
    }
}
