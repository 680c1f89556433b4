//! `verdict demo` with a short file of bookings. It needs PostgreSQL and MariaDB for some tests.

use std::{
    fs,
    path::Path,
    process::{Child, Command, Output, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use crate::support::{stderr, verdict};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use verdict_participant::{
    mysql::{self, mysql_async::prelude::Queryable as _},
    postgres,
};
use verdict_testkit::database_server::{Product, test_programs};

const DATABASES: &[&str] = &["--databases", "postgres,mariadb"];

/// A demo with the first bookings of the example.
fn demo(folder: &Path, options: &[&str], bookings: usize) -> Command {
    let lines: Vec<&str> = include_str!("../../../../examples/bookings.csv").lines().take(bookings + 1).collect();
    let file = folder.join("bookings.csv");
    fs::write(&file, lines.join("\n")).unwrap();
    let mut command = verdict(["demo", "--json"]);
    command.args(options).arg("--bookings").arg(file).arg("--keep").arg(folder.join("kept"));
    command
}

fn report(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", stderr(output)))
}

/// Starts a demo and waits until it prints this text.
fn start(folder: &Path, options: &[&str], bookings: usize, text: &str) -> Child {
    let log = folder.join("log");
    let file = fs::File::create(&log).unwrap();
    let child = demo(folder, options, bookings).stdout(Stdio::piped()).stderr(file).spawn().unwrap();
    wait_for(text, || fs::read_to_string(&log).unwrap().contains(text));
    child
}

pub(crate) fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let by = Instant::now() + Duration::from_secs(180);
    while !condition() {
        assert!(Instant::now() < by, "{what}");
        sleep(Duration::from_millis(10));
    }
}

/// The command lines of all processes that run in this folder or name a file in it: nodes, participants, database servers.
pub(crate) fn processes(folder: &Path) -> Vec<String> {
    let name = folder.to_str().unwrap();
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc").unwrap().flatten() {
        // A process that has ended in the meantime cannot be read.
        let Ok(command) = fs::read(entry.path().join("cmdline")) else { continue };
        let command = String::from_utf8_lossy(&command).replace('\0', " ");
        let current = fs::read_link(entry.path().join("cwd")).unwrap_or_default();
        if command.contains(name) || current.starts_with(folder) {
            found.push(command);
        }
    }
    found
}

#[test]
fn the_audit_finds_no_error_after_all_faults() {
    let folder = tempfile::tempdir().unwrap();
    let output = demo(folder.path(), &[], 200).output().unwrap();
    let report = report(&output);
    assert!(output.status.success(), "{report}");
    assert_eq!(report["holds"], true);
    assert_eq!(report["in_doubt"], 0);
    assert_eq!(report["lines"], 200);
    assert_eq!(report["committed"].as_u64().unwrap() + report["aborted"].as_u64().unwrap(), 200);
    assert_eq!(report["audit"]["tickets_issued"], report["committed"]);
    assert_eq!(report["faults"].as_array().unwrap().len(), 4, "{report}");
    assert_eq!(report["application_faults"].as_array().unwrap().len(), 1, "{report}");
    for fault in [0, 2] {
        assert!(report["faults"][fault]["new_leader"].as_u64().is_some(), "{report}");
    }
    let outcomes = fs::read_to_string(folder.path().join("kept/outcomes.csv")).unwrap();
    assert_eq!(outcomes.lines().count(), 201);
}

#[test]
#[ignore = "needs PostgreSQL and MariaDB"]
fn the_audit_of_both_database_servers_finds_no_error_after_all_faults_full_tier() {
    let folder = tempfile::tempdir().unwrap();
    let output = demo(folder.path(), DATABASES, 120).output().unwrap();
    let report = report(&output);
    assert!(output.status.success(), "{report}");
    let (holds, in_doubt, lines) = (&report["holds"], &report["in_doubt"], &report["lines"]);
    assert_eq!((holds.as_bool(), in_doubt.as_u64(), lines.as_u64()), (Some(true), Some(0), Some(120)));
    assert!(report["committed"].as_u64().unwrap() > 80, "{report}");
    assert_eq!(report["audit"]["wallets_debited"], report["committed"]);
    assert_eq!(report["faults"][3]["what"], "kill -9 MariaDB, for 1.0 s");
    assert_eq!(report["application_faults"][1]["what"], "freeze an application after PREPARE");
    let databases = &report["databases"];
    assert!(databases["seats"].as_str().unwrap().starts_with("PostgreSQL 1"), "{databases}");
    assert!(databases["wallet"].as_str().unwrap().starts_with("MariaDB 1"), "{databases}");
    assert_eq!(databases["tickets"], "SQLite");
    assert_eq!(processes(folder.path()), [""; 0]);
}

