//! `verdict backup`: writes the state of a cluster, or of its last node, into a file.

mod folder;
mod follow;
mod frames;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    future::pending,
    io::{self, IsTerminal as _, Write as _},
    mem,
    os::{fd::AsFd as _, unix::fs::FileExt as _},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
};

use bytes::Bytes;
use clap::Args;
use serde::Serialize;
use tempfile::NamedTempFile;
use thiserror::Error;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use verdict_admin::connect::ClientError;
use verdict_engine::backup::read_survivor;
use verdict_protocol::{Backup, Command, LogTime, Source, VersionedEntry, check_backup, open_backup, write_backup};
use verdict_raft_log::{
    NodeId,
    files::{Disk, RealDisk},
};
use verdict_support::{
    output::print,
    shutdown::{INTERRUPTED, StopSignals},
};

use super::client::ClientArgs;

/// Write a backup of the cluster into a new file, or keep one up to date in a folder.
///
/// The file contains payloads and the cluster's secret, so only its owner can read it. See docs/backup.md.
#[derive(Debug, Args)]
pub(crate) struct TakeBackup {
    /// The file to write, or - for standard output. With --follow, a folder.
    file: PathBuf,
    /// Keep running, and add each commit to the folder.
    #[arg(long, conflicts_with = "data")]
    follow: bool,
    /// Serve the lag of a following backup at /metrics.
    #[arg(long, value_name = "HOST:PORT", requires = "follow")]
    metrics: Option<String>,
    /// Read the data folder of a stopped node, because the cluster has lost its majority.
    #[arg(long, value_name = "FOLDER", requires = "number")]
    data: Option<PathBuf>,
    /// Number of the node that the data folder belongs to.
    #[arg(long, value_name = "NODE", requires = "data")]
    number: Option<u64>,
    #[command(flatten)]
    client: ClientArgs,
}

/// Why `verdict backup` or `verdict restore` failed.
#[derive(Debug, Error)]
pub(crate) enum BackupFailure {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("cannot {action} {}", path.display())]
    File { action: &'static str, path: PathBuf, source: io::Error },
    #[error("{0}")]
    Refused(String),
}

