//! Real processes on a real disk: killed at any time, and traced with strace.
//!
//! ```text
//!   this test ── starts itself as a child ──► appends records, prints "acked N" once N is durable
//!        └ kill -9, then opens the files: all printed records are there
//! ```

use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use verdict_raft_log::files::{LogFiles, LogOptions, LogWriter, RealDisk, Record, Spawn, WriterOptions};

use crate::support::STARTING_CHILD;

const CHILD_DIR: &str = "VERDICT_TEST_CHILD_DIR";
const CHILD_APPENDS: &str = "VERDICT_TEST_CHILD_APPENDS";

fn options() -> LogOptions {
    LogOptions { id: 7, segment_bytes: 64 << 10 }
}

/// A body that is derived from the index.
fn body(index: u64) -> Bytes {
    let mut rng = StdRng::seed_from_u64(index);
    let len = if index.is_multiple_of(40) { rng.random_range(2000..9000) } else { rng.random_range(0..300) };
    (0..len).map(|_| rng.random::<u8>()).collect()
}

/// Prints a line with a single write, so that a kill leaves it complete or not printed at all.
fn print_line(line: &str) {
    std::io::stdout().write_all(format!("{line}\n").as_bytes()).unwrap();
    std::io::stdout().flush().unwrap();
}

/// The child process that the tests of this file start.
fn run_child(dir: &Path) {
    let appends: Option<u64> = std::env::var(CHILD_APPENDS).ok().map(|count| count.parse().unwrap());
    let (files, recovery) = LogFiles::open(Arc::new(RealDisk::open(dir).unwrap()), options()).unwrap();
    assert_eq!(recovery.damage, None);
    let mut votes = files.vote().map_or(0, |vote| u64::from_le_bytes(vote[..].try_into().unwrap()));
    let writer = LogWriter::start(files, Spawn::Thread, WriterOptions::default()).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        if let Some(appends) = appends {
            for index in 0..appends {
                let (done, wait) = tokio::sync::oneshot::channel();
                let flushed = move |result: std::io::Result<()>| {
                    result.unwrap();
                    print_line(&format!("acked {index}"));
                    done.send(()).unwrap();
                };
                writer.append(vec![Record::new(index, body(index))], Box::new(flushed)).await.unwrap();
                wait.await.unwrap();
            }
            return;
        }
        for round in 0..u64::MAX {
            let next = writer.records().end;
            let count = 1 + next % 7;
            let records = (next..next + count).map(|index| Record::new(index, body(index))).collect();
            let flushed = move |result: std::io::Result<()>| {
                result.unwrap();
                print_line(&format!("acked {}", next + count - 1));
            };
            writer.append(records, Box::new(flushed)).await.unwrap();
            if round % 10 == 9 {
                votes += 1;
                writer.save_vote(Bytes::copy_from_slice(&votes.to_le_bytes())).await.unwrap();
                print_line(&format!("vote {votes}"));
            }
            if round % 50 == 49 && next > 400 {
                writer.purge_up_to(next - 400, Bytes::new()).await.unwrap();
                print_line(&format!("purged {}", next - 400));
            }
        }
    });
}

fn child_command(dir: &Path) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["files_processes::what_was_acknowledged_is_there_after_each_of_50_kills", "--exact", "--nocapture"]);
    command.env(CHILD_DIR, dir).env_remove(CHILD_APPENDS);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit());
    command
}

#[derive(Default)]
struct Progress {
    acked: Option<u64>,
    vote: u64,
    purged: Option<u64>,
}

impl Progress {
    fn parse_line(&mut self, line: &str) -> bool {
        let Some((what, number)) = line.split_once(' ') else { return false };
        let Ok(number) = number.parse() else { return false };
        match what {
            "acked" => self.acked = Some(number),
            "vote" => self.vote = number,
            "purged" => self.purged = Some(number),
            _ => return false,
        }
        true
    }
}

