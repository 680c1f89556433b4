//! Everything that can be a branch of a Verdict transaction: services, databases, and tests for them.
//!
//! ```no_run
//! # #[cfg(feature = "postgres")]
//! # async fn pay(verdict: &verdict_client::Verdict) -> Result<(), Box<dyn std::error::Error>> {
//! use verdict_participant::postgres::{Postgres, pool};
//!
//! let bank = Postgres::open(verdict, "bank".try_into()?, pool("host=127.0.0.1 user=shop dbname=bank", 16)?).await?;
//! verdict.retrying(async |tx| {
//!     let debit = "UPDATE account SET balance = balance - 30 WHERE id = 1";
//!     bank.enlist(tx).await?.connection().await?.execute(debit, &[]).await?;
//!     tx.add("seats".try_into()?, "bus 42, seat 7".into())?;
//!     Ok(())
//! }).await?;
//! # Ok(())
//! # }
//! ```
//!
//! ```text
//!   Verdict ── Prepare, Commit, Rollback, Recover ──▶ Participants ──▶ dyn ResourceManager ──▶ its own database
//!      ▲                                                   │
//!      └───────────────────── Inquire ─────────────────────┘ for each branch that has been prepared for too long
//! ```
//!
//! A service with a database of its own needs only three functions over a branch table: `sqlite`, `postgres::table` or
//! `mysql::table` (features `sqlite`, `postgres`, `mysql`). Any other service implements [`ResourceManager`],
//! and checks that with [`conformance`]. Either is served with [`Participants`].
//!
//! An application that works in PostgreSQL, MariaDB or MySQL itself needs no service: `postgres::Postgres` and
//! `mysql::Mysql` make its database sessions branches of its transactions. For sqlx there is the crate `verdict-sqlx`.
//!
//! | module | contents |
//! |---|---|
//! | crate root | [`ResourceManager`], the contract of a participant; [`Participants`], which serves it |
//! | [`conformance`] | tests that check a participant against the contract |
//! | [`memory`] | a participant that keeps everything in memory |
//! | `sqlite` | a branch table in a SQLite database |
//! | `postgres`, `mysql` | sessions of applications, the agent that settles what they leave, and a branch table |

mod attachment;
mod call;
pub mod conformance;
mod contract;
#[cfg(feature = "driver")]
#[doc(hidden)]
pub mod driver;
mod error_reply;
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite", madsim))]
mod external_step;
mod fence;
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
mod hold;
mod inquiry;
#[cfg(not(madsim))]
mod json;
pub mod memory;
#[cfg(feature = "mysql")]
pub mod mysql;
mod parking;
#[cfg(feature = "postgres")]
pub mod postgres;
#[doc(hidden)]
pub mod records;
mod remote;
mod reservation;
#[cfg(not(madsim))]
mod retry_after;
#[doc(hidden)]
pub mod rules;
mod running;
mod server;
#[cfg(feature = "sqlite")]
pub mod sqlite;
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite", madsim))]
mod step;
mod sweep;
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
mod table;
mod trace;
mod transaction_step;
mod wire;
#[doc(hidden)]
pub mod xa;

pub use verdict_client::{NotAnswered, Settled, Stamp, StepContext, StepOutput, StepResult, Voted};

pub use self::{
    attachment::StreamStatus,
    contract::{OnePhase, Prepare, ResourceManager, Settle},
    error_reply::ErrorReply,
    fence::{Fence, Purpose},
    inquiry::InquiryOptions,
    remote::RemoteParticipant,
    reservation::Reservation,
    server::{Handlers, ParticipantOptions, Participants, RunError},
    sweep::{Inquirer, InquiryError, Sweep, settle},
    trace::TraceSampling,
    transaction_step::{TransactionHandler, TransactionStep},
};

#[cfg(not(madsim))]
pub use self::{json::JsonParticipant, retry_after::RetryAfter};

#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite", madsim))]
pub use self::{
    external_step::{DoNotRetry, ExternalHandler, ExternalStep, Journal, ProviderError},
    step::{Done, StepCall, StepError},
};

/// Connections in a row that may turn out to have died in the pool before a call fails. All of a pool die together
/// when the server restarts, and each fails at once, so this exceeds the size of pools.
#[cfg(feature = "driver")]
const MAX_DEAD_CONNECTIONS: usize = 1024;
