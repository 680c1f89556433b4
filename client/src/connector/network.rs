//! Connections over the real network.

pub(crate) mod socket;

use std::io;

use http::Uri;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::{Channel, Endpoint};

use super::Server;
#[doc(hidden)]
pub use super::checked::{CheckedChannel, check_replies};
use crate::tls::{Tls, Trust};

/// Opens connections: plain ones by default, or with [`Tls`](crate::tls::Tls) or [`Trust`](crate::tls::Trust).
#[derive(Clone, Debug, Default)]
pub struct Connector {
    security: Security,
}

#[derive(Clone, Debug, Default)]
enum Security {
    #[default]
    Plain,
    Certificate(Tls),
    WithoutCertificate(Tls),
    Token(Trust),
}

impl From<Option<Tls>> for Connector {
    fn from(tls: Option<Tls>) -> Self {
        Self { security: tls.map_or(Security::Plain, Security::Certificate) }
    }
}

impl From<Tls> for Connector {
    fn from(tls: Tls) -> Self {
        Some(tls).into()
    }
}

impl From<Trust> for Connector {
    fn from(trust: Trust) -> Self {
        Self { security: Security::Token(trust) }
    }
}

/// An open connection.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

impl Connector {
    /// Whether nobody on the network can read its traffic.
    pub(crate) fn is_private(&self) -> bool {
        !matches!(self.security, Security::Plain)
    }

    /// Opens a connection to a participant that serves HTTP without gRPC. With `https` its certificate must be that of the
    /// resource.
    ///
    /// # Errors
    /// There is no connection, or no participant can have the address.
    pub async fn open(&self, uri: &Uri, resource: &str) -> io::Result<Box<dyn Socket>> {
        match &self.security {
            _ if uri.scheme_str() == Some("http") => Ok(Box::new(socket::open(uri, true).await?)),
            Security::Certificate(tls) => Ok(Box::new(tls.open(uri, resource).await?)),
            Security::Plain | Security::WithoutCertificate(_) | Security::Token(_) => {
                Err(io::Error::other("https needs certificates"))
            }
        }
    }

    /// A connector that trusts the same authorities as `tls`, but does not show its certificate: each call needs a token.
    #[must_use]
    pub fn without_certificate(tls: Tls) -> Self {
        Self { security: Security::WithoutCertificate(tls) }
    }

    /// Returns a channel that connects when it is first used.
    #[must_use]
    pub fn connect(&self, endpoint: &Endpoint, server: Server<'_>) -> Channel {
        match &self.security {
            Security::Certificate(tls) => tls.connect(endpoint, server),
            Security::WithoutCertificate(tls) => tls.connect_anonymously(endpoint, server),
            Security::Token(trust) => trust.connect(endpoint, server),
            Security::Plain if matches!(server, Server::Participant(_)) => socket::connect_plain(endpoint),
            Security::Plain => endpoint.connect_lazy(),
        }
    }
}
