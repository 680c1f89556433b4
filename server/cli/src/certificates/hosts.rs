//! The host names and IP addresses in a certificate, which browsers and Prometheus check. Verdict checks only its own names.

use std::{net::IpAddr, path::Path};

use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject as _};
use x509_cert::{
    Certificate,
    der::Decode as _,
    ext::pkix::{SubjectAltName, name::GeneralName},
};

/// With one of Verdict's own names, the owner would be accepted as another node or participant.
pub(super) fn is_allowed(host: &str, cluster: &str) -> bool {
    let name = format!(".{}", host.trim_end_matches('.')).to_lowercase();
    let is_within = |group: &str| name.ends_with(&format!(".{group}.{}", cluster.to_lowercase()));
    ServerName::try_from(host).is_ok() && !is_within("nodes") && !is_within("participants")
}

/// The host in `HOST:PORT`.
pub(super) fn in_address(address: &str) -> String {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']).to_owned()
}

/// None if the file is missing, or has no certificate with such names.
pub(super) fn in_certificate(path: &Path) -> Option<Vec<String>> {
    let text = verdict_types::read_pem(path).ok()?;
    let certificate = Certificate::from_der(&CertificateDer::from_pem_slice(text.as_bytes()).ok()?).ok()?;
    let (_, SubjectAltName(names)) = certificate.tbs_certificate().get_extension().ok()??;
    let hosts = names.iter().filter_map(|name| match name {
        GeneralName::DnsName(name) => Some(name.to_string()),
        GeneralName::IpAddress(address) => {
            let short = <[u8; 4]>::try_from(address.as_bytes()).map(IpAddr::from);
            Some(short.or(<[u8; 16]>::try_from(address.as_bytes()).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    });
    Some(hosts.collect())
}
