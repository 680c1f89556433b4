//! Outbox and inbox in PostgreSQL 13 and newer.
//!
//! ```no_run
//! use verdict_outbox::{Event, postgres::Outbox};
//!
//! # async fn book(client: &mut tokio_postgres::Client) -> Result<(), Box<dyn std::error::Error>> {
//! let outbox = Outbox::open(client).await?;
//! let transaction = client.transaction().await?;
//! let book = "UPDATE trips SET free = free - 1, version = version + 1 WHERE id = 7 RETURNING version";
//! let trip = transaction.query_one(book, &[]).await?;
//! outbox.add(&transaction, &Event::json("trip.booked", "trip 7", &"seat A3")?.version(trip.get(0))).await?;
//! transaction.commit().await?;
//! # Ok(())
//! # }
//! ```

mod inbox;
mod operator;
mod store;
mod text;
mod visibility;

/// The driver, in the version whose types are used here.
pub use tokio_postgres;

use tokio_postgres::{
    Client, Config, GenericClient,
    error::SqlState,
    types::{ToSql, Type},
};
use verdict_connect::postgres::Connector;

pub use self::store::PostgresStore;
use crate::{Error, Event, OpenError, relay::Connect, statements::postgres as sql};

/// The tables. [`Outbox::init`] creates them.
pub const SCHEMA: &str = include_str!("schema.sql");

/// The outbox of a database. Writes events in the transactions of its callers.
#[derive(Clone, Debug)]
pub struct Outbox {
    lanes: u16,
}

impl Outbox {
    /// Creates the tables that are missing, and `lanes` lanes. Lanes publish side by side; a key has one lane. Their number
    /// changes only while the outbox is empty: stop its writers first.
    ///
    /// # Errors
    /// The role may not create tables, or the outbox holds events and has another number of lanes.
    pub async fn init(client: &mut Client, lanes: u16) -> Result<Self, OpenError> {
        client.batch_execute(SCHEMA).await.map_err(OpenError::database)?;
        let transaction = client.transaction().await.map_err(OpenError::database)?;
        let lock = "LOCK TABLE verdict_relay, verdict_outbox, verdict_parked IN EXCLUSIVE MODE";
        transaction.batch_execute(lock).await.map_err(OpenError::database)?;
        let existing = count_lanes(&transaction).await?;
        if existing != lanes {
            let used = "SELECT EXISTS (SELECT FROM verdict_outbox) OR EXISTS (SELECT FROM verdict_parked)";
            if transaction.query_one(used, &[]).await.map_err(OpenError::database)?.get(0) {
                return Err(OpenError::LanesInUse { existing, lanes });
            }
            let lanes = i32::from(lanes);
            let change = "DELETE FROM verdict_relay WHERE lane >= $1::int";
            transaction.execute(change, &[&lanes]).await.map_err(OpenError::database)?;
            let add = "INSERT INTO verdict_relay (lane, n) SELECT lane, 0 FROM generate_series(0, $1::int - 1) lane \
                       WHERE NOT EXISTS (SELECT FROM verdict_relay r WHERE r.lane = lane.lane)";
            transaction.execute(add, &[&lanes]).await.map_err(OpenError::database)?;
        }
        transaction.commit().await.map_err(OpenError::database)?;
        Ok(Self { lanes })
    }

    /// Opens the outbox that [`Outbox::init`] has created.
    ///
    /// # Errors
    /// The tables are missing.
    pub async fn open(client: &impl GenericClient) -> Result<Self, OpenError> {
        match count_lanes(client).await? {
            0 => Err(visibility::check_visibility(client)
                .await
                .map_or_else(OpenError::Database, |()| OpenError::Missing)),
            lanes => Ok(Self { lanes }),
        }
    }

    /// Writes an event in a transaction of the caller. It is published if that commits. Change the object that the event is
    /// about first: its row lock keeps the events of the key in order.
    ///
    /// # Errors
    /// PostgreSQL's errors. The transaction can't commit after one.
    pub async fn add(&self, transaction: &impl GenericClient, event: &Event) -> Result<(), tokio_postgres::Error> {
        // Both are sent before the first reply.
        let mut probed = transaction;
        let read = transaction.query_typed(sql::MAY_READ_LANES, &[]);
        let ((), rows) =
            futures_util::future::try_join(crate::inbox::Database::require_transaction(&mut probed), read).await?;
        let may_read = rows.first().is_some_and(|row| row.get(0));
        let (insert, hash) = sql::insert_event(event, may_read, self.lanes);
        let headers = event.headers_as_json();
        let payload = event.payload.as_ref();
        let xid = event.xid.as_ref().map(|xid| xid.as_bytes().as_slice());
        let values: [(&(dyn ToSql + Sync), Type); 8] = [
            (&hash, Type::INT8),
            (&event.id, Type::UUID),
            (&event.topic, Type::TEXT),
            (&event.key, Type::TEXT),
            (&event.version, Type::INT8),
            (&payload, Type::BYTEA),
            (&headers, Type::TEXT),
            (&xid, Type::BYTEA),
        ];
        transaction.query_typed(&insert, &values).await.map(drop)
    }

    /// The lanes, for [`Relay::start`](crate::relay::Relay::start).
    pub fn lanes(&self) -> impl Iterator<Item = u16> + use<> {
        0..self.lanes
    }
}

async fn count_lanes(client: &impl GenericClient) -> Result<u16, OpenError> {
    let row = client.query_one(sql::COUNT_LANES, &[]).await.map_err(open_error)?;
    Ok(row.get::<_, i64>(0).try_into().unwrap_or(u16::MAX))
}

fn open_error(error: tokio_postgres::Error) -> OpenError {
    if error.code() == Some(&SqlState::UNDEFINED_TABLE) { OpenError::Missing } else { OpenError::database(error) }
}

/// Connects a relay to the database. Use a direct connection: not one of a transaction pooler.
#[derive(Clone, Debug)]
pub struct Database(Connector);

impl Database {
    #[must_use]
    pub fn new(config: Config) -> Self {
        Self(config.into())
    }
}

impl From<Connector> for Database {
    fn from(connector: Connector) -> Self {
        Self(connector)
    }
}

impl Connect for Database {
    type Connection = PostgresStore;

    async fn connect(&self, lane: u16) -> Result<PostgresStore, Error> {
        PostgresStore::open(self.0.connect().await?, lane).await
    }
}
