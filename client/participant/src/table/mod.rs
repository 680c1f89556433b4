//! What the branch tables of all databases share: the values of their columns and, for databases that run calls
//! concurrently, the local transaction in which a call runs. [`runner`] runs calls on a database's [`Store`].

mod columns;
mod format;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod handlers;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod open;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod runner;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod time_limit;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod turns;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod txn;

pub(super) use self::columns::{IN_PROGRESS, RUNNING, committed_row, record_of_state, signed, state_code, unsigned};
pub(super) use self::format::{FIRST_FORMAT, FORMAT, advise, is_known_format, migration};
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub use self::open::OpenError;
#[cfg(feature = "mysql")]
pub(super) use self::open::reject_unknown_format;
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(super) use self::{
    columns::{BLOCKED, mark_running},
    handlers::define_handlers,
    open::{StampRow, cluster_to_save, is_up_to_date, reject_unsafe_settings},
    runner::{CallRunner, Store},
    txn::{Attempt, TableTxn, TxnError, TxnResult, run_call, should_commit},
};

/// Whether a message is old enough that the row which bars its record may have been purged. Only then is the horizon
/// read: that needs a lock, since the sender's snapshot may be old too, and the lock holds up purges.
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(super) fn may_be_purged(message: verdict_types::BranchId) -> bool {
    message.xid.created_at().plus(60_000) < verdict_client::Clock::now(&verdict_client::SystemClock)
}

/// Finished branches are purged again when the horizon has advanced this far, in milliseconds.
pub(super) const PURGE_INTERVAL_MS: u64 = 1000;

/// Finished branches that one purge deletes at most, so that calls don't wait long for it.
pub(super) const PURGE_BATCH: usize = 256;

pub(super) const TRANSACTION_ENDED: &str =
    "the local transaction ended early: a handler must neither begin nor end one";

pub(super) const BRANCH_BLOCKED: &str =
    "the branch is blocked, because its handler ended the transaction: see docs/branch-tables.md#blocked-branches";

pub(super) const VOTE_TOO_LATE: &str = "the database was busy until the vote timeout had passed";
