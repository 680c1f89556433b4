//! The client's side of TLS, with the three levels of verification that databases and brokers offer.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    server::ParsedCertificate,
};
use x509_cert::{Certificate, Version, der::Decode as _, ext::pkix::SubjectAltName};

/// What is checked of the server's certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verify {
    Nothing,
    /// That a trusted CA signed it.
    Ca,
    /// Also that it names the host.
    #[default]
    Full,
}

/// All files are in PEM format.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tls {
    pub verify: Verify,
    /// Without it, the system's CAs are trusted.
    pub ca: Option<PathBuf>,
    pub certificate: Option<PathBuf>,
    /// Without it, the key is in the certificate's file.
    pub key: Option<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(String);

impl Tls {
    /// Checks the files that it names. The system's CAs take long to read, and cause no error.
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    pub(crate) fn check_files(&self) -> Result<(), TlsError> {
        let verify = if self.ca.is_some() { self.verify } else { Verify::Nothing };
        Self { verify, ..self.clone() }.load().map(drop)
    }

    /// Reads the files. Call it for each new connection, so that renewed certificates need no restart.
    pub fn load(&self) -> Result<ClientConfig, TlsError> {
        #[allow(deprecated, reason = "the drivers are built with ring too")]
        let provider = Arc::new(ring::default_provider());
        let trusted = self.trusted()?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let verifier =
            Verifier { verify: self.verify, roots, trusted, algorithms: provider.signature_verification_algorithms };
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| TlsError(error.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        match (&self.certificate, &self.key) {
            (None, None) => Ok(builder.with_no_client_auth()),
            (None, Some(key)) => Err(unusable(key, "a client key needs a client certificate")),
            (Some(certificate), key) => {
                let path = key.as_ref().unwrap_or(certificate);
                let key = PrivateKeyDer::from_pem_slice(&read(path)?)
                    .map_err(|error| unusable(path, format!("no unencrypted private key: {error}")))?;
                builder
                    .with_client_auth_cert(read_certificates(certificate)?, key)
                    .map_err(|error| unusable(certificate, format!("{error}{}", advise(&error))))
            }
        }
    }

    pub(crate) fn trusted(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let check = |certificate: &CertificateDer<'_>| RootCertStore::empty().add(certificate.clone());
        match &self.ca {
            _ if self.verify == Verify::Nothing => Ok(Vec::new()),
            Some(path) => {
                let all = read_certificates(path)?;
                all.iter().try_for_each(check).map_err(|error| unusable(path, error))?;
                Ok(all)
            }
            None => {
                Ok(rustls_native_certs::load_native_certs().certs.into_iter().filter(|it| check(it).is_ok()).collect())
            }
        }
    }
}

/// Whether the certificate has no alternative names, and the host as its common name.
fn has_only_common_name(certificate: &CertificateDer<'_>, host: &ServerName<'_>) -> bool {
    let Ok(certificate) = Certificate::from_der(certificate) else { return false };
    let fields = certificate.tbs_certificate();
    let wanted = format!("CN={}", host.to_str());
    matches!(fields.get_extension::<SubjectAltName>(), Ok(None))
        && fields.subject().iter_rdn().any(|part| part.to_string().eq_ignore_ascii_case(&wanted))
}

/// What to do about an error that TLS libraries only name. Empty for others.
pub(crate) fn advise(error: &dyn std::fmt::Debug) -> &'static str {
    let error = format!("{error:?}");
    if error.contains("UnknownIssuer") {
        " (no trusted CA signed the server's certificate: name its CA, for example with sslrootcert or ssl-ca)"
    } else if error.contains("NotValidForName") {
        " (connect by a name that the certificate has, or check only its CA with sslmode=verify-ca or ssl-mode=VERIFY_CA)"
    } else if error.contains("server does not support TLS") {
        " (turn on TLS in the server, or add sslmode=disable if you trust everybody on the network)"
    } else if error.contains("NoClientSslFlagFromServer") {
        " (turn on TLS in the server, or add ssl-mode=DISABLED if you trust everybody on the network)"
    } else if error.contains("did not use channel binding") {
        " (require_auth and channel_binding=require need a server with TLS and SCRAM-SHA-256-PLUS)"
    } else if error.contains("UnsupportedCertVersion") {
        " (the certificate has X.509 version 1: sign it again with a subjectAltName, as docs/connections.md shows)"
    } else {
        ""
    }
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    verdict_types::read_pem(path).map(String::into_bytes).map_err(|error| unusable(path, error))
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let all: Vec<_> = CertificateDer::pem_slice_iter(&read(path)?)
        .collect::<Result<_, _>>()
        .map_err(|error| unusable(path, error))?;
    if all.is_empty() { Err(unusable(path, "it has no certificate in PEM format")) } else { Ok(all) }
}

fn unusable(path: &Path, cause: impl std::fmt::Display) -> TlsError {
    TlsError(format!("cannot use {}: {cause}", path.display()))
}

#[derive(Debug)]
struct Verifier {
    verify: Verify,
    roots: RootCertStore,
    trusted: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// webpki cannot read a certificate of version 1, which OpenSSL before 3.2 makes by default. Where the certificate is
    /// not verified, only its key is needed.
    fn verify_with_version1(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Option<HandshakeSignatureValid> {
        let certificate = Certificate::from_der(leaf).ok()?;
        let fields = certificate.tbs_certificate();
        let key = fields
            .subject_public_key_info()
            .subject_public_key
            .as_bytes()
            .filter(|_| fields.version() == Version::V1)?;
        let (_, algorithms) = self.algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme)?;
        let is_valid =
            algorithms.iter().any(|algorithm| algorithm.verify_signature(key, message, signed.signature()).is_ok());
        is_valid.then(HandshakeSignatureValid::assertion)
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.verify != Verify::Nothing {
            let parsed = ParsedCertificate::try_from(leaf)?;
            let is_trusted = self.trusted.iter().any(|it| it == leaf);
            match verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, chain, now, self.algorithms.all) {
                // OpenSSL marks a self-signed certificate as a CA. webpki refuses that, after it has checked the dates.
                Err(rustls::Error::InvalidCertificate(CertificateError::Other(_))) if is_trusted => {}
                result => result?,
            }
            if self.verify == Verify::Full && !(is_trusted && has_only_common_name(leaf, host)) {
                verify_server_name(&parsed, host)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify_with_version1(message, leaf, signature)
            .map_or_else(|| verify_tls12_signature(message, leaf, signature, &self.algorithms), Ok)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify_with_version1(message, leaf, signature)
            .map_or_else(|| verify_tls13_signature(message, leaf, signature, &self.algorithms), Ok)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
