//! A replicated, durable log for a state machine, built on Raft.
//!
//! ```text
//!   propose ──► Replica ──► Raft ──► log files (this node)      ──┐
//!                            └─────► PeerLink ──► other replicas ─┤ a majority has it on disk
//!                                                                 ▼
//!   response ◄───────────────────────────── StateMachine::apply, in the same order everywhere
//! ```
//!
//! Guarantee: an entry that [`Replica::propose`] acknowledged is on the disks of a majority, is applied in the same
//! order on every replica, and is never lost or altered silently. After a storage failure a replica acknowledges
//! nothing more.
//!
//! This crate treats entries as opaque bytes and opens no sockets (see [`PeerLink`]). No type of openraft is in its
//! public API.
//!
//! It is internal to Verdict: apart from [`NodeId`], any release may change it.

pub mod files;
mod raft;
mod runtime;

pub use raft::errors::{MembersError, MessageError, ProposeError, ReadError, StartError, TransferError};
pub use raft::fetch::copy_pace;
pub use raft::folder::{FolderContents, create_folder, create_folder_from, open_folder, read_folder};
pub use raft::identity::Identity;
pub use raft::link::{LinkError, MessageKind, PeerLink};
pub use raft::members::{ChangeProgress, MemberChange};
pub use raft::options::{Options, StartOptions};
pub use raft::replica::{Applied, Replica, reached_peers, read_entries, since_append, since_reply};
pub use raft::roster::Roster;
pub use raft::section_files::{SectionFile, SectionFiles};
pub use raft::state_machine::{DecodeError, Pieces, Section, SectionInPieces, StateMachine};
pub use raft::status::{Member, NodeId, Position, Role, Status};
pub use runtime::spawn_blocking;
