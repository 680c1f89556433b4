//! The other nodes of the cluster: connections to them, forwarded calls, their clocks and their versions.

mod clocks;
mod forwarding;
mod peers;
mod versions;

pub use self::peers::MAX_MESSAGE_BYTES;
pub(crate) use self::{clocks::PeerClocks, forwarding::REACHED, peers::GrpcPeers, versions::VERSION};
