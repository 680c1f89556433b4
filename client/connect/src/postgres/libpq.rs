//! A connection string for the programs that use libpq, such as `pg_dump`.

use std::{env, path::Path};

use super::{
    Connector,
    login::Login,
    plan::{Mode, Plan, parse_parameters},
};
use crate::ConnectError;

/// Parameters that libpq lacks or reads differently, and those for the password.
const LEFT_OUT: [&str; 6] = ["password", "passfile", "require_auth", "ssl", "keepalives_retries", "tcp_user_timeout"];
/// Where Debian and Red Hat keep the system's CAs.
const BUNDLES: [&str; 2] = ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

/// libpq knows `sslrootcert=system` only since version 16.
fn system_roots() -> String {
    let mut files = env::var("SSL_CERT_FILE").into_iter().chain(BUNDLES.map(str::to_owned));
    files.find(|file| Path::new(file).is_file()).unwrap_or_else(|| "system".to_owned())
}

impl Connector {
    /// The connection string without its password, and the password.
    #[doc(hidden)]
    pub fn for_libpq(&self) -> Result<(String, Option<Vec<u8>>), ConnectError> {
        let text = self.secret.as_ref().ok_or(ConnectError::Missing("connection string"))?.read()?;
        let (plan, mut all) = (Plan::parse(&text)?, parse_parameters(&text)?.0);
        all.retain(|name, value| !LEFT_OUT.contains(&name.as_str()) && !value.is_empty());
        if plan.mode == Mode::VerifyFull && plan.tls.ca.is_none() {
            all.insert("sslrootcert".to_owned(), system_roots());
        }
        if plan.login == Login::BoundScram {
            all.insert("channel_binding".to_owned(), "require".to_owned());
        }
        let defaults = [
            ("sslmode", "require", plan.mode == Mode::Require),
            ("sslmode", "verify-full", plan.mode == Mode::VerifyFull),
            ("require_auth", "none", plan.login == Login::WithoutPassword),
            ("connect_timeout", "5", true),
        ];
        for (name, value, _) in defaults.into_iter().filter(|(.., applies)| *applies) {
            all.entry(name.to_owned()).or_insert_with(|| value.to_owned());
        }
        let quote = |value: &str| value.replace('\\', r"\\").replace('\'', r"\'");
        let pairs: Vec<String> = all.iter().map(|(name, value)| format!("{name}='{}'", quote(value))).collect();
        let password = plan.config_for(&plan.hosts[0])?.get_password().map(<[u8]>::to_vec);
        Ok((pairs.join(" "), password))
    }
}

#[cfg(test)]
mod tests {
    use super::Connector;

    #[test]
    fn the_password_leaves_the_string() {
        let connector = Connector::new("postgres://app:s%40cret@a,b:5433/o'neil?sslmode=require").expect("it is valid");
        let expected = r"connect_timeout='5' dbname='o\'neil' host='a,b' port=',5433' sslmode='require' user='app'";
        assert_eq!(connector.for_libpq().expect("it is valid"), (expected.to_owned(), Some(b"s@cret".to_vec())));
    }

    #[test]
    fn libpq_checks_as_much_as_the_connector() {
        for (text, expected) in [
            ("host=a", "sslmode='verify-full' sslrootcert="),
            ("host=a ssl=true", "sslmode='verify-full' sslrootcert="),
            ("host=localhost ssl=true", "sslmode='require'"),
            ("host=a sslmode=require require_auth=scram-sha-256", "channel_binding='require'"),
            ("host=a sslmode=require require_auth=none", "require_auth='none'"),
        ] {
            let (string, _) = Connector::new(text).and_then(|it| it.for_libpq()).expect("it is valid");
            assert!(string.contains(expected), "{text}: {string}");
        }
    }
}
