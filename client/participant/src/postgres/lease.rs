//! A pooled connection. It returns to the pool only if it is clean, and without the settings of its last user.

use std::{
    fmt,
    ops::Deref,
    sync::atomic::{AtomicBool, Ordering},
};

use deadpool_postgres::{Object, Pool, PoolError, Transaction};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_postgres::{Client, Error, IsolationLevel, Statement};

use crate::driver::postgres::{Guard, errors::is_lost};

/// If it is dropped before it is [marked clean](Lease::set_clean), for example because the caller was cancelled, the
/// connection is closed. Nobody waits for its last statement then, and PostgreSQL rolls back its open transaction.
pub(super) struct Lease {
    /// `None` only in `drop`.
    connection: Option<Object>,
    clean: AtomicBool,
    /// Whether the application was seen to change rows.
    pub(super) has_written: AtomicBool,
    /// Set in a branch that has left its guard to the first statement.
    pub(super) guard: Mutex<Option<Guard>>,
    /// For an application's own statements: what resets the connection before it returns to the pool.
    reset: Option<&'static str>,
}

/// `DISCARD ALL` without the prepared statements, some of which the driver keeps for the next user. The role becomes
/// that of a new connection.
const RESET: &str = "CLOSE ALL; RESET SESSION AUTHORIZATION; RESET ROLE; RESET ALL; UNLISTEN *; \
                     SELECT pg_advisory_unlock_all(); DISCARD TEMP; DISCARD SEQUENCES";
/// PREPARE TRANSACTION refuses cursors that stay open, LISTEN and temporary objects.
const RESET_AFTER_PREPARE: &str = "RESET ALL; SELECT set_config('session_authorization', NULL, false), \
                                   set_config('role', NULL, false), pg_advisory_unlock_all(); DISCARD SEQUENCES";

impl Lease {
    /// Takes a connection for statements that leave nothing in the session.
    pub(super) async fn take(pool: &Pool) -> Result<Self, PoolError> {
        Ok(Self::of(pool.get().await?, None))
    }

    /// Takes a connection for an application's own statements.
    pub(super) async fn take_for_application(pool: &Pool) -> Result<Self, PoolError> {
        Ok(Self::of(pool.get().await?, Some(RESET)))
    }

    fn of(connection: Object, reset: Option<&'static str>) -> Self {
        Self {
            connection: Some(connection),
            clean: AtomicBool::new(false),
            has_written: AtomicBool::new(false),
            guard: Mutex::default(),
            reset,
        }
    }

    /// Returns the connection to the pool without the settings, roles, locks and temporary tables of its last user.
    /// Closes it if that fails.
    async fn reset(self, statements: &str) {
        self.set_clean(self.batch_execute(statements).await.is_ok());
    }

    /// Records that all statements of the application were in a transaction that is now prepared.
    pub(super) fn record_prepared(&mut self) {
        self.reset = Some(RESET_AFTER_PREPARE);
    }

    pub(super) fn as_client(&self) -> &Client {
        self
    }

    /// Prepares a statement, or returns the one that the connection has cached.
    pub(super) async fn prepare(&self, query: &str) -> Result<Statement, Error> {
        let connection = self.connection.as_ref().expect("only drop takes the connection");
        connection.prepare_cached(query).await
    }

    /// Begins a transaction. After it has ended, call [`set_clean`](Self::set_clean).
    pub(super) async fn begin(&mut self, isolation: IsolationLevel) -> Result<Transaction<'_>, Error> {
        let connection = self.connection.as_mut().expect("only drop takes the connection");
        connection.build_transaction().isolation_level(isolation).start().await
    }

    /// Records whether the connection is idle and can be used by others.
    pub(super) fn set_clean(&self, clean: bool) {
        self.clean.store(clean, Ordering::Release);
    }

    pub(super) fn is_clean(&self) -> bool {
        self.clean.load(Ordering::Acquire) && !self.is_closed()
    }

    /// Records the result of a statement outside of any transaction block. After a connection error the connection must
    /// not be used again.
    pub(super) fn record_result<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        self.set_clean(result.as_ref().err().is_none_or(|error| !is_lost(error)));
        result
    }
}

impl Deref for Lease {
    type Target = Client;

    fn deref(&self) -> &Client {
        self.connection.as_ref().expect("only drop takes the connection")
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let clean = self.is_clean();
        let Some(connection) = self.connection.take() else { return };
        match (self.reset, Handle::try_current()) {
            (None, _) if clean => drop(connection),
            // Resets the connection in the background.
            (Some(reset), Ok(runtime)) if clean => drop(runtime.spawn(Self::of(connection, None).reset(reset))),
            _ => drop(Object::take(connection)),
        }
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease").field("clean", &self.clean).finish_non_exhaustive()
    }
}