#[test]
fn what_was_acknowledged_is_there_after_each_of_50_kills() {
    if let Some(dir) = std::env::var_os(CHILD_DIR) {
        return run_child(Path::new(&dir));
    }
    let dir = tempfile::tempdir().unwrap();
    let mut rng = StdRng::seed_from_u64(50);
    let mut progress = Progress::default();
    for kill in 0..50 {
        let starting = STARTING_CHILD.lock().unwrap();
        let mut child = child_command(dir.path()).spawn().unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap());
        output.fill_buf().unwrap();
        drop(starting);
        let enough = rng.random_range(1..120);
        let (mut lines, mut line) = (0, String::new());
        while lines < enough {
            line.clear();
            assert_ne!(output.read_line(&mut line).unwrap(), 0, "the child ended by itself");
            lines += usize::from(progress.parse_line(line.trim_end()));
        }
        child.kill().unwrap();
        child.wait().unwrap();
        let mut rest = String::new();
        output.read_to_string(&mut rest).unwrap();
        rest.lines().for_each(|line| _ = progress.parse_line(line));

        let (files, recovery) = LogFiles::open(Arc::new(RealDisk::open(dir.path()).unwrap()), options()).unwrap();
        assert_eq!(recovery.damage, None, "kill {kill}");
        let there = files.log.records();
        assert!(Some(there.end) > progress.acked, "kill {kill}: {there:?}, and {:?} was acknowledged", progress.acked);
        assert!(there.start <= files.log.purged().map_or(0, |purged| purged.index + 1));
        assert!(files.log.purged().map(|purged| purged.index) >= progress.purged, "kill {kill}");
        let records = files.log.read(there.clone(), usize::MAX).unwrap();
        assert!(records.iter().map(|record| record.index).eq(there), "kill {kill}");
        for record in records {
            assert_eq!(record.body, body(record.index), "kill {kill}: record {}", record.index);
        }
        let vote = files.vote().map_or(0, |vote| u64::from_le_bytes(vote[..].try_into().unwrap()));
        assert!(vote >= progress.vote, "kill {kill}");
    }
    assert!(progress.acked > Some(1000) && progress.purged.is_some(), "the children did too little");
}

/// A system call in the trace of the log writer's thread.
#[derive(Debug, PartialEq, Eq)]
enum Call {
    Write,
    Sync,
    Acked(u64),
}

fn parse_trace(trace: &str) -> Vec<Call> {
    let mut calls = Vec::new();
    // By thread: a sync that has started, and whose end strace prints on a later line.
    let mut begun = std::collections::BTreeMap::new();
    for line in trace.lines() {
        let Some((thread, call)) = line.split_once(' ') else { continue };
        let call = call.trim_start();
        if call.starts_with("pwrite64(") && call.contains(".seg>,") {
            calls.push(Call::Write);
        } else if call.starts_with("fdatasync(") && call.contains(".seg>") {
            if call.ends_with("= 0") {
                calls.push(Call::Sync);
            } else {
                assert!(call.ends_with("<unfinished ...>"), "{line}");
                begun.insert(thread, ());
            }
        } else if call.starts_with("<... fdatasync resumed>") && begun.remove(thread).is_some() {
            assert!(call.ends_with("= 0"), "{line}");
            calls.push(Call::Sync);
        } else if let Some((_, text)) = call.split_once("\"acked ")
            && call.starts_with("write(1")
        {
            let digits: String = text.chars().take_while(char::is_ascii_digit).collect();
            calls.push(Call::Acked(digits.parse().unwrap()));
        }
    }
    calls
}

#[test]
#[ignore = "needs strace"]
fn the_system_calls_show_one_fdatasync_before_each_acknowledgement() {
    const APPENDS: u64 = 300;
    let dir = tempfile::tempdir().unwrap();
    let (data, trace) = (dir.path().join("data"), dir.path().join("trace"));
    let child = child_command(&data);
    let mut strace = Command::new("strace");
    strace.args(["-f", "-y", "-s", "32", "-e", "trace=pwrite64,write,fdatasync,fsync", "-o"]).arg(&trace).arg("--");
    strace.arg(child.get_program()).args(child.get_args());
    strace.env(CHILD_DIR, &data).env(CHILD_APPENDS, APPENDS.to_string()).stdin(Stdio::null());
    let output = match strace.output() {
        Ok(output) => output,
        Err(error) => panic!("this test needs strace ({error}): apt-get install strace"),
    };
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let calls = parse_trace(&std::fs::read_to_string(&trace).unwrap());
    // The writes and syncs of opening the files come first.
    let first = calls.iter().position(|call| matches!(call, Call::Acked(0))).expect("the first is acknowledged") - 2;
    let expected: Vec<_> = (0..APPENDS).flat_map(|index| [Call::Write, Call::Sync, Call::Acked(index)]).collect();
    assert_eq!(calls[first..], expected);
}

/// The parser detects a missing sync.
#[test]
fn a_trace_without_the_fdatasync_is_seen() {
    let trace = "7 pwrite64(5</d/log-1.seg>, \"x\", 512, 512) = 512\n\
                 8 fdatasync(5</d/log-1.seg> <unfinished ...>\n\
                 7 write(1</p>, \"acked 0\\n\", 8) = 8\n\
                 8 <... fdatasync resumed>) = 0\n";
    assert_eq!(parse_trace(trace), [Call::Write, Call::Acked(0), Call::Sync]);
}
