//! Reads and changes an outbox, whatever its database is.

pub(crate) mod broker;
mod cluster;
pub(crate) mod config;

use std::{path::Path, time::Duration};

use thiserror::Error;
use tokio::time::timeout;
use verdict_client::with_causes;
use verdict_outbox::{
    LaneStatus, OpenError, Operator, ParkedStatus,
    relay::{BEHIND, WAITING},
};

use self::config::{ConfigError, Database, load};
use crate::support::{format::format_duration, listener::ListenError, output::OutputError};

/// Parked events that a page shows at most.
const MAX_SHOWN: u32 = 100;

/// How long a page waits for the database: enough to pass over one silent host.
const PAGE_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Debug, Error)]
pub(crate) enum OutboxError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("{0}")]
    Logging(String),
    #[error("cannot install signal handlers")]
    Signals(#[source] std::io::Error),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error("cannot connect to the database")]
    Connect(#[source] verdict_outbox::Error),
    #[error("cannot use the outbox")]
    Open(#[from] OpenError),
    #[error("the database reported an error")]
    Database(#[source] verdict_outbox::Error),
    #[error("cannot discard the event and record it in verdict_discarded, a table that `verdict outbox init` creates")]
    NotRecorded(#[source] verdict_outbox::Error),
    #[error("no event with id {0} is parked: `verdict outbox parked` lists them")]
    NotParked(String),
    #[error("consumer {consumer:?} has no parked messages with key {key:?}: `verdict inbox parked` lists them")]
    NothingParked { consumer: String, key: String },
    #[error(transparent)]
    Output(#[from] OutputError),
}

/// What is done with an outbox, whatever its database is.
pub(crate) trait Operation: Sized + Send {
    type Output;

    fn run_in(self, outbox: impl Operator) -> impl Future<Output = Result<Self::Output, OutboxError>> + Send;

    /// Connects to the database that the configuration names.
    async fn connect_and_run(self, config: &Path) -> Result<Self::Output, OutboxError> {
        self.run_on(&load(config)?.database).await
    }

    async fn run_on(self, database: &Database) -> Result<Self::Output, OutboxError> {
        match database {
            Database::Postgres(config) => self.run_in(config::connect_to_postgres(config).await?).await,
            Database::Mysql(options) => self.run_in(config::connect_to_mysql(options).await?).await,
            Database::Sqlite(path) => self.run_in(config::open_sqlite(path)?).await,
        }
    }
}

/// An outbox, as the console shows it.
#[derive(Debug)]
pub(crate) struct OutboxView {
    pub(crate) lanes: Vec<LaneStatus>,
    pub(crate) parked: Vec<ParkedStatus>,
}

/// Reads the lanes. There is at least one.
pub(crate) struct Lanes;

impl Operation for Lanes {
    type Output = Vec<LaneStatus>;

    async fn run_in(self, mut outbox: impl Operator) -> Result<Self::Output, OutboxError> {
        let lanes = outbox.lanes().await?;
        if lanes.is_empty() { Err(OpenError::Missing.into()) } else { Ok(lanes) }
    }
}

struct Look;

impl Operation for Look {
    type Output = OutboxView;

    async fn run_in(self, mut outbox: impl Operator) -> Result<OutboxView, OutboxError> {
        let lanes = outbox.lanes().await?;
        let parked = outbox.parked(MAX_SHOWN).await.map_err(OutboxError::Database)?;
        Ok(OutboxView { lanes, parked })
    }
}

/// The events of the same key as this one.
struct Redrive<'a>(&'a str);

impl Operation for Redrive<'_> {
    type Output = u64;

    async fn run_in(self, mut outbox: impl Operator) -> Result<u64, OutboxError> {
        let parked = outbox.parked(MAX_SHOWN).await.map_err(OutboxError::Database)?;
        let event = parked.iter().find(|event| event.id.to_string() == self.0);
        let key = event.map(|event| event.key.as_str()).ok_or_else(|| OutboxError::NotParked(self.0.to_owned()))?;
        outbox.redrive(Some(key)).await.map_err(OutboxError::Database)
    }
}

/// Reads an outbox for a page. An error is a text for people.
pub(crate) async fn look(config: &Path) -> Result<OutboxView, String> {
    for_page(Look.connect_and_run(config)).await
}

/// Publishes the parked events with the key of this one again.
pub(crate) async fn redrive(config: &Path, event: &str) -> Result<u64, String> {
    for_page(Redrive(event).connect_and_run(config)).await
}

async fn for_page<T>(operation: impl Future<Output = Result<T, OutboxError>>) -> Result<T, String> {
    let result = timeout(PAGE_TIMEOUT, operation).await.map_err(|_| "the database does not answer".to_owned())?;
    result.map_err(|error| with_causes(&error))
}

pub(crate) fn seconds(seconds: f64) -> String {
    format_duration(Duration::try_from_secs_f64(seconds).unwrap_or_default())
}

pub(crate) fn parked_reason(event: &ParkedStatus) -> &str {
    match event.reason.as_str() {
        BEHIND => "behind an earlier event of its key",
        WAITING => "waits for the end of its transaction",
        reason => reason,
    }
}
