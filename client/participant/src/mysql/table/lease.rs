//! A pooled connection that returns to the pool only if no transaction is open in it.

use mysql_async::{Conn, Error, IsolationLevel, Transaction, TxOpts, prelude::Queryable};
use verdict_connect::mysql::Pool;

use crate::MAX_DEAD_CONNECTIONS;

/// If it is dropped before its transaction has ended, for example because the caller was cancelled, the connection is
/// closed: the server rolls back, and no later user reads an answer that is still on its way.
pub(super) struct Lease {
    /// `None` only in `drop`.
    connection: Option<Conn>,
    is_clean: bool,
}

impl Lease {
    /// `isolation` applies to the next transaction. `None` is the session's own.
    pub(super) async fn take(pool: &Pool, isolation: Option<IsolationLevel>) -> Result<Self, Error> {
        let mut dead = 0;
        loop {
            let mut lease = Self { connection: Some(pool.get_conn().await?), is_clean: false };
            let connection = lease.connection();
            let works = match isolation {
                Some(level) => connection.query_drop(format!("SET TRANSACTION ISOLATION LEVEL {level}")).await,
                None => connection.ping().await,
            };
            match works {
                Ok(()) => return Ok(lease),
                // The connection has died in the pool.
                Err(error) if error.is_fatal() && dead < MAX_DEAD_CONNECTIONS => dead += 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Must be called for each new transaction: the connection counts as clean only once it has ended.
    pub(super) async fn begin(&mut self) -> Result<Transaction<'_>, Error> {
        self.is_clean = false;
        self.connection().start_transaction(TxOpts::default()).await
    }

    /// Records whether the transaction has ended.
    pub(super) fn record_result<T>(&mut self, ended: Result<T, Error>) -> Result<T, Error> {
        self.is_clean = ended.is_ok();
        ended
    }

    pub(super) fn connection(&mut self) -> &mut Conn {
        self.connection.as_mut().expect("only drop takes the connection")
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if !self.is_clean
            && let Some(connection) = self.connection.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            drop(runtime.spawn(async { drop(connection.disconnect().await) }));
        }
    }
}