pub(super) fn cannot(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> BackupFailure {
    move |source| BackupFailure::File { action, path: path.to_owned(), source }
}

#[derive(Debug, Serialize)]
pub(super) struct BackupView {
    cluster: String,
    incarnation: u64,
    cluster_version: u32,
    log_index: u64,
    last_entry_at: String,
    nodes: BTreeMap<u64, String>,
    retired: BTreeSet<u64>,
    open_transactions: usize,
    /// A survivor's commands that a majority may not have stored. They are not in the backup.
    tail: Vec<String>,
}

impl BackupView {
    pub(super) fn of(backup: &Backup) -> Self {
        let ledger = &backup.ledger;
        Self {
            cluster: ledger.cluster().map(|cluster| hex::encode(cluster.0)).unwrap_or_default(),
            incarnation: ledger.incarnation(),
            cluster_version: ledger.version().number(),
            log_index: ledger.index(),
            last_entry_at: format_time(ledger.at()),
            nodes: backup.nodes.clone(),
            retired: backup.retired.clone(),
            open_transactions: ledger.open_count(),
            tail: Vec::new(),
        }
    }

    pub(super) fn text(&self) -> String {
        let Self { cluster, incarnation, cluster_version, log_index, last_entry_at, open_transactions, .. } = self;
        let numbers: Vec<String> = self.nodes.keys().chain(&self.retired).map(u64::to_string).collect();
        let mut text = format!(
            "cluster       {cluster}, incarnation {incarnation}, version {cluster_version}\n\
             log           index {log_index}, at {last_entry_at}\n\
             transactions  {open_transactions} open\n\
             node numbers  {}\n",
            numbers.join(", ")
        );
        if !self.tail.is_empty() {
            text += &format!("\nLeft out, because a majority may have replaced them:\n{}\n", self.tail.join("\n"));
        }
        text
    }
}

impl TakeBackup {
    pub(crate) async fn run(self) -> Result<ExitCode, BackupFailure> {
        if self.file == Path::new("-") {
            return self.write_to_output().await;
        }
        if self.follow {
            return follow::run(&self.file, &self.client.target()?, self.metrics.as_deref()).await;
        }
        if self.file.symlink_metadata().is_ok() {
            return Err(BackupFailure::Refused(format!("{} exists already: choose a new name", self.file.display())));
        }
        // A survivor's folder is read without a pause, so a caught signal would have no effect.
        let stop = self.data.is_none().then(StopSignals::listen).transpose().map_err(cannot("write", &self.file))?;
        let stopped = async {
            match stop {
                Some(mut stop) => stop.received().await,
                None => pending().await,
            }
        };
        let new = NamedTempFile::with_prefix_in("unfinished-backup-", parent(&self.file));
        let mut new = new.map_err(cannot("write", &self.file))?;
        let write = |piece: &[u8]| write_through(&mut new, piece).map_err(cannot("write", &self.file));
        let tail = tokio::select! {
            tail = self.write(write) => tail?,
            _ = stopped => return Ok(ExitCode::from(INTERRUPTED)),
        };
        let checked = new.reopen().and_then(source).and_then(|file| check_backup(&file));
        let checked = checked.map_err(cannot("verify", &self.file))?;
        persist(new, &self.file).map_err(cannot("write", &self.file))?;
        let file = self.file.display();
        let text = |view: &BackupView| {
            format!(
                "wrote {file}\n{}\nNext: copy it to another machine, and run `verdict restore --check {file}` there",
                view.text()
            )
        };
        let view = BackupView { tail, open_transactions: checked.open_transactions, ..BackupView::of(&checked.backup) };
        print(self.client.output, &view, text).map_err(ClientError::from)?;
        Ok(ExitCode::SUCCESS)
    }

    async fn write_to_output(&self) -> Result<ExitCode, BackupFailure> {
        if self.follow || io::stdout().is_terminal() {
            let why =
                if self.follow { "--follow needs a folder" } else { "a backup has secrets: send it to a pipe or file" };
            return Err(ClientError::Settings(why.to_owned()).into());
        }
        let failed = || cannot("write to", Path::new("standard output"));
        let tail = self.write(|piece| io::stdout().write_all(piece).map_err(failed())).await?;
        io::stdout().flush().map_err(failed())?;
        tail.iter().for_each(|line| report(&format!("left out, because a majority may have replaced it: {line}")));
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the tail of a survivor's log.
    async fn write(
        &self,
        mut write: impl FnMut(&[u8]) -> Result<(), BackupFailure>,
    ) -> Result<Vec<String>, BackupFailure> {
        Ok(if let Some((data, number)) = self.data.as_deref().zip(self.number) {
            let unreadable = || cannot("read the data folder", data);
            // Opening the disk would create a missing folder.
            let disk = fs::metadata(data).and_then(|_| RealDisk::open(data)).map_err(unreadable())?;
            let disk: Arc<dyn Disk> = Arc::new(disk);
            let (backup, tail) = from_folder(&disk, NodeId(number)).map_err(unreadable())?;
            write_backup(backup).try_for_each(|piece| write(&piece.map_err(unreadable())?))?;
            tail
        } else {
            self.client.target()?.connect_patiently()?.backup_in_pieces(write).await.map_err(ClientError::from)??;
            Vec::new()
        })
    }
}

#[derive(Debug)]
struct BackupFile {
    file: File,
    size: u64,
}

impl Source for BackupFile {
    fn size(&self) -> u64 {
        self.size
    }

    fn read(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        let mut bytes = vec![0; length];
        self.file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes.into())
    }
}

/// Writes a line to standard error, which may be closed.
pub(super) fn report(line: &str) {
    verdict_support::stderr::write(format!("{}\n", verdict_support::escape::one_line(line)));
}

/// Opens a file, standard input, or the folder of a following backup.
pub(super) fn open(path: &Path) -> io::Result<Backup> {
    if path == Path::new("-") {
        return open_backup(&source(io::stdin().as_fd().try_clone_to_owned()?.into())?);
    }
    if path.ends_with(folder::SNAPSHOT) && path.is_file() && folder::is_backup(parent(path)) {
        return Err(io::Error::other("it is only the start of a following backup: name its folder"));
    }
    if path.is_dir() { folder::read(path) } else { open_backup(&source(File::open(path)?)?) }
}

fn source(mut file: File) -> io::Result<Arc<dyn Source>> {
    // A pipe can be read only once.
    if !file.metadata()?.is_file() {
        let mut pipe = mem::replace(&mut file, tempfile::tempfile()?);
        io::copy(&mut pipe, &mut file)?;
    }
    Ok(Arc::new(BackupFile { size: file.metadata()?.len(), file }))
}

fn from_folder(disk: &Arc<dyn Disk>, node: NodeId) -> io::Result<(Backup, Vec<String>)> {
    let (backup, tail) = read_survivor(disk, node)?;
    let mut lines = Vec::new();
    for (index, body) in tail {
        let stored = VersionedEntry::decode(&body).map_err(io::Error::other)?;
        lines.extend(stored.entry.commands.iter().filter_map(describe).map(|text| format!("{index}: {text}")));
    }
    Ok((backup, lines))
}

/// What helps an admin to thaw or to correct the settings, without payloads.
fn describe(command: &Command) -> Option<String> {
    Some(match command {
        Command::Begin { xid, key: Some(key), .. } => format!("{xid} began with key {key}"),
        Command::Prepare { xid, branches, .. } => {
            let list: Vec<_> =
                branches.iter().map(|it| format!("{}={}", it.branch.number, it.branch.resource)).collect();
            format!("{xid} was asked to commit {}", list.join(", "))
        }
        Command::Submit { xid, .. } => format!("{xid} began as a saga"),
        Command::Vote { branch, vote, .. } => format!("{branch} voted {vote:?}"),
        Command::Conclude { branch, conclusion } => format!("{branch} decided {}", conclusion.outcome()),
        Command::Abort { xid, .. } | Command::PresumeAbort { xid } => format!("{xid} was asked to abort"),
        Command::AbortAbandoned { branch } => format!("{} was asked to abort", branch.xid),
        Command::Resolve { xid, resolution, .. } => format!("{xid} was resolved: {resolution:?}"),
        Command::ChangeSettings { summary, .. } => format!("settings: {summary:?}"),
        Command::Thaw(thaw) => format!("{} was thawed as {}", thaw.xid, thaw.outcome),
        Command::InitCluster { .. }
        | Command::Begin { key: None, .. }
        | Command::Enlist { .. }
        | Command::Settled { .. }
        | Command::OpenSession { .. }
        | Command::Forget { .. }
        | Command::RecordClockOffset { .. }
        | Command::Audit { .. }
        | Command::CheckOrigins { .. }
        | Command::RecordIdentity { .. }
        | Command::RecordLoss(_)
        | Command::RecordServer(_)
        | Command::AdvanceRestore { .. }
        | Command::SetVersion { .. }
        | Command::Remark { .. } => return None,
    })
}

/// One sync of gigabytes would stall the log of a node on the same disk.
fn write_through(file: &mut NamedTempFile, piece: &[u8]) -> io::Result<()> {
    const LARGE: usize = 1 << 20;
    file.write_all(piece)?;
    if piece.len() >= LARGE { file.as_file().sync_data() } else { Ok(()) }
}

/// The file gets its name only when it is complete and durable.
fn persist(file: NamedTempFile, path: &Path) -> io::Result<()> {
    file.as_file().sync_all()?;
    file.persist_noclobber(path)?;
    File::open(parent(path))?.sync_all()
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

pub(super) fn format_time(time: LogTime) -> String {
    let date = OffsetDateTime::from_unix_timestamp_nanos(i128::from(time.as_millis()) * 1_000_000).ok();
    date.and_then(|date| date.format(&Rfc3339).ok()).unwrap_or_else(|| format!("{} ms", time.as_millis()))
}
