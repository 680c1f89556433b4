//! Runs tests of this program again, with the newest PostgreSQL and with MySQL.
#![cfg(all(feature = "postgres", feature = "mysql"))]

use std::{env, process::Command};

use verdict_testkit::database_server::NEWEST_SERVERS;

fn run_again(names: &[&str]) {
    let mut tests = Command::new(env::current_exe().unwrap());
    let output = tests
        .args(["--exact", "--include-ignored", "--test-threads=1"])
        .args(names)
        .env(NEWEST_SERVERS, "1")
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    // A test that was renamed would not run.
    assert!(report.contains(&format!("test result: ok. {} passed", names.len())), "{report}");
}

#[test]
#[ignore = "needs the newest PostgreSQL"]
fn events_keep_their_order_with_the_newest_postgresql_full_tier() {
    run_again(&[
        "order::events_from_postgresql_keep_their_order",
        "databases::a_branch_in_doubt_in_postgresql_holds_back_its_own_event",
        "databases::a_late_event_of_the_youngest_transaction_is_read",
        "rows::text_that_is_no_utf8_is_parked_in_postgresql",
    ]);
}

#[test]
#[ignore = "needs MySQL"]
fn events_keep_their_order_with_mysql_full_tier() {
    run_again(&[
        "order::events_from_mariadb_keep_their_order_full_tier",
        "databases::a_branch_in_doubt_in_mariadb_holds_back_its_own_event",
    ]);
}
