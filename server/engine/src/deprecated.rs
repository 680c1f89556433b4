//! The names of release 0.1.0.

// Rust cannot deprecate the second name of a trait.
#[doc(hidden)]
pub use crate::Transport as Links;

#[doc(hidden)]
#[deprecated(note = "use `GrpcTransport`")]
pub type GrpcLinks = crate::GrpcTransport;

#[doc(hidden)]
#[deprecated(note = "use `ParticipantAddress`")]
pub type Reach = crate::ParticipantAddress;

#[doc(hidden)]
#[deprecated(note = "use `Environment`")]
pub type Seams = crate::Environment;

#[doc(hidden)]
#[deprecated(note = "use `MAX_MESSAGE_BYTES`")]
pub const MAX_MESSAGE: usize = crate::MAX_MESSAGE_BYTES;

impl crate::WatchOptions {
    #[doc(hidden)]
    #[deprecated(note = "use `MAX_WATCHERS`")]
    pub const MOST_WATCHERS: usize = Self::MAX_WATCHERS;
}
