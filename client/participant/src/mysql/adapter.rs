//! Sessions with `mysql_async`.

use std::sync::Arc;

use mysql_async::{Conn, Error, IoError, Value, prelude::Queryable as _};

use super::{Database, MysqlError, XaConnection};
use crate::{
    NotAnswered,
    driver::{
        Connection, DriverError, Row, ServerError, async_trait,
        mysql::{Driver, MysqlConnection, SessionBranch},
    },
};

/// A session in which the application works on its branch. Once the session and its transaction are both dropped, the
/// connection returns to the pool, or is closed if it may not be clean.
#[derive(Clone, Debug)]
pub struct XaSession(pub(super) Arc<SessionBranch<Database>>);

impl XaSession {
    /// Locks the connection for one user at a time. Leave its branch open: commit ends it.
    ///
    /// # Errors
    /// [`MysqlError::SessionEnded`] after commit or rollback was requested.
    pub async fn connection(&self) -> Result<XaConnection<'_>, MysqlError> {
        let ended = || MysqlError::SessionEnded { resource: self.0.resource().clone() };
        let driver = self.0.watched_connection().await.ok_or_else(ended)?;
        Ok(XaConnection { driver, branch: &self.0 })
    }
}

#[async_trait]
impl Driver for Database {
    type Error = Error;
    type Connection = Conn;

    async fn take(&self) -> Result<Conn, Error> {
        self.connect().await
    }

    async fn take_spare(&self) -> Result<Conn, NotAnswered> {
        Ok(self.working_connection().await?.0)
    }

    fn closed_error() -> Error {
        mysql_async::DriverError::ConnectionClosed.into()
    }

    fn downcast(cause: &(dyn std::error::Error + 'static)) -> Option<ServerError> {
        if cause.is::<IoError>() || matches!(cause.downcast_ref(), Some(mysql_async::DriverError::ConnectionClosed)) {
            return Some(ServerError::lost_connection());
        }
        cause.downcast_ref().map(convert)
    }
}

#[async_trait]
impl Connection for Conn {
    type Error = Error;

    async fn rows(&mut self, statements: &str) -> Result<Vec<Row>, Error> {
        let text = |value| if let Value::Bytes(bytes) = value { Some(bytes) } else { None };
        let mut results = self.query_iter(statements).await?;
        let mut rows = Vec::new();
        while !results.is_empty() {
            rows.extend(results.collect::<mysql_async::Row>().await?);
        }
        // The driver keeps a later statement's error for the next call.
        results.drop_result().await?;
        Ok(rows.into_iter().map(|row| Row(row.unwrap().into_iter().map(text).collect())).collect())
    }

    async fn run(&mut self, statements: &str) -> Result<(), Error> {
        self.query_drop(statements).await
    }
}

#[async_trait]
impl MysqlConnection for Conn {
    fn session_id(&self) -> Option<u32> {
        Some(self.id())
    }

    fn database(&self) -> Option<&str> {
        self.opts().db_name()
    }

    fn is_reset_by_pool(&self) -> bool {
        self.opts().pool_opts().reset_connection()
    }

    /// An error means that it is broken already.
    async fn close_session(self) {
        drop(self.disconnect().await);
    }
}

impl DriverError for Error {
    fn server_error(&self) -> Option<ServerError> {
        match self {
            Self::Server(error) => Some(convert(error)),
            Self::Driver(_) | Self::Io(_) | Self::Other(_) | Self::Url(_) => None,
        }
    }
}

fn convert(error: &mysql_async::ServerError) -> ServerError {
    ServerError { code: error.code, state: error.state.clone(), message: error.message.clone() }
}
