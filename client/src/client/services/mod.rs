//! One transaction across services.
//!
//! A caller adds [`CallLayer`] to its HTTP client or gRPC channel, and a service adds [`JoinLayer`] to its server. In the
//! service, [`Verdict::atomic`](crate::Verdict::atomic) then joins the caller's transaction.
//!
//! ```text
//!   caller ── verdict-xid, verdict-branch, verdict-caller ─▶ service: works, prepares, frees its connections
//!          ◀─ verdict-votes ────────────────────────────────
//!          ── Commit with all votes ─▶ the leader settles the service's branches, and replies
//! ```
//!
//! [`OutgoingCall`] and [`IncomingCall`] do the same for other transports.

mod calls;
mod finishing;
mod incoming;
#[cfg(not(madsim))]
mod layers;
mod outgoing;
mod votes;

#[cfg(not(madsim))]
pub use self::layers::{CallLayer, CallService, JoinLayer, JoinService};
pub(super) use self::{
    calls::Calls,
    votes::{Failure, FailureKind},
};
pub use self::{
    incoming::{IncomingCall, JoinError},
    outgoing::{CallFailed, OutgoingCall},
    votes::{CALLER, VOTES},
};
