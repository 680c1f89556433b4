//! Branches in MariaDB and MySQL.

mod check;
pub(crate) mod errors;
pub(crate) mod evidence;
pub(crate) mod finishing;
pub(crate) mod kept_writes;
pub(crate) mod location;
pub(crate) mod name;
pub(crate) mod procedures;
mod release;
mod session;
pub(crate) mod settings;
mod statements;

use std::{error::Error, sync::Arc, time::Duration};

use tokio::sync::OnceCell;
use verdict_client::{AgentPlace, CallError, NotAnswered, Settled, Verdict};
use verdict_types::{ClusterId, Outcome, ResourceName};

use self::{evidence::EvidenceTable, finishing::Finisher, location::locate, procedures::Rollbacks, settings::Settings};
pub use self::{
    name::MAX_RESOURCE,
    session::{AccessMode, SessionBranch},
};
use super::{Connection, DriverError, ServerError, async_trait};
use crate::xa::{
    BranchName, CheckResult, ClusterError, LocationCheck, LocationError, cluster_for, find_error,
    settlement_after_finish, settlement_from_evidence,
};

/// A session that waits for a lock may outlast its client, so the server gives up before the call does.
pub const SET_UP_SESSION: &str = "SET autocommit = 1, lock_wait_timeout = 2";

/// A driver's pool.
#[async_trait]
pub trait Driver: Clone + Send + Sync + 'static {
    type Error: DriverError;
    type Connection: MysqlConnection<Error = Self::Error>;

    async fn take(&self) -> Result<Self::Connection, Self::Error>;

    /// A working connection with autocommit on and a known number, to end the branch of another session.
    async fn take_spare(&self) -> Result<Self::Connection, NotAnswered>;

    /// The error of a statement on a closed connection.
    fn closed_error() -> Self::Error;

    /// The server's error, if this cause of an application's error is one of this driver.
    fn downcast(cause: &(dyn Error + 'static)) -> Option<ServerError>;
}

#[async_trait]
pub trait MysqlConnection: Connection + Sized + 'static {
    /// Its number on the server, if the driver shows it.
    fn session_id(&self) -> Option<u32>;

    /// The database that the pool's URL names.
    fn database(&self) -> Option<&str>;

    fn is_reset_by_pool(&self) -> bool;

    /// Tells the driver that a transaction has begun.
    async fn enter_branch(&mut self) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Returns it to the pool after its branch.
    fn release(self) {}

    async fn close_session(self);
}

/// Each driver has its own public error for these.
#[derive(Debug)]
pub enum Problem<E> {
    NameTooLong,
    Cluster(ClusterError),
    Connect(E),
    Database(E),
    NoDatabase,
    UnsafeSetting { setting: &'static str, value: String, advice: String },
    Evidence(E),
    Enlist(CallError),
}

impl<E> From<LocationError> for Problem<E> {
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
    pub(crate) cluster: ClusterId,
    pub(crate) driver: D,
    table: EvidenceTable,
    has_table: Arc<OnceCell<()>>,
    locations: Arc<LocationCheck>,
    rollbacks: Arc<Rollbacks>,
    release: Option<release::Release>,
}

impl<D: Driver> Resource<D> {
    pub async fn open(
        verdict: &Verdict,
        resource: ResourceName,
        driver: D,
        agent: AgentPlace,
    ) -> Result<Self, Problem<D::Error>> {
        if resource.as_str().len() > MAX_RESOURCE {
            return Err(Problem::NameTooLong);
        }
        let cluster = cluster_for(verdict, &resource).await.map_err(Problem::Cluster)?;
        let mut connection = driver.take().await.map_err(Problem::Connect)?;
        let table = EvidenceTable::of(&connection).ok_or(Problem::NoDatabase)?;
        let settings = Settings::read(&mut connection).await.map_err(Problem::Database)?;
        if let Some(CheckResult { setting, value, advice, .. }) = find_error(&resource, settings.findings()) {
            return Err(Problem::UnsafeSetting { setting, value, advice });
        }
        let location = locate(&mut connection).await.map_err(Problem::Database)?;
        let locations = Arc::new(LocationCheck::new(verdict, &resource, agent));
        locations.check(&location).await?;
        let exists = table.create_unless_empty(&mut connection).await.map_err(Problem::Evidence)?;
        let has_table = Arc::new(OnceCell::new_with(exists.then_some(())));
        Ok(Self {
            resource,
            cluster,
            driver,
            table,
            has_table,
            locations,
            rollbacks: Arc::default(),
            release: release::Release::of(&settings),
        })
    }

    #[must_use]
    pub fn without_rollback_check(self) -> Self {
        Self { rollbacks: Arc::new(Rollbacks::unchecked()), ..self }
    }

    async fn create_table(&self) -> Result<(), Problem<D::Error>> {
        let create = || async {
            let mut connection = self.driver.take().await.map_err(Problem::Connect)?;
            self.table.create(&mut connection).await.map_err(Problem::Evidence)
        };
        self.has_table.get_or_try_init(create).await.copied()
    }

    fn finisher(&self) -> Finisher<'_, D> {
        Finisher { resource: &self.resource, driver: &self.driver }
    }

    /// Settles a branch after its session has failed.
    async fn settle(&self, name: BranchName, outcome: Outcome) -> Result<Settled, NotAnswered> {
        // Only this application's own session can hold the branch, and it is no longer used. So kill it at once.
        let finished = self.finisher().finish_branch(name, outcome, Duration::ZERO).await?;
        match settlement_after_finish(name, outcome, finished) {
            Some(settled) => settled,
            None => settlement_from_evidence(name, outcome, self.finisher().xa_outcome(name).await?),
        }
    }
}
