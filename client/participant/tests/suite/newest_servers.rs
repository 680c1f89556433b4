//! Runs tests of this program again, with the newest PostgreSQL and with MySQL.

use std::{env, process::Command};

use verdict_testkit::database_server::NEWEST_SERVERS;

/// Whether MySQL takes the place of MariaDB in this run.
#[cfg(feature = "mysql")]
pub(crate) fn is_mysql() -> bool {
    env::var_os(NEWEST_SERVERS).is_some()
}

fn run_again(arguments: &[&str]) {
    let mut tests = Command::new(env::current_exe().unwrap());
    tests.args(arguments).args(["--include-ignored", "--skip", "newest_servers::"]).env(NEWEST_SERVERS, "1");
    let output = tests.output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && !report.contains("ok. 0 passed"), "{report}");
}

#[test]
#[ignore = "needs the newest PostgreSQL"]
fn the_tests_of_postgresql_pass_with_its_newest_version_full_tier() {
    run_again(&["postgres", "failover::"]);
}

#[test]
#[ignore = "needs MySQL"]
fn the_tests_of_mariadb_pass_with_mysql_full_tier() {
    run_again(&[
        "mysql::",
        "mysql_agent::",
        "mysql_procedures::",
        "mysql_table::",
        "mariadb",
        // These use settings and statements that only MariaDB has.
        "--skip=open_rejects_a_server_without_safe_xa",
        "--skip=mysql_agent::the_check_reports_unsafe_settings",
        "--skip=mysql_agent::a_branch_that_an_operator_rolled_back",
        // On MySQL no session holds a prepared branch.
        "--skip=the_agent_kills_a_hung_session",
        "--skip=an_agent_without_the_privilege_to_kill",
    ]);
}
