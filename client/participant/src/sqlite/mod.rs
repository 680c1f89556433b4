//! A branch table in a local SQLite database: makes a service with such a database a participant.
//!
//! ```text
//!   ResourceManager calls ─▶ bounded queue ─▶ one thread: BEGIN IMMEDIATE
//!                                               each call in a savepoint: handler, then record in verdict_branch
//!                                             COMMIT (one fsync for all waiting calls) ─▶ replies
//! ```
//!
//! The service's code is a [`Handler`] with the functions reserve, confirm and cancel. Each runs in the local
//! transaction that records the branch's state, so that both are durable or neither is. Nothing is answered before the
//! commit. Calls that arrive during a commit share the next one.
//!
//! A SQLite error (full disk, locked or damaged database) is [`NotAnswered::Unavailable`], never a vote. After an I/O
//! error or damage no call is answered until the table is opened again, because the state after a failed fsync is
//! unknown.
//!
//! ```no_run
//! use rusqlite::{Connection, Result};
//! use verdict_client::{BranchId, Reason};
//! use verdict_participant::{Reservation, sqlite::{BranchTable, Handler, TableOptions}};
//!
//! // The payload is a seat number. `reserve` sets `held_by`, `confirm` sets `sold`.
//! struct Seats;
//!
//! impl Handler for Seats {
//!     fn reserve(&mut self, database: &Connection, branch: BranchId, seat: &[u8]) -> Result<Reservation> {
//!         let free = "UPDATE seats SET held_by = ?1 WHERE seat = ?2 AND held_by IS NULL";
//!         match database.execute(free, (branch.to_string(), seat))? {
//!             1 => Ok(Reservation::Reserved),
//!             _ => Ok(Reservation::Refused(Reason::refused("the seat is taken", "SOLD_OUT", false))),
//!         }
//!     }
//!
//!     fn confirm(&mut self, database: &Connection, branch: BranchId, _: &[u8]) -> Result<()> {
//!         database.execute("UPDATE seats SET sold = 1 WHERE held_by = ?1", [branch.to_string()]).map(drop)
//!     }
//!
//!     fn cancel(&mut self, database: &Connection, branch: BranchId, _: &[u8]) -> Result<()> {
//!         database.execute("UPDATE seats SET held_by = NULL WHERE held_by = ?1", [branch.to_string()]).map(drop)
//!     }
//! }
//!
//! let seats = BranchTable::open("seats.db", Seats, TableOptions::default())?;
//! // Pass it to `Participants::start`.
//! # Ok::<(), verdict_participant::sqlite::OpenError>(())
//! ```

mod hold;
mod step;
mod store;
mod worker;

use std::{path::PathBuf, sync::Arc, time::Duration};

use rusqlite::Connection;
use thiserror::Error;
use verdict_types::{BranchId, ClusterId, Conclusion, Outcome, StepResult};

use self::worker::Worker;
pub use self::{
    hold::HoldableTable,
    step::{StepHandler, Steps},
    store::check_settings,
};
use super::Reservation;
use crate::{
    NotAnswered, OnePhase, Prepare, ResourceManager, Settle, Settled, Voted,
    table::{advise, committed_row},
};

/// A service's own code. Each function runs on the table's thread, in a transaction that the branch table begins and
/// ends: it must do neither. A panic or an error rolls back the function's work and is answered as unavailable. The
/// coordinator repeats the call.
pub trait Handler: Send + 'static {
    /// Reserves what the branch needs. After [`Reservation::Reserved`], confirm and cancel must not fail for business
    /// reasons.
    ///
    /// # Errors
    /// SQLite errors. To refuse for a business reason, return [`Reservation::Refused`].
    fn reserve(&mut self, database: &Connection, branch: BranchId, payload: &[u8]) -> rusqlite::Result<Reservation>;

    /// Runs a step of a saga, or the last resource of a transaction. `results` are those of the steps before it. By default
    /// it only reserves, and takes effect when the saga has committed. A `StepHandler` takes effect at once.
    ///
    /// # Errors
    /// Those of [`Handler::reserve`].
    fn run_step(
        &mut self,
        database: &Connection,
        branch: BranchId,
        payload: &[u8],
        _results: &[StepResult],
    ) -> rusqlite::Result<Reservation> {
        self.reserve(database, branch, payload)
    }

    /// Makes the reservation effective. `payload` is the one that [`Handler::reserve`] got.
    ///
    /// # Errors
    /// SQLite errors.
    fn confirm(&mut self, database: &Connection, branch: BranchId, payload: &[u8]) -> rusqlite::Result<()>;

    /// Releases the reservation. `payload` is the one that [`Handler::reserve`] got.
    ///
    /// # Errors
    /// SQLite errors.
    fn cancel(&mut self, database: &Connection, branch: BranchId, payload: &[u8]) -> rusqlite::Result<()>;

    /// As [`Handler::confirm`], with the result that the step has returned, or an empty one.
    ///
    /// # Errors
    /// Those of [`Handler::confirm`].
    fn confirm_step(
        &mut self,
        database: &Connection,
        branch: BranchId,
        payload: &[u8],
        _result: &[u8],
    ) -> rusqlite::Result<()> {
        self.confirm(database, branch, payload)
    }

    /// As [`Handler::cancel`], with the result that the step has returned, or an empty one.
    ///
    /// # Errors
    /// Those of [`Handler::cancel`].
    fn undo_step(
        &mut self,
        database: &Connection,
        branch: BranchId,
        payload: &[u8],
        _result: &[u8],
    ) -> rusqlite::Result<()> {
        self.cancel(database, branch, payload)
    }
}

