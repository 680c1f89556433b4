//! A branch table in a MariaDB or MySQL database: makes a service with such a database a participant.
//!
//! ```text
//!   ResourceManager calls ─▶ a connection each: START TRANSACTION
//!                              lock the branch's row; concurrent calls about it wait here
//!                              run the handler, record the result in verdict_branch
//!                            COMMIT ─▶ reply
//! ```
//!
//! The service's code is a [`Handler`] with the functions reserve, confirm and cancel. Each runs in the local
//! transaction that records the branch's state, so that both are durable or neither is. Nothing is answered before the
//! commit. Several processes may serve one database. No XA statement is used.
//!
//! - A deadlock (1213, also 1020) is retried after a pause, up to ten times; then the branch is REFUSED with the
//!   server's code, as retryable. A lock or statement timeout (1205, 1317, 1969, 3024) is REFUSED in the same way at
//!   once.
//! - A violated constraint, also at commit, and other errors of the SQLSTATE classes 22, 23 and 45 and code 3819 are
//!   REFUSED with the code.
//! - Any other error is [`NotAnswered::Unavailable`], never a vote. So is any error of confirm and cancel. The
//!   coordinator repeats the call.
//! - If a handler's statement commits implicitly, as DDL does, the table notices it and does not record the branch.
//!   What was committed stays. Changes to non-transactional tables (MyISAM, Aria) can't be rolled back.
//!
//! ```no_run
//! use verdict_client::{BranchId, Reason};
//! use verdict_participant::{Reservation, mysql::{self, table::{BranchTable, Handler, TableOptions}}};
//! use mysql::mysql_async::{Result, Transaction, prelude::Queryable};
//!
//! // The payload is a seat number. `reserve` sets `held_by`, `confirm` sets `sold`.
//! struct Seats;
//!
//! #[tonic::async_trait]
//! impl Handler for Seats {
//!     async fn reserve(&self, database: &mut Transaction<'_>, branch: BranchId, seat: &[u8]) -> Result<Reservation> {
//!         let free = "UPDATE seats SET held_by = ? WHERE seat = ? AND held_by IS NULL";
//!         database.exec_drop(free, (branch.to_string(), seat)).await?;
//!         match database.affected_rows() {
//!             1 => Ok(Reservation::Reserved),
//!             _ => Ok(Reservation::Refused(Reason::refused("the seat is taken", "SOLD_OUT", false))),
//!         }
//!     }
//!
//!     async fn confirm(&self, database: &mut Transaction<'_>, branch: BranchId, _: &[u8]) -> Result<()> {
//!         database.exec_drop("UPDATE seats SET sold = TRUE WHERE held_by = ?", (branch.to_string(),)).await
//!     }
//!
//!     async fn cancel(&self, database: &mut Transaction<'_>, branch: BranchId, _: &[u8]) -> Result<()> {
//!         database.exec_drop("UPDATE seats SET held_by = NULL WHERE held_by = ?", (branch.to_string(),)).await
//!     }
//! }
//!
//! # async fn serve() -> std::result::Result<(), Box<dyn std::error::Error>> {
//! let pool = mysql::pool("mysql://seats:secret@127.0.0.1/seats", 16)?;
//! let seats = BranchTable::open(pool, Seats, TableOptions::default()).await?;
//! // Pass it to `Participants::start`.
//! # Ok(())
//! # }
//! ```

mod errors;
mod hold;
mod lease;
mod sql;
mod store;

use std::{sync::Arc, time::Duration};

use mysql_async::{Error, IsolationLevel, Pool, Result as MysqlResult, Transaction, prelude::Queryable};
use verdict_types::{BranchId, ClusterId};

use self::store::MysqlStore;
use crate::table::{CallRunner, committed_row, define_handlers, may_be_purged};

pub use self::hold::HoldableTable;
pub use crate::table::OpenError;

/// The tables. [`BranchTable::open`] creates them if its user may.
pub const SCHEMA: &str = include_str!("verdict_branch.sql");

define_handlers!(&mut);

#[derive(Clone, Copy, Debug)]
pub struct TableOptions {
    /// The cluster that the participant belongs to. With `None` it is the one that sends the first message, from then
    /// on.
    pub cluster: Option<ClusterId>,
    /// Isolation of the local transactions. `None` is that of the pool's sessions. The table is correct at each level.
    /// At SERIALIZABLE finished branches are deleted only while no call runs.
    pub isolation: Option<IsolationLevel>,
    /// Time limit of a call, including the wait for a connection and all retries. It must be longer than the longest
    /// wait for a lock, which `innodb_lock_wait_timeout` limits.
    ///
    /// The code of a saga's step, its undo and its confirm are exempt: each may take an hour, or this time if it is longer.
    pub call_timeout: Duration,
}

impl Default for TableOptions {
    fn default() -> Self {
        Self { cluster: None, isolation: None, call_timeout: Duration::from_secs(30) }
    }
}

/// The participant. Clones share its pool.
#[derive(Clone, Debug)]
pub struct BranchTable {
    runner: Arc<CallRunner<MysqlStore>>,
}

impl BranchTable {
    /// Checks the settings that make commits durable, and creates the tables of [`SCHEMA`] if they are missing. The
    /// pool's URL names the database, and its size limits the number of concurrent calls. The service may use the same
    /// pool.
    ///
    /// # Errors
    /// [`OpenError`]
    pub async fn open(pool: Pool, handler: impl Handler, options: TableOptions) -> Result<Self, OpenError> {
        Self::open_with(pool.into(), handler, options).await
    }

    /// As [`Self::open`], with a pool from [`pool_with`](super::pool_with).
    ///
    /// # Errors
    /// [`OpenError`]
    pub async fn open_with(
        pool: super::ConnectorPool,
        handler: impl Handler,
        options: TableOptions,
    ) -> Result<Self, OpenError> {
        let store = MysqlStore::open(pool, Arc::new(handler), options).await?;
        Ok(Self { runner: Arc::new(CallRunner::new(store, options.call_timeout)) })
    }

    /// Records in a local transaction that a [`Message`](verdict_client::Message) is sent if this transaction commits.
    ///
    /// # Errors
    /// Database errors. A duplicate key (1062) tells that the message was given up, because its time limit has passed: roll
    /// back.
    pub async fn record_message(database: &mut Transaction<'_>, branch: BranchId) -> MysqlResult<()> {
        let record = "INSERT INTO verdict_branch (xid, number, state, payload, keep_until_ms) VALUES (?, ?, ?, '', ?)";
        let (state, keep_until) = committed_row(branch);
        let row = (&branch.xid.as_bytes()[..], branch.number, state, keep_until);
        database.exec_drop(record, row).await?;
        // The row that bars a late record is purged behind the horizon. A second insert fails in the same way.
        let horizon = "SELECT horizon_ms FROM verdict_horizon WHERE id = 1 LOCK IN SHARE MODE";
        if may_be_purged(branch) && database.query_first::<i64, _>(horizon).await? > Some(keep_until) {
            database.exec_drop(record, row).await?;
        }
        Ok(())
    }
}
