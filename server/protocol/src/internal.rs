//! The types that the crates of Verdict share among themselves. They are not offered to users: any release may change
//! or remove them.

pub use crate::{
    resource::{Endpoint, ResourceKind},
    saga::built_in::timer_delay_ms,
};
