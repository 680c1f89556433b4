//! Finds and runs the client programs of the databases.

use std::{
    collections::VecDeque,
    env,
    path::{Path, PathBuf},
    process::Stdio,
};

use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, ChildStderr, Command},
    sync::watch,
    task::JoinHandle,
};
use verdict_protocol::{ResourceName, shorten};

use super::{
    database::Database,
    error::{Context as _, Result, failed},
    report,
};

/// How much of a program's standard error is kept: the last lines, and the first bytes of each.
const KEPT_LINES: usize = 20;
const KEPT_BYTES: usize = 500;

/// Returns the first program with one of these names whose `--version` fits. `wanted` describes it.
pub(super) async fn find(
    database: &Database,
    names: &[&str],
    wanted: &str,
    fits: impl Fn(&str) -> bool,
) -> Result<PathBuf> {
    let folders: Vec<PathBuf> = match &database.programs {
        Some(folder) => vec![folder.clone()],
        None => env::split_paths(&env::var_os("PATH").unwrap_or_default()).collect(),
    };
    let paths: Vec<PathBuf> = names.iter().flat_map(|name| folders.iter().map(move |it| it.join(name))).collect();
    for path in paths.into_iter().filter(|path| path.is_file()) {
        // MySQL's programs would fail at an option of MariaDB in my.cnf.
        let no_defaults = names.iter().any(|name| name.starts_with("mysql")).then_some("--no-defaults");
        let printed = Command::new(&path).args(no_defaults).arg("--version").output().await;
        if printed.is_ok_and(|it| it.status.success() && fits(&String::from_utf8_lossy(&it.stdout))) {
            return Ok(path);
        }
    }
    let place = database.programs.as_deref().unwrap_or(Path::new("PATH")).display();
    let name = &database.name;
    Err(failed(format!("{wanted} is not in {place}: install it, or name its folder with --programs {name}=FOLDER")))
}

/// A command that reads and prints nothing, and has no variable that `is_foreign`.
pub(super) fn command(program: &Path, is_foreign: impl Fn(&str) -> bool) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null()).stdout(Stdio::null());
    for (name, _) in env::vars_os().filter(|(name, _)| name.to_str().is_some_and(&is_foreign)) {
        command.env_remove(name);
    }
    command
}

/// A program that is killed when this is dropped.
#[derive(Debug)]
pub(super) struct Running {
    name: String,
    pub(super) child: Child,
    has_snapshot: watch::Receiver<bool>,
    messages: JoinHandle<Vec<String>>,
}

impl Running {
    pub(super) fn start(command: &mut Command) -> Result<Self> {
        let name = Path::new(command.as_std().get_program()).file_name().unwrap_or_default().display().to_string();
        let mut child =
            command.stderr(Stdio::piped()).kill_on_drop(true).spawn().context(format!("cannot start {name}"))?;
        let (sender, has_snapshot) = watch::channel(false);
        let messages = tokio::spawn(read_messages(child.stderr.take().expect("it is a pipe"), sender));
        Ok(Self { name, child, has_snapshot, messages })
    }

    /// Whether `mysqldump --verbose` runs, and has not reported its transaction yet.
    pub(super) fn is_starting(&self) -> bool {
        let has_ended = self.has_snapshot.has_changed().is_err();
        !has_ended && !*self.has_snapshot.borrow()
    }

    /// Waits until `mysqldump --verbose` has started its transaction.
    pub(super) async fn wait_for_snapshot(mut self) -> Result<Self> {
        if self.has_snapshot.wait_for(|has| *has).await.is_ok() {
            return Ok(self);
        }
        let name = self.name.clone();
        self.wait().await?;
        Err(failed(format!("{name} has not reported the start of its transaction")))
    }

    /// Returns its warnings.
    pub(super) async fn wait(mut self) -> Result<Vec<String>> {
        let status = self.child.wait().await.context(format!("cannot wait for {}", self.name))?;
        let messages = self.messages.await.unwrap_or_default();
        if status.success() {
            return Ok(messages);
        }
        Err(failed(format!("{} has failed ({status}):\n{}", self.name, messages.join("\n"))))
    }

    /// Waits for it, and prints its warnings.
    pub(super) async fn finish(self, resource: &ResourceName) -> Result<()> {
        self.wait().await?.iter().for_each(|warning| report(&format!("{resource}: {warning}")));
        Ok(())
    }
}

/// `mysqldump --verbose` announces each step before it takes it, on a line that starts with two dashes.
async fn read_messages(stderr: ChildStderr, has_snapshot: watch::Sender<bool>) -> Vec<String> {
    let (mut lines, mut kept, mut is_starting) = (BufReader::new(stderr).split(b'\n'), VecDeque::new(), false);
    while let Ok(Some(line)) = lines.next_segment().await {
        let line = String::from_utf8_lossy(&line);
        if line.starts_with("-- ") {
            has_snapshot.send_replace(is_starting);
            is_starting |= line.starts_with("-- Starting transaction");
        } else if !line.trim().is_empty() {
            kept.push_back(shorten(&line, KEPT_BYTES).to_string());
            kept.drain(..kept.len().saturating_sub(KEPT_LINES));
        }
    }
    kept.into()
}
