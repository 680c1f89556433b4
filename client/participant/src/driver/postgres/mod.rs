//! Branches in PostgreSQL.

pub(crate) mod check;
pub(crate) mod errors;
pub(crate) mod evidence;
pub(crate) mod gid;
pub(crate) mod guard;
pub(crate) mod mark;
mod roles;
mod server;
mod session;
pub(crate) mod session_name;
pub(crate) mod statements;
mod turns;

use std::{
    error::Error,
    sync::{Arc, atomic::AtomicBool},
};

use parking_lot::Mutex;
use verdict_client::{AgentPlace, CallError, Verdict};
use verdict_types::{ClusterId, ResourceName};

pub use self::{errors::server_error, guard::Guard, session::SessionBranch};
use super::{Connection, DriverError, Row, ServerError, async_trait};
use crate::xa::{CheckResult, ClusterError, LocationCheck, LocationError, cluster_for, find_error};

/// A driver's pool.
#[async_trait]
pub trait Driver: Clone + Send + Sync + 'static {
    type Error: DriverError;
    type PoolError: Send;
    type Pooled: Pooled<Error = Self::Error>;
    type Spare: Connection<Error = Self::Error>;

    /// Takes a connection for statements that leave nothing in the session.
    async fn take(&self) -> Result<Self::Pooled, Self::PoolError>;

    async fn take_for_application(&self) -> Result<Self::Pooled, Self::PoolError> {
        self.take().await
    }

    /// Opens a connection that the pool does not count, with the role that prepares branches.
    async fn connect_spare(&self) -> Result<Self::Spare, Self::Error>;

    /// The server's error, if this cause of an application's error is one of this driver.
    fn downcast(cause: &(dyn Error + 'static)) -> Option<ServerError>;
}

/// A connection that is closed when it is dropped, unless it was set reusable.
#[async_trait]
pub trait Pooled: Connection + 'static {
    /// Whether the driver can declare the guard before the first statement that needs it.
    const DEFERS_GUARD: bool = false;

    fn set_reusable(&mut self, is_reusable: bool);

    fn is_reusable(&self) -> bool;

    /// Tells the driver that a transaction has begun.
    async fn enter_branch(&mut self) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Leaves the guard to a driver that defers it.
    fn defer_guard(&mut self, _guard: Guard) {}

    /// The guard that was deferred.
    fn deferred_guard(&self) -> Option<Guard> {
        None
    }

    /// Whether the driver has reported changed rows since the connection was taken.
    fn has_written(&self) -> bool {
        false
    }

    /// Like `rows`, and also returns the rows before an error if the driver can.
    async fn rows_up_to_error(&mut self, statements: &str) -> (Vec<Row>, Result<(), Self::Error>) {
        self.rows(statements).await.map_or_else(|error| (Vec::new(), Err(error)), |rows| (rows, Ok(())))
    }

    fn mark_prepared(&mut self) {}

    /// The connection is not used again, so the driver may close it before it is dropped.
    fn give_up(&mut self) {}

    /// Cancels the running statement, if the driver can.
    async fn cancel(&mut self) {}
}

/// Each driver has its own public error for these.
#[derive(Debug)]
pub enum Problem<E, P> {
    Cluster(ClusterError),
    Connect(P),
    Database(E),
    Timeout,
    UnsafeSetting { setting: &'static str, value: String, advice: String },
    Enlist(CallError),
}

pub type ProblemOf<D> = Problem<<D as Driver>::Error, <D as Driver>::PoolError>;

impl<E, P> From<LocationError> for Problem<E, P> {
    fn from(error: LocationError) -> Self {
        match error {
            LocationError::Mismatch(advice) => {
                Self::UnsafeSetting { setting: "the database", value: "wrong".to_owned(), advice }
            }
            LocationError::Cluster(source) => Self::Cluster(source),
        }
    }
}

#[derive(Clone, Debug)]
pub struct Resource<D> {
    pub resource: ResourceName,
    pub guards_commit: bool,
    pub(crate) cluster: ClusterId,
    pub(crate) driver: D,
    /// The server on which the last branch was prepared.
    server: Arc<Mutex<Option<Arc<server::Server>>>>,
    locations: Arc<LocationCheck>,
    /// The `application_name` that the last branch has found.
    own_name: Arc<Mutex<String>>,
    /// Whether a session has had another role than its login role after PREPARE.
    has_roles: Arc<AtomicBool>,
    /// Whether a branch has had another role at the end of its work. Later ones are expected to.
    changes_roles: Arc<AtomicBool>,
}

impl<D: Driver> Resource<D> {
    pub async fn open(
        verdict: &Verdict,
        resource: ResourceName,
        driver: D,
        agent: AgentPlace,
    ) -> Result<Self, ProblemOf<D>> {
        let cluster = cluster_for(verdict, &resource).await.map_err(Problem::Cluster)?;
        let mut connection = driver.take().await.map_err(Problem::Connect)?;
        let read = async {
            Ok::<_, D::Error>((check::check(&mut connection).await?, statements::locate(&mut connection).await?))
        }
        .await;
        connection.set_reusable(!read.as_ref().is_err_and(errors::is_lost));
        drop(connection);
        let (findings, location) = read.map_err(Problem::Database)?;
        if let Some(CheckResult { setting, value, advice, .. }) = find_error(&resource, findings) {
            return Err(Problem::UnsafeSetting { setting, value, advice });
        }
        let locations = Arc::new(LocationCheck::new(verdict, &resource, agent));
        locations.check(&location).await?;
        let (server, own_name, has_roles, changes_roles) = Default::default();
        Ok(Self {
            resource,
            guards_commit: true,
            cluster,
            driver,
            server,
            locations,
            own_name,
            has_roles,
            changes_roles,
        })
    }
}
