//! Calls to participants.
//!
//! ```text
//!   coordinator's effects ──▶ Dispatcher ──▶ Directory ──▶ endpoints   this node connects to them over gRPC
//!                                                      ──▶ streams     the participants connect to the leader
//!                                                      ──▶ agents      databases, each with an agent in this node
//!                                                      ──▶ xa          streams whose branches the leader lists
//!                                                      ──▶ web         HTTP services that know nothing of Verdict
//! ```
//!
//! The coordinator's scheduler decides when an attempt starts, and `call.rs` what it sends.

mod agents;
mod call;
mod connection;
mod contacts;
mod directory;
mod dispatcher;
pub(crate) mod error_kinds;
mod findings;
mod inquirer;
mod message;
mod request_slots;
pub(crate) mod services;
mod streams;
mod traces;
mod web;
mod web_attempts;
mod xa;

pub use self::web::{WebReply, WebService, WebStep};
pub(crate) use self::{
    agents::{Agents, Checked, FOREIGN_BRANCHES, MAX_BRANCHES, SweepResult, SweepResults, must_wait, waits},
    directory::Directory,
    dispatcher::Dispatcher,
    message::Message,
    services::await_check_of_steps,
    streams::{
        AttachError, AttachedStream, HEARTBEAT, MAX_SILENCE, MAX_STREAMS, NextStep, QUIET_AFTER, Streams, Violation,
    },
    xa::XaSweeps,
};
