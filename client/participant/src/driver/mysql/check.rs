//! Checks whether the settings of a MariaDB or MySQL server support two-phase commit safely.

use super::settings::Settings;
use crate::xa::{CheckResult, Severity};

/// The maximum lock wait. It should be shorter than the transaction timeout.
const LOCK_WAIT_SECONDS: u64 = 10;
/// An application's session must be able to idle for this long.
const IDLE_SECONDS: u64 = 300;
/// A session whose client has vanished keeps its locks for `wait_timeout`, so that should not be longer than this.
const LONG_IDLE_SECONDS: u64 = 28_800;

impl Settings {
    /// The results in a fixed order.
    pub(crate) fn findings(&self) -> Vec<CheckResult> {
        let finding = |setting, wrong: bool, severity, advice: &str| {
            let (severity, advice) =
                if wrong { (severity, advice.to_owned()) } else { (Severity::Fine, String::new()) };
            CheckResult { setting, value: self.get(setting).to_owned(), severity, advice }
        };
        let number = |name| self.get(name).parse::<u64>().unwrap_or_default();
        let isolation =
            if self.get("transaction_isolation").is_empty() { "tx_isolation" } else { "transaction_isolation" };
        let idle = number("wait_timeout");
        vec![
            finding(
                "version",
                !self.version().keeps_prepared_branches(),
                Severity::Error,
                "MariaDB 10.5, MySQL 8.0 or newer is needed: older ones lose prepared branches when their session ends",
            ),
            finding(
                "read_only",
                self.is_read_only(),
                Severity::Error,
                "nothing can be prepared or ended: name the server that takes writes",
            ),
            finding(
                "wsrep_on",
                self.get("wsrep_on") == "ON",
                Severity::Error,
                "Galera does not replicate prepared branches: use a server outside of Galera clusters",
            ),
            finding(
                "innodb_force_recovery",
                !matches!(self.get("innodb_force_recovery"), "0" | ""),
                Severity::Error,
                "in recovery mode the server can lose votes: set it to 0 and restart the server",
            ),
            finding(
                "innodb_flush_log_at_trx_commit",
                // 3, which only MariaDB has, flushes even more often.
                !matches!(self.get("innodb_flush_log_at_trx_commit"), "1" | "3"),
                Severity::Error,
                match self.get("innodb_flush_log_at_trx_commit") {
                    "" => {
                        "there is no InnoDB, and no other engine supports two-phase commit safely: restart the server with it"
                    }
                    _ => "a crash loses the votes of the last second: set it to 1",
                },
            ),
            finding(
                "log_bin",
                self.get("log_bin") == "ON" && self.version().has_unsafe_binary_log(),
                Severity::Warning,
                "before MySQL 8.0.30 a crash can leave prepared branches and the binary log inconsistent: upgrade",
            ),
            finding(
                "sync_binlog",
                self.get("log_bin") == "ON" && self.get("sync_binlog") != "1",
                Severity::Error,
                "a crash can remove prepared branches from the binary log, so that a replica never gets them: set it to 1",
            ),
            finding(isolation, false, Severity::Fine, ""),
            finding(
                "innodb_lock_wait_timeout",
                number("innodb_lock_wait_timeout") > LOCK_WAIT_SECONDS,
                Severity::Warning,
                "only this timeout ends waits that deadlock detection cannot see: set it to 5, for the server or in \
                 the applications' sessions",
            ),
            finding(
                "wait_timeout",
                !(IDLE_SECONDS..=LONG_IDLE_SECONDS).contains(&idle),
                Severity::Warning,
                "set it from 300 to 28800: a session that is idle for longer loses its work, and one whose client has vanished \
                 keeps its locks until then",
            ),
        ]
    }

    /// The warning for a server that has replicas.
    pub(crate) fn replication_warning(&self) -> Option<CheckResult> {
        let waits =
            ["rpl_semi_sync_master_enabled", "rpl_semi_sync_source_enabled"].iter().any(|it| self.get(it) == "ON");
        (!waits).then(|| CheckResult {
            setting: "replication",
            value: "asynchronous".to_owned(),
            severity: Severity::Warning,
            advice: "a failover can lose votes: turn semisynchronous replication on if a replica may be promoted"
                .to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{super::settings::Settings, Severity};

    fn wrong(changes: &[(&str, &str)]) -> Vec<(&'static str, Severity)> {
        let good = [
            ("version", "10.11.19-MariaDB"),
            ("read_only", "OFF"),
            ("innodb_flush_log_at_trx_commit", "1"),
            ("log_bin", "OFF"),
            ("sync_binlog", "0"),
            ("innodb_lock_wait_timeout", "5"),
            ("wait_timeout", "28800"),
        ];
        let findings = Settings::of(good.iter().chain(changes).copied()).findings();
        assert!(findings.iter().all(|finding| (finding.severity == Severity::Fine) == finding.advice.is_empty()));
        let wrong = findings.iter().filter(|finding| finding.severity != Severity::Fine);
        wrong.map(|finding| (finding.setting, finding.severity)).collect()
    }

    #[test]
    fn each_setting_is_checked() {
        assert_eq!(wrong(&[]), []);
        for (changes, name, severity) in [
            (&[("version", "10.4.1-MariaDB")][..], "version", Severity::Error),
            (&[("version", "8.0.29"), ("log_bin", "ON"), ("sync_binlog", "1")], "log_bin", Severity::Warning),
            (&[("read_only", "ON")], "read_only", Severity::Error),
            (&[("innodb_read_only", "ON")], "read_only", Severity::Error),
            (&[("innodb_flush_log_at_trx_commit", "")], "innodb_flush_log_at_trx_commit", Severity::Error),
            (&[("wsrep_on", "ON")], "wsrep_on", Severity::Error),
            (&[("innodb_force_recovery", "1")], "innodb_force_recovery", Severity::Error),
            (&[("innodb_flush_log_at_trx_commit", "2")], "innodb_flush_log_at_trx_commit", Severity::Error),
            (&[("log_bin", "ON")], "sync_binlog", Severity::Error),
            (&[("log_bin", "ON"), ("sync_binlog", "100")], "sync_binlog", Severity::Error),
            (&[("innodb_lock_wait_timeout", "50")], "innodb_lock_wait_timeout", Severity::Warning),
            (&[("wait_timeout", "60")], "wait_timeout", Severity::Warning),
            (&[("wait_timeout", "31536000")], "wait_timeout", Severity::Warning),
        ] {
            assert_eq!(wrong(changes), [(name, severity)], "{changes:?}");
        }
        assert_eq!(wrong(&[("log_bin", "ON"), ("sync_binlog", "1")]), []);
        assert_eq!(wrong(&[("innodb_flush_log_at_trx_commit", "3")]), []);
    }
}