/// The demo's users have no privileges beyond their own database, except `XA_RECOVER_ADMIN`.
#[test]
#[ignore = "needs the newest PostgreSQL and MySQL"]
fn the_audit_holds_over_the_newest_postgresql_and_mysql_that_accept_only_tls_full_tier() {
    let folder = tempfile::tempdir().unwrap();
    let [postgres, mysql] = [Product::Postgres, Product::Mysql].map(test_programs);
    let path = format!("{}:{}:{}", postgres.display(), mysql.display(), std::env::var("PATH").unwrap());
    let output = demo(folder.path(), &["--databases", "postgres,mysql"], 120).env("PATH", path).output().unwrap();
    let report = report(&output);
    assert!(output.status.success() && report["holds"] == true && report["in_doubt"] == 0, "{report}");
    assert!(report["committed"].as_u64().unwrap() > 80, "{report}");
    assert_eq!(report["faults"][3]["what"], "kill -9 MySQL, for 1.0 s");
    let url = fs::read_to_string(folder.path().join("kept/wallet.dsn")).unwrap();
    assert!(url.contains("ssl-mode=VERIFY_IDENTITY"));
    assert_eq!(processes(folder.path()), [""; 0]);
}

/// The test takes a cent from a wallet, and leaves a foreign transaction prepared.
#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn the_audit_detects_changes_from_outside_full_tier() {
    let folder = tempfile::tempdir().unwrap();
    let demo = start(folder.path(), DATABASES, 60, "kill -9 the leader");
    let dsn = |kind: &str| fs::read_to_string(folder.path().join(format!("kept/{kind}.dsn"))).unwrap();
    let connect = async |dsn: String| postgres::Connector::new(dsn).unwrap().connect().await;
    assert!(connect(dsn("seats") + " sslmode=disable").await.is_err(), "the server accepts only TLS");
    let seats = connect(dsn("seats")).await.unwrap();
    let stray = "BEGIN; INSERT INTO sales VALUES ('stray', 'stray', 'nowhere', 1); PREPARE TRANSACTION 'stray'";
    seats.batch_execute(stray).await.unwrap();
    drop(seats);
    let mut wallet = mysql::Connector::new(dsn("wallet")).unwrap().connect().await.unwrap();
    wallet.query_drop("UPDATE customers SET balance = balance - 1 LIMIT 1").await.unwrap();
    wallet.disconnect().await.unwrap();
    let output = tokio::task::spawn_blocking(|| demo.wait_with_output().unwrap()).await.unwrap();
    let report = report(&output);
    assert_eq!((output.status.code(), report["holds"].as_bool()), (Some(1), Some(false)), "{report}");
    let checks = report["audit"]["checks"].as_array().unwrap();
    let holds: Vec<bool> = checks.iter().map(|check| check["holds"].as_bool().unwrap()).collect();
    assert_eq!(holds, [true, false, true, false], "{report}");
    assert!(checks[1]["detail"].as_str().unwrap().contains(" left of 25000"), "{report}");
    assert_eq!(report["in_doubt"], 1, "{report}");
}

/// Starts a demo, sends it a signal, and waits until all its processes have ended. Returns its exit code.
fn end_with(signal: Signal, options: &[&str], text: &str) -> Option<i32> {
    let folder = tempfile::tempdir().unwrap();
    let mut demo = start(folder.path(), options, 400, text);
    if options.is_empty() {
        assert_eq!(processes(&folder.path().join("kept")).len(), 7, "the demo, three nodes, three participants");
    }
    kill_process(Pid::from_child(&demo), signal).unwrap();
    let status = demo.wait().unwrap();
    wait_for("all processes end", || processes(folder.path()).is_empty());
    status.code()
}

#[test]
#[ignore = "needs PostgreSQL and MariaDB"]
fn a_demo_that_is_interrupted_leaves_no_process_behind_full_tier() {
    for text in ["kill -9 the leader", "Setting up"] {
        assert_eq!(end_with(Signal::INT, DATABASES, text), Some(130), "{text}");
    }
}

#[test]
#[ignore = "needs PostgreSQL and MariaDB"]
fn a_demo_that_is_killed_leaves_no_process_behind_full_tier() {
    end_with(Signal::KILL, &["--databases", "mariadb,postgres"], "kill -9 the leader");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn a_demo_with_sqlite_leaves_no_process_behind_although_a_node_is_paused() {
    assert_eq!(end_with(Signal::INT, &[], "pause the leader"), Some(130));
    end_with(Signal::KILL, &[], "pause the leader");
}

#[test]
fn invalid_databases_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    for (databases, more, error) in [
        ("oracle", &[][..], "possible values: postgres, mariadb"),
        ("postgres,", &[], "possible values: postgres, mariadb"),
        ("postgres,mariadb,postgres", &[], "name at most two databases, not 3"),
        ("postgres", &["--in-flight", "401"], "--in-flight may be 400 at most"),
    ] {
        let output = demo(folder.path(), &["--databases", databases], 1).args(more).output().unwrap();
        assert!(output.status.code() == Some(2) && stderr(&output).contains(error), "{databases}: {}", stderr(&output));
    }
    assert!(!folder.path().join("kept").exists());
}
