//! Servers that accept only TLS, with certificates from a CA of their own.

use std::path::PathBuf;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

use super::{DatabaseServer, Dbms, ServerError};

/// New files by name: `ca.pem`, `server.pem` and `server.key` for 127.0.0.1, `client.pem` and `client.key` for `app`.
///
/// # Errors
/// The system has no random numbers.
pub fn new_certificates() -> Result<Vec<(String, String)>, rcgen::Error> {
    let named = |name: &str| {
        let mut parameters = CertificateParams::new([name.to_owned()])?;
        parameters.distinguished_name.push(DnType::CommonName, name);
        Ok::<_, rcgen::Error>((parameters, KeyPair::generate()?))
    };
    let (mut ca, key) = named("ca")?;
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let mut files = vec![("ca.pem".to_owned(), ca.self_signed(&key)?.pem())];
    let issuer = Issuer::new(ca, key);
    for (file, name) in [("server", "127.0.0.1"), ("client", "app")] {
        let (parameters, key) = named(name)?;
        files.push((format!("{file}.pem"), parameters.signed_by(&key, &issuer)?.pem()));
        files.push((format!("{file}.key"), key.serialize_pem()));
    }
    Ok(files)
}

impl DatabaseServer {
    /// Makes the server refuse connections without TLS, and its URLs verify it. Call it before [`Self::init`].
    pub fn require_tls(&mut self) {
        let path = |name| self.file(name).display().to_string();
        let [ca, certificate, key, hba] = ["ca.pem", "server.pem", "server.key", "hba.conf"].map(path);
        self.is_tls_only = true;
        self.settings.extend(match self.dbms {
            Dbms::Postgres => vec![
                "ssl=on".to_owned(),
                format!("ssl_ca_file={ca}"),
                format!("ssl_cert_file={certificate}"),
                format!("ssl_key_file={key}"),
                format!("hba_file={hba}"),
            ],
            Dbms::Mariadb => vec![
                "require-secure-transport=ON".to_owned(),
                format!("ssl-ca={ca}"),
                format!("ssl-cert={certificate}"),
                format!("ssl-key={key}"),
            ],
        });
    }

    /// The absolute path of a file in the server's folder.
    #[must_use]
    pub fn file(&self, name: &str) -> PathBuf {
        let path = self.folder.join(name);
        std::path::absolute(&path).unwrap_or(path)
    }

    pub(crate) fn write_tls_files(&self) -> Result<(), ServerError> {
        if self.dbms == Dbms::Postgres {
            let method = if self.password().is_some() { "scram-sha-256" } else { "trust" };
            self.write_file("hba.conf", &format!("hostssl all all 127.0.0.1/32 {method}\n"))?;
        }
        let failed = |error| ServerError::Write { path: self.file("ca.pem"), source: std::io::Error::other(error) };
        new_certificates().map_err(failed)?.iter().try_for_each(|(name, text)| self.write_file(name, text))
    }

    /// The end of a connection string.
    pub(super) fn tls_parameters(&self) -> String {
        let ca = self.file("ca.pem").display().to_string();
        match self.dbms {
            _ if !self.is_tls_only => String::new(),
            Dbms::Postgres => {
                format!(" sslmode=verify-full sslrootcert='{}'", ca.replace('\\', r"\\").replace('\'', r"\'"))
            }
            Dbms::Mariadb => {
                format!("?ssl-mode=VERIFY_IDENTITY&ssl-ca={}", utf8_percent_encode(&ca, NON_ALPHANUMERIC))
            }
        }
    }
}
