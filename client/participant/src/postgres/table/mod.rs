//! A branch table in a PostgreSQL database: makes a service with such a database a participant.
//!
//! ```text
//!   ResourceManager calls ─▶ a connection each: BEGIN
//!                              lock the branch's row; concurrent calls about it wait here
//!                              run the handler, record the result in verdict_branch
//!                            COMMIT ─▶ reply
//! ```
//!
//! The service's code is a [`Handler`] with the functions reserve, confirm and cancel. Each runs in the local
//! transaction that records the branch's state, so that both are durable or neither is. Nothing is answered before the
//! commit. Several processes may serve one database. `PREPARE TRANSACTION` is not used: `max_prepared_transactions` may
//! be 0.
//!
//! - A deadlock or serialization failure (40P01, 40001) is retried after a pause, up to ten times; then the branch is
//!   REFUSED with the SQLSTATE, as retryable. A lock or statement timeout (55P03, 57014) is REFUSED in the same way at
//!   once.
//! - A violated constraint, also at commit, and other errors of the classes 22 and 23 and P0001 are REFUSED with the
//!   SQLSTATE.
//! - Any other error is [`NotAnswered::Unavailable`], never a vote. So is any error of confirm and cancel. The
//!   coordinator repeats the call.
//!
//! ```no_run
//! use verdict_client::{BranchId, Reason};
//! use verdict_participant::{Reservation, postgres::{self, table::{BranchTable, Handler, TableOptions}}};
//! use postgres::{deadpool_postgres::Transaction, tokio_postgres::Error};
//!
//! // The payload is a seat number. `reserve` sets `held_by`, `confirm` sets `sold`.
//! struct Seats;
//!
//! #[tonic::async_trait]
//! impl Handler for Seats {
//!     async fn reserve(&self, database: &Transaction<'_>, branch: BranchId, seat: &[u8]) -> Result<Reservation, Error> {
//!         let free = "UPDATE seats SET held_by = $1 WHERE seat = $2 AND held_by IS NULL";
//!         match database.execute(free, &[&branch.to_string(), &seat]).await? {
//!             1 => Ok(Reservation::Reserved),
//!             _ => Ok(Reservation::Refused(Reason::refused("the seat is taken", "SOLD_OUT", false))),
//!         }
//!     }
//!
//!     async fn confirm(&self, database: &Transaction<'_>, branch: BranchId, _: &[u8]) -> Result<(), Error> {
//!         database.execute("UPDATE seats SET sold = true WHERE held_by = $1", &[&branch.to_string()]).await.map(drop)
//!     }
//!
//!     async fn cancel(&self, database: &Transaction<'_>, branch: BranchId, _: &[u8]) -> Result<(), Error> {
//!         database.execute("UPDATE seats SET held_by = NULL WHERE held_by = $1", &[&branch.to_string()]).await.map(drop)
//!     }
//! }
//!
//! # async fn serve() -> Result<(), Box<dyn std::error::Error>> {
//! let pool = postgres::pool("host=127.0.0.1 user=seats dbname=seats", 16)?;
//! let seats = BranchTable::open(pool, Seats, TableOptions::default()).await?;
//! // Pass it to `Participants::start`.
//! # Ok(())
//! # }
//! ```

mod errors;
mod hold;
mod store;

use std::{sync::Arc, time::Duration};

use deadpool_postgres::{Pool, Transaction};
use tokio_postgres::{Error, IsolationLevel};
use verdict_types::{BranchId, ClusterId};

use self::store::PostgresStore;
use crate::table::{CallRunner, committed_row, define_handlers, may_be_purged};

pub use self::hold::HoldableTable;
pub use crate::table::OpenError;

/// The tables. [`BranchTable::open`] creates them if its role may.
pub const SCHEMA: &str = include_str!("verdict_branch.sql");

define_handlers!(&);

#[derive(Clone, Copy, Debug)]
pub struct TableOptions {
    /// The cluster that the participant belongs to. With `None` it is the one that sends the first message, from then
    /// on.
    pub cluster: Option<ClusterId>,
    /// Isolation of the local transactions. The table is correct at each level; above READ COMMITTED more transactions
    /// are retried.
    pub isolation: IsolationLevel,
    /// Time limit of a call, including the wait for a connection and all retries. It must be longer than the longest
    /// wait for a lock, which the role's `lock_timeout` limits.
    ///
    /// The code of a saga's step, its undo and its confirm are exempt: each may take an hour, or this time if it is longer.
    pub call_timeout: Duration,
}

impl Default for TableOptions {
    fn default() -> Self {
        Self { cluster: None, isolation: IsolationLevel::ReadCommitted, call_timeout: Duration::from_secs(30) }
    }
}

/// The participant. Clones share its pool.
#[derive(Clone, Debug)]
pub struct BranchTable {
    runner: Arc<CallRunner<PostgresStore>>,
}

impl BranchTable {
    /// Checks the settings that make commits durable, and creates the tables of [`SCHEMA`] if they are missing. The
    /// pool's size limits the number of concurrent calls. The service may use the same pool.
    ///
    /// # Errors
    /// [`OpenError`]
    pub async fn open(pool: Pool, handler: impl Handler, options: TableOptions) -> Result<Self, OpenError> {
        let store = PostgresStore::open(pool, Arc::new(handler), options).await?;
        Ok(Self { runner: Arc::new(CallRunner::new(store, options.call_timeout)) })
    }

    /// Records in a local transaction that a [`Message`](verdict_client::Message) is sent if this transaction commits.
    ///
    /// # Errors
    /// PostgreSQL errors. A unique violation (23505) tells that the message was given up, because its time limit has passed:
    /// roll back. For a message that is over a minute old it locks `verdict_horizon`, which can cause a serialization failure.
    pub async fn record_message(database: &Transaction<'_>, branch: BranchId) -> Result<(), Error> {
        let record =
            "INSERT INTO verdict_branch (xid, number, state, payload, keep_until_ms) VALUES ($1, $2, $3, '', $4)";
        let (xid, number) = (&branch.xid.as_bytes()[..], i64::from(branch.number));
        let (state, keep_until) = committed_row(branch);
        database.execute(record, &[&xid, &number, &state, &keep_until]).await?;
        // The row that bars a late record is purged behind the horizon. A second insert fails in the same way.
        let is_behind = "SELECT horizon_ms > $1 FROM verdict_horizon WHERE id = 1 FOR SHARE";
        if may_be_purged(branch) && database.query_one(is_behind, &[&keep_until]).await?.try_get(0)? {
            database.execute(record, &[&xid, &number, &state, &keep_until]).await?;
        }
        Ok(())
    }
}
