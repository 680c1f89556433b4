//! Outbox and inbox in SQLite.
//!
//! ```no_run
//! use rusqlite::Connection;
//! use verdict_outbox::{Event, sqlite::Outbox};
//!
//! # fn book(database: &mut Connection) -> Result<(), Box<dyn std::error::Error>> {
//! let outbox = Outbox::open(database)?;
//! let transaction = database.transaction()?;
//! transaction.execute("UPDATE trips SET free = free - 1 WHERE id = 7", [])?;
//! outbox.add(&transaction, &Event::json("trip.booked", "trip 7", &"seat A3")?)?;
//! transaction.commit()?;
//! # Ok(())
//! # }
//! ```

mod inbox;
mod operator;
mod store;

use std::{
    path::{Path, PathBuf},
    time::SystemTime,
};

/// The driver, in the version whose types are used here.
pub use rusqlite;

use rusqlite::{Connection, TransactionBehavior, ffi, params};
use uuid::Uuid;

pub use self::{
    inbox::{Blocking, Inbox},
    store::SqliteStore,
};
use crate::{Error, Event, OpenError, micros, relay::Connect};

/// The tables. [`Outbox::init`] creates them.
pub const SCHEMA: &str = include_str!("schema.sql");

/// The outbox of a database. Writes events in the transactions of its callers.
#[derive(Clone, Debug)]
pub struct Outbox {
    lanes: u16,
}

impl Outbox {
    /// Creates the tables that are missing, and `lanes` lanes. SQLite has one writer at a time, so one lane is enough for
    /// most. Their number changes only while the outbox is empty.
    ///
    /// # Errors
    /// SQLite's errors, or the outbox holds events and has another number of lanes.
    pub fn init(database: &mut Connection, lanes: u16) -> Result<Self, OpenError> {
        let transaction = database.transaction_with_behavior(TransactionBehavior::Immediate);
        let transaction = transaction.map_err(OpenError::database)?;
        transaction.execute_batch(SCHEMA).map_err(OpenError::database)?;
        let existing = count_lanes(&transaction)?;
        if existing != lanes {
            let used = "SELECT EXISTS (SELECT 1 FROM verdict_outbox) OR EXISTS (SELECT 1 FROM verdict_parked)";
            if transaction.query_row(used, [], |row| row.get(0)).map_err(OpenError::database)? {
                return Err(OpenError::LanesInUse { existing, lanes });
            }
            let remove = "DELETE FROM verdict_relay WHERE lane >= ?1";
            transaction.execute(remove, [lanes]).map_err(OpenError::database)?;
            for lane in existing..lanes {
                let add = "INSERT INTO verdict_relay (lane, source) VALUES (?1, ?2)";
                transaction.execute(add, params![lane, Uuid::new_v4().to_string()]).map_err(OpenError::database)?;
            }
        }
        transaction.commit().map_err(OpenError::database)?;
        Ok(Self { lanes })
    }

    /// Opens the outbox that [`Outbox::init`] has created.
    ///
    /// # Errors
    /// The tables are missing.
    pub fn open(database: &Connection) -> Result<Self, OpenError> {
        match count_lanes(database)? {
            0 => Err(OpenError::Missing),
            lanes => Ok(Self { lanes }),
        }
    }

    /// Writes an event in a transaction of the caller. It is published if that commits.
    ///
    /// # Errors
    /// SQLite's errors.
    pub fn add(&self, transaction: &Connection, event: &Event) -> rusqlite::Result<()> {
        require_transaction(transaction)?;
        let insert = "INSERT INTO verdict_outbox (lane, id, topic, key, version, payload, headers, xid, at) \
                      VALUES (?1 % (SELECT COUNT(*) FROM verdict_relay), ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9)";
        let values = params![
            event.key_hash(),
            event.id.to_string(),
            event.topic,
            event.key,
            event.version,
            event.payload.as_ref(),
            event.headers_as_json(),
            event.xid.as_ref().map(|xid| xid.as_bytes()),
            micros(SystemTime::now()),
        ];
        transaction.prepare_cached(insert)?.execute(values).map(drop)
    }

    /// The lanes, for [`Relay::start`](crate::relay::Relay::start).
    pub fn lanes(&self) -> impl Iterator<Item = u16> + use<> {
        0..self.lanes
    }
}

/// Opens or creates a database file.
///
/// # Errors
/// SQLite's errors, or `path` is the connection string of a server.
pub fn open_file(path: &Path) -> rusqlite::Result<Connection> {
    if is_connection_string(path) {
        let advice = "SQLite needs the path of a file: for a connection string use postgres or mysql";
        return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CANTOPEN), Some(advice.to_owned())));
    }
    Connection::open(path)
}

/// SQLite would create a file with such a name. A file that exists is opened whatever its name.
fn is_connection_string(path: &Path) -> bool {
    let text = path.to_string_lossy();
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let has_keyword = name.split(' ').any(|word| word.starts_with("host=") || word.starts_with("dbname="));
    (has_keyword || text.contains("://")) && !text.starts_with("file:") && !path.exists()
}

fn require_transaction(database: &Connection) -> rusqlite::Result<()> {
    if !database.is_autocommit() {
        return Ok(());
    }
    let text = "an outbox or inbox needs an open transaction: begin one on this connection";
    Err(rusqlite::Error::SqliteFailure(rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_MISUSE), Some(text.to_owned())))
}

fn count_lanes(database: &Connection) -> Result<u16, OpenError> {
    database.query_row("SELECT COUNT(*) FROM verdict_relay", [], |row| row.get(0)).map_err(open_error)
}

fn open_error(error: rusqlite::Error) -> OpenError {
    if error.to_string().starts_with("no such table") { OpenError::Missing } else { OpenError::database(error) }
}

/// Connects a relay to the database.
#[derive(Clone, Debug)]
pub struct Database(PathBuf);

impl Database {
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }
}

impl Connect for Database {
    type Connection = SqliteStore;

    async fn connect(&self, lane: u16) -> Result<SqliteStore, Error> {
        Ok(SqliteStore::open(&self.0, lane)?)
    }
}
