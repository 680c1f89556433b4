//! [`Connector`]: opens connections, plain or with TLS.

#[cfg(not(madsim))]
mod checked;
#[cfg_attr(madsim, path = "simulated.rs")]
mod network;

pub use self::network::*;

/// The server that a connection must reach. With TLS, its certificate must have this name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Server<'a> {
    AnyNode,
    Node(u64),
    /// The participant for this resource.
    Participant(&'a str),
}
