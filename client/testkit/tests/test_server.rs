//! `verdict-test-server`, as a test in another language uses it.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::{
    io::{BufRead as _, BufReader, ErrorKind, Read as _},
    net::TcpStream,
    process::{Child, Command, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use verdict_connect::postgres::Connector;
use verdict_testkit::postgres::texts;

/// Returns the program, its first line, and its TMPDIR.
fn start(arguments: &str) -> (Child, String, TempDir) {
    let folder = tempfile::tempdir().unwrap();
    // The server may run as another user.
    std::fs::set_permissions(&folder, std::os::unix::fs::PermissionsExt::from_mode(0o711)).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_verdict-test-server"));
    command.args(arguments.split(' ')).env("TMPDIR", folder.path());
    let mut program = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let line = BufReader::new(program.stdout.take().unwrap()).lines().next().transpose().unwrap();
    (program, line.unwrap_or_default(), folder)
}

/// The templates of databases stay for the next server.
fn count_left_files(folder: &TempDir) -> usize {
    let names = folder.path().read_dir().unwrap().map(|entry| entry.unwrap().file_name());
    names.filter(|name| !name.to_string_lossy().starts_with("verdict-testkit-")).count()
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn postgres_has_its_settings_and_ends_with_the_standard_input() {
    let (mut program, url, folder) = start("postgres work_mem=77kB --database shop --system-identifier 7");
    let client = Connector::new(url.as_str()).unwrap().connect().await.unwrap();
    let query = "SELECT concat_ws(' ', current_database(), current_setting('work_mem'), system_identifier)
                 FROM pg_control_system()";
    assert_eq!(texts(&client, query).await, [Some("shop 77kB 7".to_owned())]);
    drop(program.stdin.take());
    assert!(program.wait().unwrap().success());
    assert!(Connector::new(url.as_str()).unwrap().connect().await.is_err());
    assert_eq!(count_left_files(&folder), 0);
}

#[test]
#[ignore = "needs Redis"]
fn a_broker_ends_at_a_signal() {
    let (mut program, url, folder) = start("redis");
    let (address, _input) = (url.strip_prefix("redis://").unwrap(), program.stdin.take());
    TcpStream::connect(address).unwrap();
    kill_process(Pid::from_child(&program), Signal::TERM).unwrap();
    assert!(program.wait().unwrap().success());
    assert!(TcpStream::connect(address).is_err());
    assert_eq!(count_left_files(&folder), 0);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_server_that_cannot_start_says_why() {
    for (arguments, reason) in [
        ("postgres nonsense=1", "\"nonsense\""),
        ("redis --database a", "only for databases"),
        ("postgres --database a?b", "only letters"),
    ] {
        let (program, url, folder) = start(arguments);
        let output = program.wait_with_output().unwrap();
        assert!(url.is_empty() && !output.status.success());
        assert!(String::from_utf8_lossy(&output.stderr).contains(reason), "{output:?}");
        assert_eq!(count_left_files(&folder), 0);
    }
}

#[test]
#[ignore = "needs Redis"]
fn a_broker_does_not_outlive_a_killed_program() {
    let (mut program, url, _folder) = start("redis");
    let mut connection = TcpStream::connect(url.strip_prefix("redis://").unwrap()).unwrap();
    connection.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    program.kill().unwrap();
    program.wait().unwrap();
    assert!(matches!(connection.read(&mut [0]).map_err(|error| error.kind()), Ok(0) | Err(ErrorKind::ConnectionReset)));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_closed_input_is_an_error() {
    let output = Command::new(env!("CARGO_BIN_EXE_verdict-test-server")).arg("postgres").output().unwrap();
    assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains("keep it open"), "{output:?}");
}
