//! The client: it knows several nodes, follows the leader, and retries within a deadline.
//!
//! ```text
//!   Transaction ─▶ Verdict ─▶ Caller (retries) ─▶ Routes (selects a node) ─▶ one connection for each node
//! ```

mod answers;
mod atomic;
mod backups;
mod balancer;
mod call;
mod database_check;
mod dating;
mod error;
mod handle;
mod history;
mod holds;
mod limits;
mod local;
mod members;
mod multiplexer;
mod operator;
mod options;
mod parts;
mod points;
mod probe;
mod resources;
mod retry;
mod retrying;
mod routes;
mod saga;
mod scope;
pub mod services;
mod session;
mod settings;
mod started_saga;
mod status;
mod step_details;
mod stream_router;
mod transaction;
mod versions;
mod watch;
mod window;

pub use self::{
    answers::{NotAnswered, Settled, Stamp, Voted, with_causes},
    atomic::AtomicError,
    database_check::{AgentPlace, DatabaseCheck},
    error::{CallError, RefusalCode},
    handle::Verdict,
    history::{HistoryPage, HistoryQuery},
    limits::{ClusterLimits, LimitStatus},
    local::LocalBranch,
    members::{MemberChange, MemberProgress},
    options::{Backoff, Clock, Options, OptionsError, SystemClock},
    resources::{PreparedBranch, ResourceStatus},
    retrying::Retries,
    routes::endpoint,
    saga::{Message, ResultError, Saga, SagaOutcome, SagaResults, SagaStep},
    session::Session,
    settings::{AuditPage, ClusterSettings, SettingsChange},
    started_saga::{SagaStatus, Signal, StartedSaga},
    status::{
        BeginOnce, Branch, BranchStatus, ClusterStatus, Decision, Enlisted, Instruction, ListQuery, NodeStatus,
        TransactionPage, TransactionStatus,
    },
    step_details::{StepAttempts, StepDetails},
    stream_router::{StreamRetry, StreamRouter},
    transaction::Transaction,
    versions::ClusterUpgrade,
    watch::{Step, Transition, Watch, WatchEvent, WatchQuery},
};
