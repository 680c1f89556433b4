//! The protocol of Verdict as pure functions: the replicated *ledger*, which decides transactions, and the
//! *coordinator*, which tells the leader what to do about them.
//!
//! ```text
//!   client calls ─┐                                ┌─▶ propose commands ──▶ replicated log ─┐
//!   votes, acks  ─┼─▶ Coordinator::handle(event) ──┼─▶ ask a branch to prepare              │
//!   clock        ─┘        ▲          reads ▼      ├─▶ send a branch its outcome            │
//!                          │          Ledger       └─▶ reply to a client                    │
//!                          └── changes ◀── Ledger::apply(index, entry) ◀────────────────────┘
//! ```
//!
//! Nothing here awaits, reads a clock or uses floating-point numbers, and no result depends on a random number. Two
//! ledgers that applied the same entries are equal to the byte.
//!
//! - **A lookup can block on the disk.** Old outcomes and keys lie in tables, which the ledger reads through a `Source`
//!   that the caller supplies. A `Prefetch` reads their blocks ahead of time. There is no other I/O.
//! - **A failed read looks like "not found".** The ledger keeps the error until `finish_reads` returns it. If a source
//!   can fail, call that function after each apply, event or lookup, before you use the result.
//! - **There is one hash map**, in `ledger/xid_table.rs`, and its seed is random. It only finds entries: all iteration
//!   follows an ordered set beside it.

mod branch_map;
mod command;
mod coordinator;
mod duration;
mod formats;
#[doc(hidden)]
pub mod internal;
mod ledger;
mod log_clock;
mod released;
mod resource;
mod restore;
mod saga;
mod sealed;
mod secret;

pub use command::{ClientVote, DecodeError, ListedBranch, NewBranch, SettledItem};
pub use coordinator::{
    Anomaly, Blocker, CallToken, CoordinatorStats, KEEP_EARLY_VOTES_MS, ProposalId, ReplyWhen,
    backoff::{Backoff, FIRST_RETRY_MS, MAX_RETRY_MS},
    scheduler::{MAX_BURST, MAX_RESUMED, MAX_UNANSWERED, MAX_WAITING},
    voting::{COLLECT_VOTES_AFTER_FAILOVER_MS, COLLECT_VOTES_MS},
};
pub use duration::{format_duration, parse_duration};
pub use formats::{
    digest::Digester,
    snapshot::{DecodedSnapshot, LedgerSnapshot, SectionBody, SnapshotError},
    version::ClusterVersion,
};
pub use ledger::{
    Branch, Change, Instruction, Ledger, Limit, OpenTransaction, Phase, Recorded, Rules, Settings, Status, Step,
    Tenant, Timeouts, Token, Transition, fingerprint::Fingerprint,
};
pub use log_clock::LogClock;
pub use released::*;
pub use restore::{
    backup::{Backup, BackupError},
    ledger::{RestoreError, RestorePlan, RestoreStage},
    thaw::{Evidence, FoundBranches, Thaw},
};
pub use saga::{
    plan::{PlannedStep, Saga, SagaPlan, StepOrder},
    remarks::{Remark, SagaRecord, StepCall},
};
pub use secret::Secret;
pub use verdict_types::{
    AuditRecord, BranchId, BranchNumber, Caller, ClusterId, Conclusion, Credential, EndedTransaction, IdError,
    Instance, Key, LogTime, OperatorNote, Outcome, Reason, ReasonCode, Resolution, ResourceName, RetryPolicy, Role,
    SessionName, SessionRef, Settlement, State, StepContext, StepKind, StepOutput, StepResult, TenantName, Vote, Xid,
    shorten, without_url_secrets,
};
