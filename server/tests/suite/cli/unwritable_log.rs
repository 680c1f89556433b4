//! A log that cannot be written stops neither a node nor a relay.

use std::{
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Write as _},
    net::TcpStream,
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::Stdio,
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::{
    cli::demo::wait_for,
    support::{MAX_WAIT, NodeProcess, free_addresses, http, relay::RelayProcess, stdout, verdict},
};

struct Node {
    process: NodeProcess,
    grpc: String,
    http: String,
    _folder: TempDir,
}

impl Node {
    fn start(log: Stdio, level: &str, keys: &str) -> Self {
        let (folder, [grpc, http]) = (tempfile::tempdir().unwrap(), <[_; 2]>::try_from(free_addresses(2)).unwrap());
        let config = folder.path().join("node.toml");
        let text = format!("cluster = 'test'\nnode = 1\ndata = 'data'\nhttp = '{http}'\nnodes.1 = '{grpc}'\n{keys}");
        fs::write(&config, text).unwrap();
        let process = NodeProcess::start_with(&config, |command| command.stderr(log).env("VERDICT_LOG", level));
        Self { process, grpc, http, _folder: folder }
    }

    fn commit(&mut self) {
        wait_for("it commits", || {
            assert_eq!(self.process.try_wait().unwrap(), None);
            TcpStream::connect(&self.http).is_ok()
                && http(&self.http, "POST /v1/transactions", &[], r#"{"commit": true}"#).body.contains("COMMITTED")
        });
    }

    fn commit_until_lines_are_dropped(&mut self) {
        wait_for("lines are dropped", || {
            self.commit();
            let metrics = http(&self.http, "GET /metrics", &[], "").body;
            metrics.lines().find_map(|line| line.strip_prefix("verdict_log_lines_dropped_total ")).unwrap() != "0"
        });
        let report = stdout(&verdict(["doctor", "--node", &self.grpc]).output().unwrap());
        assert!(report.contains("node 1 could not write its log"), "{report}");
    }

    fn terminate(&self) {
        kill_process(Pid::from_child(&self.process), Signal::TERM).unwrap();
    }

    fn exit_code(&mut self) -> Option<i32> {
        wait_for("it exits", || self.process.try_wait().unwrap().is_some());
        self.process.wait().unwrap().code()
    }
}

fn full_disk() -> Stdio {
    File::options().write(true).open("/dev/full").unwrap().into()
}

fn ended_reader() -> Stdio {
    io::pipe().unwrap().1.into()
}

/// A socket whose buffer is full, and its lines.
fn stalled_reader() -> (Stdio, impl Iterator<Item = String>) {
    let (mut log, reader) = UnixStream::pair().unwrap();
    log.set_nonblocking(true).unwrap();
    while log.write(b"\n").is_ok() {}
    log.set_nonblocking(false).unwrap();
    reader.set_read_timeout(Some(MAX_WAIT)).unwrap();
    (OwnedFd::from(log).into(), BufReader::new(reader).lines().map(Result::unwrap))
}

#[test]
fn a_node_serves_with_a_full_disk_or_an_ended_reader_and_keeps_its_exit_codes() {
    for log in [full_disk, ended_reader] {
        let mut node = Node::start(log(), "info", "");
        node.commit_until_lines_are_dropped();
        node.terminate();
        assert_eq!(node.exit_code(), Some(0));
        let [actual, usual] = [log(), Stdio::null()].map(|log| Node::start(log, "info", "mistyped = 1").exit_code());
        assert_eq!(actual, usual);
    }
}

#[test]
fn a_reader_that_has_stalled_learns_of_the_gap_and_receives_the_last_line() {
    let (log, mut lines) = stalled_reader();
    let mut node = Node::start(log, "trace", "");
    node.commit_until_lines_are_dropped();
    assert!(lines.any(|line| line.contains("dropped log lines")));
    node.terminate();
    assert_eq!(lines.filter(|line| line.ends_with("serve: stopped")).count(), 1);
    assert_eq!(node.exit_code(), Some(0));
}

#[test]
fn a_node_stops_although_its_reader_never_reads() {
    let (log, _lines) = stalled_reader();
    let mut node = Node::start(log, "info", "");
    node.commit();
    node.terminate();
    assert_eq!(node.exit_code(), Some(0));
}

#[test]
fn a_fatal_error_is_written() {
    let (log, mut lines) = stalled_reader();
    let _node = Node::start(log, "off", "mistyped = 1");
    assert!(lines.any(|line| line.contains("mistyped")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_serves_without_its_log() {
    let (stalled, _lines) = stalled_reader();
    for (log, dropped) in [(full_disk(), 1.0), (ended_reader(), 1.0), (stalled, 0.0)] {
        let mut relay = RelayProcess::prepare("redis", &format!("redis://{}", free_addresses(1)[0]), "");
        relay.start_with_log(&["relay"], log).await;
        wait_for("it counts lines", || relay.metric("log_lines_dropped_total") >= Some(dropped));
    }
}
