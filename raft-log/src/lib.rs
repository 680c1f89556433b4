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

mod deprecated;
pub mod files;
mod raft;
mod runtime;

pub use deprecated::*;
pub use raft::errors::{MembersError, MessageError, ProposeError, ReadError, StartError, TransferError};
pub use raft::folder::{FolderContents, create_folder, read_folder};
pub use raft::identity::Identity;
pub use raft::link::{LinkError, MessageKind, PeerLink};
pub use raft::members::{ChangeProgress, MemberChange};
pub use raft::options::{Options, StartOptions};
pub use raft::replica::{Applied, Replica};
pub use raft::roster::Roster;
pub use raft::state_machine::{DecodeError, Section, StateMachine};
pub use raft::status::{Member, NodeId, Position, Role, Status};
pub use runtime::spawn_blocking;

/// What the server needs besides the API. It is not offered to users: any release may change or remove it.
#[doc(hidden)]
pub mod internal {
    pub use crate::raft::fetch::copy_pace;
    pub use crate::raft::folder::{create_folder_from, open_folder};
    pub use crate::raft::replica::{read_entries, since_reply};
    pub use crate::raft::section_files::{SectionFile, SectionFiles};
}
