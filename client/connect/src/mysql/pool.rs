//! A pool that follows a changed password, certificate or primary. The options of the driver's pool are fixed, so this
//! one replaces it when they no longer work.

use std::{fmt, num::NonZeroUsize, sync::Arc, time::Duration};

use mysql_async::{Conn, Error, Opts, OptsBuilder, PoolConstraints};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::{Connector, is_writable, plan::Host};
use crate::{ConnectError, Secret};

/// After this wait for a connection, the pool checks whether its host is still the right one.
const CHECK_AFTER: Duration = Duration::from_secs(2);
/// How often a pool with several hosts checks that its own still takes writes.
const WRITABLE_FOR: Duration = Duration::from_secs(1);

/// Clones share the connections.
#[derive(Clone)]
pub struct Pool(Kind);

#[derive(Clone)]
enum Kind {
    Fixed(mysql_async::Pool),
    Following(Arc<Following>),
}

struct Following {
    connector: Connector,
    connections: NonZeroUsize,
    current: Mutex<Option<Current>>,
    /// When a search for a host last succeeded. Locked during a search.
    searched: tokio::sync::Mutex<Instant>,
}

#[derive(Clone)]
struct Current {
    pool: mysql_async::Pool,
    host: String,
    url: Option<String>,
    /// When the last check of `read_only` began. `None` if there is no other host.
    checked: Option<Instant>,
}

impl Pool {
    /// Opens no connection yet.
    #[must_use]
    pub fn new(connector: Connector, connections: NonZeroUsize) -> Self {
        let current = Mutex::default();
        let searched = Instant::now().into();
        Self(Kind::Following(Arc::new(Following { connector, connections, current, searched })))
    }

    /// Waits for a connection, which returns to the pool when it is dropped.
    pub async fn get_conn(&self) -> Result<Conn, Error> {
        match &self.0 {
            Kind::Fixed(pool) => pool.get_conn().await,
            Kind::Following(following) => following.get().await,
        }
    }

    /// The number of connections. A pool of the driver does not show it.
    #[doc(hidden)]
    #[must_use]
    pub fn size(&self) -> Option<usize> {
        match &self.0 {
            Kind::Fixed(_) => None,
            Kind::Following(following) => Some(following.connections.get()),
        }
    }

    /// None for a pool of the driver.
    #[doc(hidden)]
    #[must_use]
    pub fn connector(&self) -> Option<&Connector> {
        match &self.0 {
            Kind::Fixed(_) => None,
            Kind::Following(following) => Some(&following.connector),
        }
    }

    /// Makes the next call look for a host again. Call it when the server has become read-only.
    pub fn forget_host(&self) {
        if let Kind::Following(following) = &self.0 {
            *following.current.lock() = None;
        }
    }
}

impl Following {
    async fn get(&self) -> Result<Conn, Error> {
        let began = Instant::now();
        if let Some(Current { pool, url, .. }) = self.current() {
            // While the file is being replaced, the last URL stays in use.
            let is_outdated = self.read_url().is_ok_and(|now| now != url);
            if is_outdated {
                *self.current.lock() = None;
            } else {
                match timeout(CHECK_AFTER, self.take_writable(&pool)).await {
                    Ok(Ok(Some(connection))) => return Ok(connection),
                    Ok(Ok(None) | Err(_)) => *self.current.lock() = None,
                    // All connections are in use, or the host is silent.
                    Err(_) => {}
                }
            }
        }
        self.search(began).await.map_err(|error| Error::Other(error.into()))?.get_conn().await
    }

    /// `None` if a check finds the server read-only.
    async fn take_writable(&self, pool: &mysql_async::Pool) -> Result<Option<Conn>, Error> {
        let mut connection = pool.get_conn().await?;
        let is_usable = !self.begin_check_if_due() || is_writable(&mut connection).await?;
        Ok(is_usable.then_some(connection))
    }

    fn begin_check_if_due(&self) -> bool {
        let mut current = self.current.lock();
        let checked = current.as_mut().and_then(|current| current.checked.as_mut());
        let Some(checked) = checked.filter(|checked| checked.elapsed() >= WRITABLE_FOR) else { return false };
        *checked = Instant::now();
        true
    }

    async fn search(&self, unless_since: Instant) -> Result<mysql_async::Pool, ConnectError> {
        let mut searched = self.searched.lock().await;
        if let Some(current) = self.current().filter(|_| *searched > unless_since) {
            return Ok(current.pool);
        }
        let url = self.read_url()?;
        let checked = (self.connector.read_plan()?.hosts.len() > 1).then(Instant::now);
        let options = self.connector.connect().await?.opts().clone();
        let host = Host(options.clone()).to_string();
        *searched = Instant::now();
        let mut current = self.current.lock();
        current.take_if(|current| current.host != host);
        Ok(current
            .get_or_insert_with(|| Current { pool: with_size(options, self.connections), host, url, checked })
            .pool
            .clone())
    }

    fn current(&self) -> Option<Current> {
        self.current.lock().clone()
    }

    fn read_url(&self) -> Result<Option<String>, ConnectError> {
        Ok(self.connector.secret.as_ref().map(Secret::read).transpose()?)
    }
}

pub(super) fn with_size(options: Opts, connections: NonZeroUsize) -> mysql_async::Pool {
    let bounds = PoolConstraints::new(0, connections.get()).expect("the maximum is above zero");
    let pool = options.pool_opts().clone().with_constraints(bounds);
    mysql_async::Pool::new(OptsBuilder::from_opts(options).pool_opts(pool))
}

impl From<mysql_async::Pool> for Pool {
    fn from(pool: mysql_async::Pool) -> Self {
        Self(Kind::Fixed(pool))
    }
}

/// The driver's pool would show the password.
impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").finish_non_exhaustive()
    }
}
