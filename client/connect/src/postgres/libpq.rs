//! A connection string for the programs that use libpq, such as `pg_dump`.

use super::{
    Connector,
    plan::{Mode, Plan, parse_parameters},
};
use crate::ConnectError;

/// Parameters that libpq lacks or reads differently, and those for the password.
const LEFT_OUT: [&str; 5] = ["password", "passfile", "ssl", "keepalives_retries", "tcp_user_timeout"];

impl Connector {
    /// The connection string without its password, and the password.
    #[doc(hidden)]
    pub fn for_libpq(&self) -> Result<(String, Option<Vec<u8>>), ConnectError> {
        let text = self.secret.as_ref().ok_or(ConnectError::Missing("connection string"))?.read()?;
        let (plan, mut all) = (Plan::parse(&text)?, parse_parameters(&text)?.0);
        all.retain(|name, value| !LEFT_OUT.contains(&name.as_str()) && !value.is_empty());
        let defaults = [
            ("sslmode", "require", plan.mode == Mode::Require),
            ("sslrootcert", "system", plan.mode == Mode::VerifyFull),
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
        let connector = Connector::new("postgres://app:s%40cret@a,b:5433/o'neil?ssl=true").expect("it is valid");
        let expected = r"connect_timeout='5' dbname='o\'neil' host='a,b' port=',5433' sslmode='require' user='app'";
        assert_eq!(connector.for_libpq().expect("it is valid"), (expected.to_owned(), Some(b"s@cret".to_vec())));
    }
}
