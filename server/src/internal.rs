//! What the `verdict` binary and the simulation need of the library besides its API. It is not offered to users: any release
//! may change or remove it.

pub use crate::{
    survivor::read_survivor,
    web_steps::{FinalStatuses, Target, UndoBody, WebClient, WebRequest, WebRules, check_references},
};
