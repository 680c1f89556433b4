//! The other nodes of the cluster: connections to them, forwarded calls, and their clocks.

mod clocks;
mod forwarding;
mod peers;

pub use self::peers::MAX_MESSAGE_BYTES;
pub(crate) use self::{clocks::PeerClocks, forwarding::REACHED, peers::GrpcPeers};
