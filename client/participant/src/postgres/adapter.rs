//! Sessions with tokio-postgres.

use std::{fmt, ops::Deref, sync::Arc};

use deadpool::managed::Manager as _;
use deadpool_postgres::{ClientWrapper, Pool, PoolError};
use tokio::sync::MappedMutexGuard;
use tokio_postgres::{Client, Error, SimpleQueryRow, error::DbError};

use super::{PostgresError, database::query_rows, lease::Lease};
use crate::driver::{
    Connection, DriverError, Row, ServerError, async_trait,
    postgres::{Driver, Pooled, SessionBranch, server_error},
};

/// A session in which the application works on its branch. Once the session and its transaction are both dropped, the
/// connection returns to the pool, or is closed if it may not be clean.
#[derive(Clone, Debug)]
pub struct XaSession(pub(super) Arc<SessionBranch<Deadpool>>);

/// A session's connection, in its transaction. Commit and rollback are refused until it is dropped.
pub struct XaConnection<'a>(MappedMutexGuard<'a, Lease>);

impl XaSession {
    /// Locks the connection for one user at a time. Leave its transaction open: commit ends it.
    ///
    /// # Errors
    /// [`PostgresError::SessionEnded`] after commit or rollback was requested.
    pub async fn connection(&self) -> Result<XaConnection<'_>, PostgresError> {
        let ended = || PostgresError::SessionEnded { resource: self.0.resource().clone() };
        self.0.connection().await.map(XaConnection).ok_or_else(ended)
    }
}

impl Deref for XaConnection<'_> {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.0
    }
}

impl fmt::Debug for XaConnection<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("XaConnection").finish_non_exhaustive()
    }
}

#[derive(Clone, Debug)]
pub(super) struct Deadpool(pub(super) Pool);

#[async_trait]
impl Driver for Deadpool {
    type Error = Error;
    type PoolError = PoolError;
    type Pooled = Lease;
    type Spare = ClientWrapper;

    async fn take(&self) -> Result<Lease, PoolError> {
        Lease::take(&self.0).await
    }

    async fn take_for_application(&self) -> Result<Lease, PoolError> {
        Lease::take_for_application(&self.0).await
    }

    async fn connect_spare(&self) -> Result<ClientWrapper, Error> {
        self.0.manager().create().await
    }

    fn downcast(cause: &(dyn std::error::Error + 'static)) -> Option<ServerError> {
        if cause.downcast_ref().is_some_and(Error::is_closed) {
            return Some(ServerError::lost_connection());
        }
        cause.downcast_ref().map(convert)
    }
}

#[async_trait]
impl Pooled for Lease {
    const KEEPS_SETTINGS: bool = false;

    fn set_reusable(&mut self, is_reusable: bool) {
        self.set_clean(is_reusable);
    }

    fn is_reusable(&self) -> bool {
        self.is_clean()
    }

    fn mark_prepared(&mut self) {
        self.record_prepared();
    }

    async fn cancel(&mut self) {
        let _cancelled = verdict_connect::postgres::cancel(self.cancel_token()).await;
    }
}

#[async_trait]
impl Connection for &Client {
    type Error = Error;

    async fn rows(&mut self, statements: &str) -> Result<Vec<Row>, Error> {
        text_rows(self, statements).await
    }
}

#[async_trait]
impl Connection for Lease {
    type Error = Error;

    async fn rows(&mut self, statements: &str) -> Result<Vec<Row>, Error> {
        text_rows(self, statements).await
    }
}

#[async_trait]
impl Connection for ClientWrapper {
    type Error = Error;

    async fn rows(&mut self, statements: &str) -> Result<Vec<Row>, Error> {
        text_rows(self, statements).await
    }
}

async fn text_rows(client: &Client, statements: &str) -> Result<Vec<Row>, Error> {
    let copy = |row: &SimpleQueryRow| Row((0..row.len()).map(|column| row.get(column).map(Vec::from)).collect());
    Ok(query_rows(client, statements).await?.iter().map(copy).collect())
}

impl DriverError for Error {
    fn server_error(&self) -> Option<ServerError> {
        self.as_db_error().map(convert)
    }
}

fn convert(error: &DbError) -> ServerError {
    server_error(error.code().code(), error.message(), error.detail(), error.hint())
}
