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
//!
//! The crate is internal to Verdict, and any release may change it.

mod branch_map;
mod command;
mod coordinator;
mod duration;
mod facts;
mod formats;
mod ledger;
mod log_clock;
mod resource;
mod restore;
mod saga;
mod sealed;
mod secret;

pub use command::{
    Answer, ClientVote, Command, DecodeError, Entry, ListedBranch, NewBranch, Refusal, SettledItem, decode_response,
    encode_response,
};
pub use coordinator::{
    Anomaly, Blocker, CallFailure, CallToken, Coordinator, CoordinatorStats, Effect, Event, KEEP_EARLY_VOTES_MS,
    ProposalId, Reply, ReplyWhen, Request,
    backoff::{Backoff, FIRST_RETRY_MS, MAX_RETRY_MS},
    retries::work_timeout_reason,
    scheduler::{MAX_BURST, MAX_RESUMED, MAX_UNANSWERED, MAX_WAITING},
    voting::{COLLECT_VOTES_AFTER_FAILOVER_MS, COLLECT_VOTES_MS},
};
pub use duration::{format_duration, parse_duration};
pub use facts::{BackupEnd, Fact, Facts, LateDoubt, MemberStep, PointKind, Resolved};
pub use formats::{
    codec::VersionedEntry,
    digest::{Digester, branches_digest},
    pieces::Pieces,
    snapshot::{DecodedSnapshot, LedgerSnapshot, SectionBody, SnapshotError, add_tables, read_sections},
    upgrade::apply_versioned,
    version::ClusterVersion,
};
pub use ledger::{
    Applied, Branch, Change, Instruction, Ledger, Limit, OpenTransaction, Phase, Recorded, Rules, Settings, Status,
    Step, Tenant, Timeouts, Token, Transition,
    aborting::needs_holds,
    apply,
    claims::{Claim, WorkDigest, holds_its_key},
    failovers::{
        KnownServer, ServerChange, ServerRecord, Sighting, Tenure, known_server, marker_before, take_ended_commits,
    },
    fingerprint::Fingerprint,
    identities::{KnownIdentity, known_identity},
    keys::longest_key_life_ms,
    losses::{ListedCommit, ListedPeriod, LossRecord, Losses, LostCommit, UnclearPeriod, loss_revision, losses},
    origins::{FORMER_SERVER, Origin},
    refusal_of_new,
    services::{KnownService, LostWork, RecordedWork, ServiceRecord, WorkKind, known_service},
    tenants::{Owner, owner},
    usage::{bytes_beside, refusal_of_postdated},
};
pub use log_clock::LogClock;
pub use resource::{Endpoint, ResourceKind};
pub use restore::{
    backup::{
        Backup, BackupError, BackupSummary, check_backup, is_whole_table, open_backup, open_split_backup, table_names,
        write_backup, write_split_backup,
    },
    ledger::{RestoreError, RestorePlan, RestoreStage},
    thaw::{Evidence, FoundBranches, Thaw, is_thawed_without_list, thawed_transactions},
};
pub use saga::{
    built_in::timer_delay_ms,
    notes::{AtAbort, KeyForm, NamedTexts, Parking, RequestForm, Skip, StepNote, StepNotes, callable_since},
    plan::{PlannedStep, Saga, SagaPlan, StepOrder, check_plan},
    reasons::{NEVER_SENT, name_refusal},
    remarks::{Remark, SagaRecord, StepCall, may_be_presumed},
};
pub use sealed::{CACHED_BLOCKS, Prefetch, Source, Unloading, check_table, finish_reads, has_expired_tables, is_table};
pub use secret::{CredentialCache, Secret};
pub use verdict_types::{
    AuditRecord, BranchId, BranchNumber, Caller, ClusterId, Conclusion, Credential, EndedTransaction, ErrorKind,
    IdError, Instance, Key, LogTime, OperatorNote, Outcome, Reason, ReasonCode, Resolution, ResourceName, RetryPolicy,
    Role, ServerMark, SessionName, SessionRef, Settlement, State, StepContext, StepKind, StepOutput, StepResult,
    Survival, TenantName, Vote, Xid, shorten, without_url_secrets,
};
