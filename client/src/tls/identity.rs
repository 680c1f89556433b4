//! [`Identity`]: the name in a certificate.

use std::{fmt, path::Path};

use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use thiserror::Error;
use verdict_types::{Caller, Role};
use webpki::EndEntityCert;

use crate::connector::Server;

/// The owner of a certificate: `spiffe://shop/client/checkout`.
///
/// Certificates of nodes and participants also have host names, by which clients check that they have reached the right
/// server: `nodes.shop`, `1.nodes.shop`, `wallet.participants.shop`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: String,
    pub caller: Caller,
}

#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("it names no owner: it needs one URI such as spiffe://shop/client/checkout")]
pub struct InvalidIdentity;

impl Identity {
    /// Reads the owner of a certificate.
    ///
    /// # Errors
    /// [`InvalidIdentity`] unless it has one URI of this form.
    pub fn of(certificate: &CertificateDer<'_>) -> Result<Self, InvalidIdentity> {
        let certificate = EndEntityCert::try_from(certificate).map_err(|_| InvalidIdentity)?;
        let mut names = certificate.valid_uri_names();
        match (names.next(), names.next()) {
            (Some(uri), None) => Self::parse(uri).ok_or(InvalidIdentity),
            _ => Err(InvalidIdentity),
        }
    }

    /// Reads the owner of the certificate in a PEM file. None if it names no owner.
    #[must_use]
    pub fn read(path: &Path) -> Option<Self> {
        Self::of(&CertificateDer::from_pem_slice(&super::read_pem(path).ok()?).ok()?).ok()
    }

    fn parse(uri: &str) -> Option<Self> {
        let mut parts = uri.strip_prefix("spiffe://")?.splitn(3, '/');
        let cluster = parts.next()?;
        let role = Role::from_name(parts.next()?)?;
        let name = parts.next()?;
        let is_valid = !cluster.is_empty() && !name.is_empty();
        is_valid.then(|| Self { cluster: cluster.to_owned(), caller: Caller { role, name: name.to_owned() } })
    }

    /// The host names in its certificate.
    #[must_use]
    pub fn host_names(&self) -> Vec<String> {
        let name_of = |server| host_name(&self.cluster, server);
        match self.caller.role {
            Role::Node => match self.caller.name.parse() {
                Ok(number) => vec![name_of(Server::AnyNode), name_of(Server::Node(number))],
                Err(_) => Vec::new(),
            },
            Role::Participant => vec![name_of(Server::Participant(&self.caller.name))],
            Role::Client | Role::Reader | Role::Operator | Role::Admin => Vec::new(),
        }
    }
}

/// The name in the certificate of a server.
pub(super) fn host_name(cluster: &str, server: Server<'_>) -> String {
    match server {
        Server::AnyNode => format!("nodes.{cluster}"),
        Server::Node(number) => format!("{number}.nodes.{cluster}"),
        Server::Participant(name) => format!("{name}.participants.{cluster}"),
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "spiffe://{}/{}/{}", self.cluster, self.caller.role.name(), self.caller.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_is_read_as_it_is_written() {
        for uri in ["spiffe://shop/node/1", "spiffe://shop/client/checkout", "spiffe://shop/participant/wallet"] {
            assert_eq!(Identity::parse(uri).map(|identity| identity.to_string()).as_deref(), Some(uri));
        }
        for uri in ["", "https://shop/node/1", "spiffe://shop/node", "spiffe://shop/king/arthur", "spiffe:///node/1"] {
            assert_eq!(Identity::parse(uri), None, "{uri}");
        }
    }
}
