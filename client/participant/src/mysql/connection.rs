//! The connection that the application gets. It sees the usual statements, which saves most branches a slow check.

use std::{
    borrow::Cow,
    fmt,
    ops::{Deref, DerefMut},
    sync::Arc,
};

use futures_util::future::BoxFuture;
use mysql_async::{
    BinaryProtocol, Conn, Error, Params, QueryResult, Statement, TextProtocol,
    prelude::{AsQuery, FromRow, Queryable, StatementLike},
};
use tokio::sync::MappedMutexGuard;

use super::Database;
use crate::driver::mysql::{SessionBranch, procedures::may_hide_rollback};

type Reply<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// A session's connection, in its branch. Commit and rollback are refused until it is dropped.
pub struct XaConnection<'a> {
    pub(super) driver: MappedMutexGuard<'a, Conn>,
    pub(super) branch: &'a SessionBranch<Database>,
}

/// What [`XaConnection::exec`] runs. The driver's own trait does not show the text.
pub trait StatementText: StatementLike {
    /// `None` for a prepared statement.
    fn text(&self) -> Option<Cow<'_, [u8]>>;
}

macro_rules! texts {
    ($($text:ty),*) => {$(
        impl StatementText for $text {
            fn text(&self) -> Option<Cow<'_, [u8]>> {
                Some(self.as_query())
            }
        }
    )*};
}

texts!(&str, String, Box<str>, Arc<str>, Cow<'_, str>, &[u8], Vec<u8>, Box<[u8]>, Arc<[u8]>, Cow<'_, [u8]>);

impl StatementText for Statement {
    fn text(&self) -> Option<Cow<'_, [u8]>> {
        None
    }
}

impl<T: StatementText + Clone> StatementText for &T {
    fn text(&self) -> Option<Cow<'_, [u8]>> {
        T::text(self)
    }
}

impl XaConnection<'_> {
    /// As [`Queryable::exec`].
    pub fn exec<'a, T, S, P>(&'a mut self, statement: S, params: P) -> Reply<'a, Vec<T>>
    where
        T: FromRow + Send + 'static,
        S: StatementText + 'a,
        P: Into<Params> + Send + 'a,
    {
        self.driver_for(statement.text().as_deref()).exec(statement, params)
    }

    /// As [`Queryable::exec_first`].
    pub fn exec_first<'a, T, S, P>(&'a mut self, statement: S, params: P) -> Reply<'a, Option<T>>
    where
        T: FromRow + Send + 'static,
        S: StatementText + 'a,
        P: Into<Params> + Send + 'a,
    {
        self.driver_for(statement.text().as_deref()).exec_first(statement, params)
    }

    /// As [`Queryable::exec_drop`].
    pub fn exec_drop<'a, S, P>(&'a mut self, statement: S, params: P) -> Reply<'a, ()>
    where
        S: StatementText + 'a,
        P: Into<Params> + Send + 'a,
    {
        self.driver_for(statement.text().as_deref()).exec_drop(statement, params)
    }

    /// The only way to the driver's connection that can run anything. `text` is `None` if it is not known.
    fn driver_for(&mut self, text: Option<&[u8]>) -> &mut Conn {
        if text.is_none_or(may_hide_rollback) {
            self.branch.demand_rollback_check();
        }
        &mut self.driver
    }
}

impl Queryable for XaConnection<'_> {
    fn ping(&mut self) -> Reply<'_, ()> {
        self.driver_for(None).ping()
    }

    fn query_iter<'a, Q: AsQuery + 'a>(&'a mut self, query: Q) -> Reply<'a, QueryResult<'a, 'static, TextProtocol>> {
        let driver = self.driver_for(Some(&query.as_query()));
        driver.query_iter(query)
    }

    fn prep<'a, Q: AsQuery + 'a>(&'a mut self, query: Q) -> Reply<'a, Statement> {
        self.driver_for(None).prep(query)
    }

    fn close(&mut self, statement: Statement) -> Reply<'_, ()> {
        self.driver_for(None).close(statement)
    }

    fn exec_iter<'a: 's, 's, Q, P>(
        &'a mut self,
        statement: Q,
        params: P,
    ) -> Reply<'s, QueryResult<'a, 'static, BinaryProtocol>>
    where
        Q: StatementLike + 's,
        P: Into<Params>,
    {
        self.driver_for(None).exec_iter(statement, params)
    }

    fn exec_batch<'a: 'b, 'b, S, P, I>(&'a mut self, statement: S, params: I) -> Reply<'b, ()>
    where
        S: StatementLike + 'b,
        I: IntoIterator<Item = P> + Send + 'b,
        I::IntoIter: Send,
        P: Into<Params> + Send,
    {
        self.driver_for(None).exec_batch(statement, params)
    }
}

impl Deref for XaConnection<'_> {
    type Target = Conn;

    fn deref(&self) -> &Conn {
        &self.driver
    }
}

impl DerefMut for XaConnection<'_> {
    fn deref_mut(&mut self) -> &mut Conn {
        self.driver_for(None)
    }
}

/// `Conn` would show its password.
impl fmt::Debug for XaConnection<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("XaConnection").finish_non_exhaustive()
    }
}
