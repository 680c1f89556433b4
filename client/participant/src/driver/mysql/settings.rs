//! The server's settings.

use std::collections::BTreeMap;

use super::MysqlConnection;

/// The relevant variables, as the server writes them. A variable that the server does not know is missing.
#[derive(Clone, Debug)]
pub(crate) struct Settings(BTreeMap<String, String>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Version {
    pub(crate) text: String,
    pub(crate) is_mariadb: bool,
    number: [u32; 3],
}

const NAMES: &str = "'version', 'hostname', 'port', 'server_uid', 'server_uuid', 'read_only', 'innodb_force_recovery', \
                     'innodb_flush_log_at_trx_commit', 'innodb_read_only', 'sync_binlog', 'log_bin', 'tx_isolation', \
                     'transaction_isolation', 'innodb_lock_wait_timeout', 'wait_timeout', 'wsrep_on', \
                     'rpl_semi_sync_master_enabled', 'rpl_semi_sync_source_enabled', 'xa_detach_on_prepare'";

impl Settings {
    pub(crate) async fn read<C: MysqlConnection>(connection: &mut C) -> Result<Self, C::Error> {
        let rows = connection.rows(&format!("SHOW GLOBAL VARIABLES WHERE Variable_name IN ({NAMES})")).await?;
        Ok(Self(rows.iter().filter_map(|row| row.parse(0).zip(row.parse(1))).collect()))
    }

    #[cfg(test)]
    pub(crate) fn of<'a>(settings: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        Self(settings.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    pub(crate) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub(crate) fn is_read_only(&self) -> bool {
        ["read_only", "innodb_read_only"].iter().any(|name| self.get(name) != "OFF" && !self.get(name).is_empty())
    }

    /// How 0.1.3 and earlier releases identify the server.
    pub(crate) fn server(&self) -> String {
        let own = [self.get("server_uuid"), self.get("server_uid")].into_iter().find(|name| !name.is_empty());
        own.map_or_else(|| format!("{}:{}", self.get("hostname"), self.get("port")), ToOwned::to_owned)
    }

    pub(crate) fn version(&self) -> Version {
        Version::parse(self.get("version"))
    }
}

impl Version {
    fn parse(text: &str) -> Self {
        let mut numbers = text.split(['.', '-']).map_while(|part| part.parse().ok());
        let number = std::array::from_fn(|_| numbers.next().unwrap_or(0));
        Self { text: text.to_owned(), is_mariadb: text.contains("MariaDB"), number }
    }

    /// Before MariaDB 10.5 a prepared branch was rolled back when its session ended.
    pub(crate) fn keeps_prepared_branches(&self) -> bool {
        self.number >= if self.is_mariadb { [10, 5, 0] } else { [8, 0, 0] }
    }

    /// Before MySQL 8.0.30 a crash can leave XA transactions and the binary log inconsistent.
    pub(crate) fn has_unsafe_binary_log(&self) -> bool {
        !self.is_mariadb && self.number < [8, 0, 30]
    }
}

#[cfg(test)]
mod tests {
    use super::Version;

    #[test]
    fn old_versions_lose_prepared_branches() {
        for (text, is_mariadb, keeps) in [
            ("10.11.19-MariaDB-0+deb12u1", true, true),
            ("10.4.34-MariaDB", true, false),
            ("11.4.2-MariaDB-log", true, true),
            ("8.0.36", false, true),
            ("8.4.0-commercial", false, true),
            ("5.7.44-log", false, false),
            ("", false, false),
        ] {
            let version = Version::parse(text);
            assert_eq!((version.is_mariadb, version.keeps_prepared_branches()), (is_mariadb, keeps), "{text}");
        }
    }
}