#[derive(Clone, Copy, Debug)]
pub struct TableOptions {
    /// The cluster that the participant belongs to. With `None` it is the one that sends the first message, from then
    /// on.
    pub cluster: Option<ClusterId>,
    /// Calls that can wait for the thread; further callers wait to queue theirs. Limits memory: each call holds a
    /// payload.
    pub queue: usize,
    /// Calls that share one commit at most. With more, the first one waits longer than a commit takes.
    pub batch: usize,
    /// How long to wait for the write lock of another connection.
    pub busy_timeout: Duration,
}

impl Default for TableOptions {
    fn default() -> Self {
        Self { cluster: None, queue: 1024, batch: 256, busy_timeout: Duration::from_secs(5) }
    }
}

/// Why a branch table can't be opened.
#[derive(Debug, Error)]
pub enum OpenError {
    #[error("can't open {}", path.display())]
    Open { path: PathBuf, source: rusqlite::Error },
    #[error("can't prepare the branch table in {}", path.display())]
    Schema { path: PathBuf, source: rusqlite::Error },
    #[error(
        "{setting} is {found}, must be {wanted}: with it a vote is not durable; open the table on a plain file, with \
         no other program that changes the setting"
    )]
    Setting { setting: &'static str, found: String, wanted: &'static str },
    #[error("the branch table has format {found}, this program needs {known}: {}", advise(*found, *known))]
    Format { found: i64, known: i64 },
    #[error("the branch table belongs to cluster {found:?}, the options name {wanted:?}")]
    Cluster { found: ClusterId, wanted: ClusterId },
    #[error("can't start the table's thread")]
    Thread(#[source] std::io::Error),
}

/// The participant. Clones share its thread, which ends with the last of them.
#[derive(Clone, Debug)]
pub struct BranchTable {
    worker: Arc<Worker>,
}

impl BranchTable {
    /// Opens the database at `path`, creates the tables `verdict_branch` and `verdict_stamp` if they are missing, and
    /// sets journal_mode=WAL and synchronous=FULL. Blocks; call it before serving. The service may have connections of
    /// its own.
    ///
    /// # Errors
    /// [`OpenError`], also if the settings don't read back as they were set.
    pub fn open(path: impl Into<PathBuf>, handler: impl Handler, options: TableOptions) -> Result<Self, OpenError> {
        let store = store::Store::open(&path.into(), options)?;
        let worker = Worker::start(store, Box::new(handler), options).map_err(OpenError::Thread)?;
        Ok(Self { worker: Arc::new(worker) })
    }

    /// Records in a local transaction that a [`Message`](verdict_client::Message) is sent if this transaction commits.
    ///
    /// # Errors
    /// SQLite errors. A violated constraint tells that the message was given up, because its time limit has passed: roll
    /// back.
    pub fn record_message(database: &Connection, branch: BranchId) -> rusqlite::Result<()> {
        let record =
            "INSERT INTO verdict_branch (xid, number, state, payload, keep_until_ms) VALUES (?1, ?2, ?3, x'', ?4)";
        let (state, keep_until) = committed_row(branch);
        let row = (branch.xid.as_bytes(), branch.number, state, keep_until);
        database.execute(record, row)?;
        // The row that bars a late record is purged behind the horizon. A second insert fails in the same way.
        if database.query_row("SELECT horizon_ms > ?1 FROM verdict_stamp", [keep_until], |found| found.get(0))? {
            database.execute(record, row)?;
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl ResourceManager for BranchTable {
    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        self.worker.prepare(request).await
    }

    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.worker.settle(request, Outcome::Committed).await
    }

    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.worker.settle(request, Outcome::Aborted).await
    }

    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        self.worker.commit_one_phase(request).await
    }

    async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        self.worker.recover(limit).await
    }
}
