//! Released names that the product itself no longer uses. Each is a frozen copy or a thin wrapper of a live type. Only the
//! crate's root imports this module.

mod built_in;
mod coordinator;
mod deprecated;
mod ledger;
mod refusal;

pub use built_in::BuiltIn;
pub use coordinator::{Coordinator, Effect, Event, Reply, Request};
pub use deprecated::*;
pub use ledger::Applied;
pub use refusal::{Answer, Refusal, decode_answers, encode_answers};

pub use crate::formats::layout::{Command, Entry, Operation, VersionedEntry};
