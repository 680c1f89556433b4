//! The Rust client of Verdict, a transaction manager: a transaction over several databases and services commits on all of
//! them or on none.
//!
//! # Commit a transaction
//!
//! Add one branch for each participant, then commit. Verdict asks all participants to prepare, records one outcome, and
//! sends it to each of them.
//!
//! ```no_run
//! use verdict_client::{CallError, Options, Outcome, Verdict};
//!
//! # async fn book() -> Result<(), Box<dyn std::error::Error>> {
//! let verdict = Verdict::new(Options::new(["127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403"]))?;
//!
//! let mut booking = verdict.transaction();
//! booking.add("seats".try_into()?, "bus 42, seat 7".into())?;
//! booking.add("wallet".try_into()?, "alice, 30.00".into())?;
//! booking.add("tickets".try_into()?, "bus 42, seat 7, alice".into())?;
//!
//! match booking.commit().await {
//!     Ok(decision) if decision.outcome == Outcome::Committed => println!("booked"),
//!     Ok(decision) => println!("not booked: {:?}", decision.reason),
//!     // No answer in time. The booking may have committed: look it up by its xid, now or later, from any process.
//!     Err(CallError::Unknown { .. }) => println!("unknown: {:?}", verdict.get(booking.xid()).await?.decision),
//!     Err(refused) => println!("refused: {refused}"),
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Idempotency keys, sessions, last resource
//!
//! An idempotency key makes sure that repeated attempts at the same work commit at most once. A session makes sure that
//! only the newest instance of a program can work. A last resource is a participant that cannot prepare: it commits
//! once all others have prepared, and so decides the transaction.
//!
//! ```no_run
//! use std::time::Duration;
//! use verdict_client::{BeginOnce, Options, Verdict};
//!
//! # async fn book() -> Result<(), Box<dyn std::error::Error>> {
//! # let verdict = Verdict::new(Options::new(["127.0.0.1:7401"]))?;
//! match verdict.begin_once("order 4711", Duration::from_secs(30)).await? {
//!     BeginOnce::Started(booking) => { /* add branches, commit */ }
//!     BeginOnce::Existing(status) => println!("already started as {}: {:?}", status.xid, status.decision),
//! }
//!
//! let session = verdict.open_session("till 3").await?;
//! let mut booking = session.transaction();
//!
//! booking.add("seats".try_into()?, "bus 42, seat 7".into())?;
//! let legacy = booking.add("mainframe".try_into()?, "ticket 9".into())?;
//! booking.set_last_resource(legacy.number);
//! # Ok(())
//! # }
//! ```
//!
//! # Branches in the client's own database sessions
//!
//! A client that has done a branch's work in its own database session can *drive* the branch: [`Transaction::commit`]
//! prepares it there, sends its vote along with the commit, and applies the recorded outcome. If the client dies, the
//! cluster finishes the branch.
//!
//! ```no_run
//! use std::sync::Arc;
//! use verdict_client::{Decision, LocalBranch, Verdict};
//!
//! async fn restock(verdict: &Verdict, session: Arc<dyn LocalBranch>) -> Result<Decision, Box<dyn std::error::Error>> {
//!     let mut order = verdict.transaction();
//!     let stock = order.add("stock".try_into()?, "".into())?;
//!     order.drive_locally(stock.number, session)?;
//!     Ok(order.commit().await?)
//! }
//! ```
//!
//! The crate `verdict-participant` has such sessions for PostgreSQL, MariaDB and MySQL, and everything else that a
//! participant needs.
//!
//! # Modules
//!
//! | module | contents |
//! |---|---|
//! | crate root | [`Verdict`], the client: follows the leader and retries; a timeout never counts as an answer |
//! | [`tls`] | certificates, and their owners |
//! | [`services`] | one transaction across services, which work with their own SQL |
//! | [`context`] | lets a called service enlist a branch with a payload |
//!
//! Wall clock time and random numbers come only from [`Options::clock`] and [`Options::seed`], so that a simulation can
//! replay a run.

mod client;
mod connector;
pub mod context;
#[cfg(not(madsim))]
pub mod tls;
#[doc(hidden)]
pub mod wire;

pub use client::services;
pub use client::{
    AgentPlace, AtomicError, AuditPage, Backoff, BeginOnce, Branch, BranchStatus, CallError, Clock, ClusterLimits,
    ClusterSettings, ClusterStatus, ClusterUpgrade, DatabaseCheck, Decision, Enlisted, HistoryPage, HistoryQuery,
    Instruction, LimitStatus, ListQuery, LocalBranch, MemberChange, MemberProgress, Message, NodeStatus, NotAnswered,
    Options, OptionsError, PreparedBranch, RefusalCode, ResourceStatus, ResultError, Retries, Saga, SagaOutcome,
    SagaResults, SagaStatus, SagaStep, Session, SettingsChange, Settled, Signal, Stamp, StartedSaga, Step,
    StepAttempts, StepDetails, StreamRetry, StreamRouter, SystemClock, Transaction, TransactionPage, TransactionStatus,
    Transition, Verdict, Voted, Watch, WatchEvent, WatchQuery, endpoint, with_causes,
};
pub use connector::*;
pub use verdict_types::{
    AuditRecord, BranchId, BranchNumber, Caller, ClusterId, Conclusion, Credential, EndedTransaction, ErrorKind, Key,
    LogTime, OperatorNote, Outcome, Reason, ReasonCode, Resolution, ResourceName, Role, SessionName, SessionRef,
    Settlement, State, StepContext, StepKind, StepOutput, StepResult, TenantName, Vote, Xid,
};
