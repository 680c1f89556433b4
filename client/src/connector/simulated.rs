//! Connections in the simulation, which has neither sockets nor TLS.

use tonic::transport::{Channel, Endpoint};

use super::Server;

/// The simulation encodes no status.
pub type CheckedChannel = Channel;

#[must_use]
pub fn check_replies(channel: Channel) -> CheckedChannel {
    channel
}

/// Opens plain connections.
#[derive(Clone, Debug, Default)]
pub struct Connector {}

impl Connector {
    pub(crate) fn is_private(&self) -> bool {
        true
    }

    /// Returns a channel that connects when it is first used.
    #[must_use]
    pub fn connect(&self, endpoint: &Endpoint, _: Server<'_>) -> Channel {
        endpoint.connect_lazy()
    }
}
