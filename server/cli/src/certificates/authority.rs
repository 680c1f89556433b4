//! [`Authority`]: makes certificates.

use std::{
    path::Path,
    time::{Duration, SystemTime},
};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};
use verdict_client::tls::Identity;
use verdict_support::private_file::with_ending;

use super::{CertificateError, file_error, hosts, write_private};

const DAY: Duration = Duration::from_secs(24 * 3600);
const AUTHORITY_VALID: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Begins the name of each authority. The cluster's name follows.
const AUTHORITY: &str = "Verdict authority of ";

pub(super) struct Authority {
    cluster: String,
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Makes an authority with a new key.
    pub(super) fn new(cluster: &str) -> Result<Self, CertificateError> {
        let is_valid = |char: char| char.is_ascii_alphanumeric() || char == '-';
        if cluster.is_empty() || cluster.len() > 63 || !cluster.chars().all(is_valid) {
            let problem = format!("--cluster: {cluster:?} must have letters, digits and hyphens only, at most 63");
            return Err(CertificateError::Invalid(problem));
        }
        let key = KeyPair::generate()?;
        let params = params(cluster);
        let certificate = params.self_signed(&key)?.pem();
        Ok(Self { cluster: cluster.to_owned(), certificate, issuer: Issuer::new(params, key) })
    }

    /// Reads the authority that `verdict init` made in this folder.
    pub(super) fn load(folder: &Path) -> Result<Self, CertificateError> {
        let read = |name: &str| {
            let path = folder.join(name);
            verdict_types::read_pem(&path).map_err(|source| file_error(&path, source))
        };
        let (certificate, key) = (read("ca.pem")?, KeyPair::from_pem(&read("ca.key")?)?);
        // The admin's certificate names the cluster, also after it has expired.
        let admin = folder.join("admin.pem");
        let cluster = Identity::read(&admin).map(|identity| identity.cluster).ok_or_else(|| {
            CertificateError::Invalid(format!("{}: this is no certificate from `verdict init`", admin.display()))
        })?;
        let issuer = Issuer::new(params(&cluster), key);
        Ok(Self { cluster, certificate, issuer })
    }

    pub(super) fn cluster(&self) -> &str {
        &self.cluster
    }

    pub(super) fn certificate(&self) -> &str {
        &self.certificate
    }

    pub(super) fn key(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Makes a new certificate for the authority, with the same key. Certificates that it has signed stay valid.
    pub(super) fn renew(&self) -> Result<String, CertificateError> {
        Ok(params(&self.cluster).self_signed(self.issuer.key())?.pem())
    }

    /// Makes a certificate and its key: `path.pem` and `path.key`. It leaves out the hosts that are not allowed.
    pub(super) fn issue(
        &self,
        owner: &Identity,
        hosts: &[String],
        path: &Path,
        valid: Duration,
    ) -> Result<(), CertificateError> {
        let mut names = owner.host_names();
        names.extend(hosts.iter().filter(|host| hosts::is_allowed(host, &self.cluster)).cloned());
        let mut params = CertificateParams::new(names)?;
        params.subject_alt_names.push(SanType::URI(owner.to_string().try_into()?));
        params.distinguished_name = name(&owner.caller.to_string());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // Some libraries need it where two authorities of one name are trusted.
        params.use_authority_key_identifier_extension = true;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
        set_validity(&mut params, valid);
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.issuer)?;
        // The key first: a program that sees only one of the new files keeps the old certificate.
        write_private(&with_ending(path, ".key"), &key.serialize_pem())?;
        write_private(&with_ending(path, ".pem"), &certificate.pem())
    }
}

/// The parameters of an authority's certificate. Its name and key identify it, so they need not be read from the file.
fn params(cluster: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = name(&format!("{AUTHORITY}{cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, AUTHORITY_VALID);
    params
}

fn set_validity(params: &mut CertificateParams, valid: Duration) {
    // The clock of another machine may be a little behind.
    params.not_before = (SystemTime::now() - DAY).into();
    params.not_after = (SystemTime::now() + valid).into();
}

fn name(common: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common);
    name
}
