//! What the tests of real nodes share.
#![allow(dead_code, unused_imports, reason = "shared by tests and benchmarks, each of which needs a part")]

mod cluster;
mod http;
mod load;
mod local_node;
mod log_marks;
mod node_process;
mod participant;
pub(crate) mod relay;
mod shop;
mod web_service;

use std::{
    env,
    ffi::OsStr,
    fmt::Write as _,
    iter,
    path::PathBuf,
    process::{Command, Output, Stdio},
    time::Duration,
};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use verdict_client::ResourceName;
use verdict_testkit::ports::free_port;

pub(crate) use cluster::Cluster;
pub(crate) use http::{HttpReply, http};
pub(crate) use load::{Load, PendingCommit, commit};
pub(crate) use local_node::LocalNode;
pub(crate) use node_process::NodeProcess;
pub(crate) use participant::{Control, Effects};
pub(crate) use shop::Shop;
pub(crate) use web_service::{Answer, WebService};

pub(crate) const RESOURCES: [&str; 3] = ["seats", "wallet", "tickets"];

/// How long a test waits for what must happen.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(20);

/// Configuration for a test that an election would disturb. A busy machine can delay a heartbeat beyond the default.
pub(crate) const STEADY_LEADER: &str = "[log]\nelection_max = '2s'\n";

pub(crate) fn name(resource: &str) -> ResourceName {
    resource.try_into().unwrap()
}

/// How often a long test repeats its work: `VERDICT_TEST_RUNS` times if that is set.
pub(crate) fn repetitions(default: usize) -> usize {
    env::var("VERDICT_TEST_RUNS").map_or(default, |runs| runs.parse().unwrap())
}

/// The `verdict` program with these arguments, and without the environment of this process.
pub(crate) fn verdict<S: AsRef<OsStr>>(arguments: impl IntoIterator<Item = S>) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_verdict"));
    command.args(arguments).env_clear().stdin(Stdio::null());
    command
}

/// Like [`verdict`], under a limit that `ulimit` sets with these arguments.
pub(crate) fn limited_verdict(limit: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("ulimit {limit} && exec \"$@\""), "sh", env!("CARGO_BIN_EXE_verdict")]);
    shell.env_clear().stdin(Stdio::null());
    shell
}

pub(crate) fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

/// The configuration of resources that are databases: each one's name, kind and file with its connection string. `keys` are
/// further lines for each of them.
pub(crate) fn database_tables(databases: &[(&str, &str, PathBuf)], keys: &str) -> String {
    let mut tables: String = databases.iter().map(|(name, kind, _)| format!("{name} = \"{kind}\"\n")).collect();
    for (name, _, dsn_file) in databases {
        write!(tables, "[databases.{name}]\ndsn_file = {dsn_file:?}\n{keys}").unwrap();
    }
    tables
}

/// Addresses that are not in use.
pub(crate) fn free_addresses(count: usize) -> Vec<String> {
    raise_open_files_limit();
    iter::repeat_with(|| format!("127.0.0.1:{}", free_port())).take(count).collect()
}

/// All tests share this process, and their sockets exceed the usual soft limit of 1,024.
fn raise_open_files_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum.or(Some(10_240)), maximum }).unwrap();
}
