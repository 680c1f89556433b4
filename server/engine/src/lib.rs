//! A node of Verdict: a replicated ledger of transactions, the coordinator that acts on it, and the gRPC services.
//!
//! ```text
//!   clients ──▶ api ──▶ group: request ─▶ propose ─▶ replicated log ─▶ apply ─▶ effects ──▶ participants
//!                ▲                                                       │
//!                └── replies, watchers ──────────────────────────────────┘
//! ```
//!
//! | module | contents |
//! |---|---|
//! | `api` | one gRPC service a file, and the routing of calls to the leader |
//! | `group` | the replicated ledger; its files follow a commit from the request to its effects |
//! | `participants` | calls to participants: at endpoints, over streams that they open, and to databases |
//! | `web_steps` | the requests of a step at an HTTP service, and what its replies mean |
//! | `cluster` | connections to the other nodes, and their clocks |
//!
//! The simulation runs the same code: time, randomness, disk and network come from an [`Environment`]. Configuration
//! files, signals, health checks and reflection belong to the `verdict` binary.
//!
//! The crate is internal to Verdict, and any release may change it. Programs embed a node through `verdict-server`.

pub mod address;
mod api;
pub mod backup;
mod capacity;
mod cluster;
mod commit_details;
mod congestion;
mod environment;
mod group;
mod heavy_work;
#[doc(hidden)]
pub mod internal;
mod late_doubts;
mod node;
mod options;
mod panics;
mod participants;
mod request_budget;
mod restore;
mod saga_details;
pub mod settings;
mod survivor;
mod tasks;
mod toml_depth;
mod web_steps;

use verdict_client::wire::millis;

pub use api::{AppendObserver, ConnectionOwner, DatabaseStats, MultiplexedCaller, NodeStats, Services};
pub use cluster::MAX_MESSAGE_BYTES;
pub use environment::{
    Databases, Environment, GrpcTransport, History, HistoryEntry, HistoryFilter, Participants, Transport,
};
pub use node::{Node, StartError};
pub use options::{DatabaseOptions, LogOptions, Membership, Options, OptionsError, ParticipantAddress, WatchOptions};
pub use participants::{WebReply, WebService, WebStep};
