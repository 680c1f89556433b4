//! The replica: Raft on top of the log files, the state machine and the links to the peers.
//!
//! ```text
//!   Replica ──► running ───────► Raft ─┬─► log_storage (log and vote) ──► files
//!   peers ────► message_handler ─► │   ├─► applier ─► erased ─► StateMachine
//!                                      │      └─► snapshot_storage ─────► files
//!                                      └─► network ─► pieces ───────────► PeerLink
//!
//!   start       open the files, repair them (request_repair), join the cluster (hello, join), start Raft
//!   lifecycle   what the replica does before, while and after Raft runs
//! ```
//!
//! openraft's types stay in this module: [`types`] names them, [`wire`] and [`entry_codec`] convert them to bytes.

mod applier;
mod check_quorum;
mod commit_notices;
mod compaction;
mod early_election;
mod entry_codec;
mod erased;
pub(crate) mod errors;
pub(crate) mod fetch;
pub(crate) mod folder;
mod heartbeats;
mod hello;
pub(crate) mod identity;
mod join;
mod late_followers;
mod lifecycle;
pub(crate) mod link;
mod loans;
mod log_storage;
pub(crate) mod members;
mod message_handler;
mod network;
#[cfg(test)]
mod openraft_suite;
pub(crate) mod options;
mod pieces;
pub(crate) mod replica;
mod request_repair;
mod retired;
pub(crate) mod roster;
mod running;
pub(crate) mod section_files;
mod section_repair;
mod snapshot_receiver;
mod snapshot_storage;
mod spare_followers;
mod start;
pub(crate) mod state_machine;
pub(crate) mod status;
mod status_sender;
mod types;
mod upkeep;
mod wire;
