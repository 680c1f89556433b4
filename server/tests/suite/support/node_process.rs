//! The one way in which tests start `verdict serve`.

use std::{
    fs::{self, File},
    ops::{Deref, DerefMut},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use verdict_testkit::logs::print_after_failure;

use super::limited_verdict;

const PROGRAM: &str = env!("CARGO_BIN_EXE_verdict");

/// Killed when it is dropped, as with `kill -9`.
pub(crate) struct NodeProcess {
    child: Child,
    log: PathBuf,
}

impl NodeProcess {
    /// Its log is appended to the file beside `config` that ends with `.log`.
    pub(crate) fn start(config: &Path) -> Self {
        Self::start_with(config, |command| command)
    }

    /// `adjust` adds flags or variables.
    pub(crate) fn start_with(config: &Path, adjust: impl FnOnce(&mut Command) -> &mut Command) -> Self {
        Self::spawn(Command::new(PROGRAM), config, adjust)
    }

    pub(crate) fn start_with_open_files(config: &Path, limit: u64) -> Self {
        Self::spawn(limited_verdict(&format!("-n {limit}")), config, |command| command)
    }

    /// An allocation beyond the limit aborts the node.
    pub(crate) fn start_with_memory(config: &Path, limit_mib: u64) -> Self {
        Self::spawn(limited_verdict(&format!("-d {}", limit_mib << 10)), config, |command| command)
    }

    /// The most memory that it has had, in MiB.
    pub(crate) fn peak_memory(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.id())).unwrap();
        let (_, peak) = status.split_once("VmHWM:").expect("the node has ended");
        peak.split_whitespace().next().unwrap().parse::<u64>().unwrap() >> 10
    }

    fn spawn(mut program: Command, config: &Path, adjust: impl FnOnce(&mut Command) -> &mut Command) -> Self {
        let log = config.with_extension("log");
        let output = File::options().create(true).append(true).open(&log).unwrap();
        program.args(["serve", "--config"]).arg(config).env_clear().stdin(Stdio::null());
        Self { child: adjust(program.stdout(Stdio::null()).stderr(output)).spawn().unwrap(), log }
    }
}

impl Deref for NodeProcess {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.child
    }
}

impl DerefMut for NodeProcess {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.child
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
        print_after_failure(&self.log);
    }
}
