//! Sessions with tokio-postgres.

use std::{
    fmt,
    ops::Deref,
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use deadpool::managed::Manager as _;
use deadpool_postgres::{ClientWrapper, Pool, PoolError};
use futures_util::{FutureExt as _, TryStreamExt as _};
use tokio::sync::MappedMutexGuard;
use tokio_postgres::{
    Client, Error, SimpleQueryMessage, SimpleQueryRow, Statement, ToStatement, error::DbError, types::ToSql,
};

use super::{PostgresError, database::query_rows, lease::Lease};
use crate::driver::{
    Connection, DriverError, Row, ServerError, async_trait,
    postgres::{Driver, Guard, Pooled, SessionBranch, guard, server_error},
};

/// A session in which the application works on its branch. Once the session and its transaction are both dropped, the
/// connection returns to the pool, or is closed if it may not be clean.
#[derive(Clone, Debug)]
pub struct XaSession(pub(super) Arc<SessionBranch<Deadpool>>);

/// A session's connection, in its transaction. Commit and rollback are refused until it is dropped.
pub struct XaConnection<'a>(MappedMutexGuard<'a, Lease>);

/// What [`XaConnection::execute`] runs. `SET TRANSACTION` fails after the guard against `COMMIT`, so it must be recognized.
pub trait StatementText: ToStatement {
    /// `None` for a prepared statement.
    fn text(&self) -> Option<&str>;
}

impl StatementText for str {
    fn text(&self) -> Option<&str> {
        Some(self)
    }
}

impl StatementText for String {
    fn text(&self) -> Option<&str> {
        Some(self)
    }
}

impl StatementText for Statement {
    fn text(&self) -> Option<&str> {
        None
    }
}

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

/// These stand for the methods of [`Client`], and notice changed rows. That saves the commit a round trip.
impl XaConnection<'_> {
    /// As [`Client::execute`].
    ///
    /// # Errors
    /// Those of the driver.
    pub async fn execute<T>(&self, statement: &T, params: &[&(dyn ToSql + Sync)]) -> Result<u64, Error>
    where
        T: ?Sized + StatementText,
    {
        if let Some(text) = statement.text()
            && self.take_setup(text) == text.len()
        {
            return self.0.execute(statement, params).await;
        }
        self.declare_guard();
        let mut rows = pin!(self.0.query_raw(statement, params.iter().copied()).await?);
        let mut returned = 0;
        while rows.try_next().await?.is_some() {
            returned += 1;
        }
        let count = rows.rows_affected().unwrap_or(0);
        self.notice_count(count, returned);
        Ok(count)
    }

    /// As [`Client::batch_execute`].
    ///
    /// # Errors
    /// Those of the driver.
    pub async fn batch_execute(&self, query: &str) -> Result<(), Error> {
        let (setup, work) = query.split_at(self.take_setup(query));
        if !setup.is_empty() {
            self.0.batch_execute(setup).await?;
            if work.is_empty() {
                return Ok(());
            }
        }
        self.declare_guard();
        let mut messages = pin!(self.0.simple_query_raw(work).await?);
        let mut returned = 0;
        while let Some(message) = messages.try_next().await? {
            match message {
                SimpleQueryMessage::Row(_) => returned += 1,
                SimpleQueryMessage::CommandComplete(count) => self.notice_count(count, std::mem::take(&mut returned)),
                _ => {}
            }
        }
        Ok(())
    }

    /// As [`Client::simple_query`].
    ///
    /// # Errors
    /// Those of the driver.
    pub async fn simple_query(&self, query: &str) -> Result<Vec<SimpleQueryMessage>, Error> {
        let (setup, work) = query.split_at(self.take_setup(query));
        let mut messages = if setup.is_empty() { Vec::new() } else { self.0.simple_query(setup).await? };
        if setup.is_empty() || !work.is_empty() {
            self.declare_guard();
            messages.extend(self.0.simple_query(work).await?);
        }
        Ok(messages)
    }

    /// Returns how many bytes of the text run before the guard.
    fn take_setup(&self, query: &str) -> usize {
        let mut deferred = self.0.guard.lock();
        let Some(guard) = deferred.as_mut().filter(|guard| !guard.is_declared) else { return 0 };
        let setup = guard::setup_of(query);
        guard.notice(setup);
        setup.len()
    }

    /// The first poll queues the statement, and the driver keeps the order. So nothing has to wait for the reply.
    fn declare_guard(&self) {
        if let Some(guard) = self.0.guard.lock().as_mut().filter(|guard| !guard.is_declared) {
            guard.is_declared = true;
            drop(self.0.batch_execute(guard::DECLARE).now_or_never());
        }
    }

    /// The driver shows a statement's count of rows, and not its kind. A query counts the rows that it returns.
    fn notice_count(&self, count: u64, returned: u64) {
        self.0.has_written.fetch_or(count > returned, Relaxed);
    }
}

impl Deref for XaConnection<'_> {
    type Target = Client;

    fn deref(&self) -> &Client {
        self.declare_guard();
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
    const DEFERS_GUARD: bool = true;

    fn defer_guard(&mut self, guard: Guard) {
        *self.guard.get_mut() = Some(guard);
    }

    fn deferred_guard(&self) -> Option<Guard> {
        *self.guard.lock()
    }

    fn set_reusable(&mut self, is_reusable: bool) {
        self.set_clean(is_reusable);
    }

    fn is_reusable(&self) -> bool {
        self.is_clean()
    }

    fn has_written(&self) -> bool {
        self.has_written.load(Relaxed)
    }

    async fn rows_up_to_error(&mut self, statements: &str) -> (Vec<Row>, Result<(), Error>) {
        let mut rows = Vec::new();
        let read = async {
            let mut messages = pin!(self.simple_query_raw(statements).await?);
            while let Some(message) = messages.try_next().await? {
                if let SimpleQueryMessage::Row(row) = message {
                    rows.push(copy(&row));
                }
            }
            Ok(())
        };
        let result = read.await;
        (rows, result)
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
    Ok(query_rows(client, statements).await?.iter().map(copy).collect())
}

fn copy(row: &SimpleQueryRow) -> Row {
    Row((0..row.len()).map(|column| row.get(column).map(Vec::from)).collect())
}

impl DriverError for Error {
    fn server_error(&self) -> Option<ServerError> {
        self.as_db_error().map(convert)
    }
}

fn convert(error: &DbError) -> ServerError {
    server_error(error.code().code(), error.message(), error.detail(), error.hint())
}
