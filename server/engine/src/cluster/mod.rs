//! The other nodes of the cluster: connections to them, forwarded calls, their clocks and their versions.

mod clocks;
mod forwarding;
mod handovers;
mod members;
mod peers;
mod round_trips;
mod routes;
mod versions;

pub use self::peers::MAX_MESSAGE_BYTES;
pub(crate) use self::{
    clocks::PeerClocks,
    forwarding::{
        ATTEMPTS, Attempts, DISK_FULL, DISK_LATENCY, FINDINGS, FITNESS, Fitness, HANDED_OVER, REACHED, ROUND_TRIP,
    },
    handovers::{Handover, Handovers},
    members::{ANY_NODE, MEMBER_STATE, SUPERSEDED},
    peers::GrpcPeers,
    round_trips::TimedLink,
    versions::VERSION,
};
