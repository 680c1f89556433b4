//! Outbox and inbox in MariaDB 10.5 and newer, and MySQL 8.0.
//!
//! ```no_run
//! use mysql_async::{Conn, TxOpts, prelude::Queryable as _};
//! use verdict_outbox::{Event, mysql::Outbox};
//!
//! # async fn book(connection: &mut Conn) -> Result<(), Box<dyn std::error::Error>> {
//! let outbox = Outbox::open(connection).await?;
//! let mut transaction = connection.start_transaction(TxOpts::default()).await?;
//! transaction.query_drop("UPDATE trips SET free = free - 1 WHERE id = 7").await?;
//! outbox.add(&mut transaction, &Event::json("trip.booked", "trip 7", &"seat A3")?).await?;
//! transaction.commit().await?;
//! # Ok(())
//! # }
//! ```

mod inbox;
mod migration;
mod operator;
mod store;

/// The driver, in the version whose types are used here.
pub use mysql_async;

use mysql_async::{Conn, Opts, Params, TxOpts, Value, prelude::Queryable};
use verdict_connect::mysql::Connector;

pub use self::store::MysqlStore;
use crate::{
    Error, Event, OpenError,
    relay::Connect,
    statements::mysql::{ACCESS_DENIED, COUNT_LANES, CURRENT_LANES, INSERT_EVENT, NO_SUCH_TABLE, PROBE_TRANSACTION},
};

/// The tables. [`Outbox::init`] creates them.
pub const SCHEMA: &str = include_str!("schema.sql");

/// The outbox of a database. Writes events in the transactions of its callers.
#[derive(Clone, Debug)]
pub struct Outbox {
    lanes: u16,
}

impl Outbox {
    /// Creates the tables that are missing, and `lanes` lanes. Lanes publish side by side; a key has one lane. Their number
    /// changes only while the outbox is empty: stop its writers first. Migrates the tables of an earlier release.
    ///
    /// # Errors
    /// The user may not create tables, or the outbox holds events and has another number of lanes.
    pub async fn init(connection: &mut Conn, lanes: u16) -> Result<Self, OpenError> {
        connection.query_drop(SCHEMA).await.map_err(OpenError::database)?;
        migration::migrate(connection).await.map_err(OpenError::database)?;
        let existing = count_lanes(connection).await?;
        if existing == lanes {
            return Ok(Self { lanes });
        }
        let used = "SELECT EXISTS (SELECT 1 FROM verdict_outbox) OR EXISTS (SELECT 1 FROM verdict_parked)";
        if connection.query_first(used).await.map_err(OpenError::database)?.unwrap_or(false) {
            return Err(OpenError::LanesInUse { existing, lanes });
        }
        let mut transaction = connection.start_transaction(TxOpts::default()).await.map_err(OpenError::database)?;
        let remove = "DELETE FROM verdict_relay WHERE lane >= ?";
        transaction.exec_drop(remove, (lanes,)).await.map_err(OpenError::database)?;
        let add = "INSERT INTO verdict_relay (lane, n) VALUES (?, 0)";
        transaction.exec_batch(add, (existing..lanes).map(|lane| (lane,))).await.map_err(OpenError::database)?;
        transaction.commit().await.map_err(OpenError::database)?;
        Ok(Self { lanes })
    }

    /// Opens the outbox that [`Outbox::init`] has created.
    ///
    /// # Errors
    /// The tables are missing.
    pub async fn open(connection: &mut Conn) -> Result<Self, OpenError> {
        match count_lanes(connection).await? {
            0 => Err(OpenError::Missing),
            lanes => Ok(Self { lanes }),
        }
    }

    /// Writes an event in a transaction of the caller. It is published if that commits. Change the object that the event is
    /// about first: its row lock keeps the events of the key in order.
    ///
    /// # Errors
    /// The server's errors.
    pub async fn add(&self, transaction: &mut impl Queryable, event: &Event) -> Result<(), mysql_async::Error> {
        let read = transaction.query_first(format!("{CURRENT_LANES}; {PROBE_TRANSACTION}")).await;
        if read.is_err() {
            crate::inbox::Database::require_transaction(&mut &mut *transaction).await?;
        }
        let lanes: Option<u16> = match read {
            Err(mysql_async::Error::Server(error)) if ACCESS_DENIED.contains(&error.code) => None,
            lanes => lanes?,
        };
        let values: Vec<Value> = vec![
            event.lane(lanes.unwrap_or(self.lanes)).into(),
            event.id.to_string().into(),
            event.topic.as_str().into(),
            event.key.as_str().into(),
            event.version.into(),
            event.payload.as_ref().into(),
            event.headers_as_json().into(),
            event.xid.as_ref().map(|xid| xid.as_bytes().to_vec()).into(),
        ];
        transaction.exec_drop(INSERT_EVENT, Params::Positional(values)).await
    }

    /// The lanes, for [`Relay::start`](crate::relay::Relay::start).
    pub fn lanes(&self) -> impl Iterator<Item = u16> + use<> {
        0..self.lanes
    }
}

async fn count_lanes(connection: &mut Conn) -> Result<u16, OpenError> {
    let lanes = connection.query_first(COUNT_LANES).await;
    Ok(lanes.map_err(open_error)?.unwrap_or(0))
}

fn open_error(error: mysql_async::Error) -> OpenError {
    match error {
        mysql_async::Error::Server(error) if error.code == NO_SUCH_TABLE => OpenError::Missing,
        error => OpenError::database(error),
    }
}

/// Connects a relay to the database.
#[derive(Clone, Debug)]
pub struct Database(Connector);

impl Database {
    #[must_use]
    pub fn new(options: Opts) -> Self {
        Self(options.into())
    }
}

impl From<Connector> for Database {
    fn from(connector: Connector) -> Self {
        Self(connector)
    }
}

impl Connect for Database {
    type Connection = MysqlStore;

    async fn connect(&self, lane: u16) -> Result<MysqlStore, Error> {
        Ok(MysqlStore::open(self.0.connect().await?, lane).await?)
    }
}
