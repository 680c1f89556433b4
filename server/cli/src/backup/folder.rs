//! The folder of a following backup.
//!
//! ```text
//!   identity     the folder's format, cluster and incarnation; the writer locks it
//!   snapshot     a backup file whose tables are empty
//!   sealed-…     those tables, each fetched once
//!   log-NUMBER   later entries
//!   current      an index that the log has reached, and the time in milliseconds when it lacked nothing
//! ```
//!
//! A file gets its name when it is durable, and is deleted only after a snapshot that does not need it. So the folder can be
//! restored at any moment. Readers lock the folder itself, which puts off the deletion.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, DirBuilder, File},
    io::{self, Seek as _, Write as _},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use tempfile::NamedTempFile;
use verdict_proto::v1::LogBatch;
use verdict_protocol::{
    Backup, CACHED_BLOCKS, Source, VersionedEntry, apply_versioned, finish_reads, is_table, open_split_backup,
    table_names,
};

use super::{frames, report, source};

const IDENTITY: &str = "identity";
const FORMAT: &str = "verdict following backup, format 1\n";
pub(super) const SNAPSHOT: &str = "snapshot";
const CURRENT: &str = "current";
const LOG: &str = "log-";
const UNFINISHED: &str = "unfinished-";

#[derive(Debug)]
pub(super) struct Folder {
    pub(super) path: PathBuf,
    identity: File,
}

impl Folder {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let found = names(path)?;
        if !found.contains(IDENTITY) && found.iter().any(|name| name != "lost+found") {
            return Err(io::Error::other("it has other files: name a new folder"));
        }
        let identity = File::options().create(true).append(true).mode(0o600).open(path.join(IDENTITY))?;
        identity.try_lock().map_err(|error| io::Error::other(format!("another process writes to it ({error})")))?;
        let folder = Self { path: path.to_owned(), identity };
        folder.remove(|name| name.starts_with(UNFINISHED))?;
        File::open(super::parent(path)).and_then(|parent| parent.sync_all()).ok();
        Ok(folder)
    }

    /// Ties a new folder to the cluster. Fails if the folder has another one.
    pub(super) fn claim(&self, cluster: &[u8], incarnation: u64) -> io::Result<()> {
        let wanted = format!("{FORMAT}cluster {}, incarnation {incarnation}\n", hex::encode(cluster));
        match fs::read_to_string(self.path.join(IDENTITY))? {
            found if found == wanted => Ok(()),
            found if found.is_empty() => {
                (&self.identity).write_all(wanted.as_bytes()).and_then(|()| self.identity.sync_all())
            }
            _ => Err(io::Error::other(
                "it belongs to another cluster, or is from before a restore: keep it, and name a new folder",
            )),
        }
    }

    pub(super) fn lacks(&self, files: &BTreeSet<String>) -> io::Result<bool> {
        Ok(!names(&self.path)?.is_superset(files))
    }

    /// Whether somebody has deleted or shortened the log file. Fails if the folder itself is gone.
    pub(super) fn has_lost(&self, mut log: &File) -> io::Result<bool> {
        if fs::metadata(self.path.join(IDENTITY)).map(|it| it.ino()).ok() != Some(self.identity.metadata()?.ino()) {
            return Err(io::Error::other("the folder was removed or replaced"));
        }
        let (found, written) = (log.metadata()?, log.stream_position()?);
        Ok(found.nlink() == 0 || found.len() < written)
    }

    /// Begins a log file, and returns it with its number.
    pub(super) fn new_log(&self) -> io::Result<(u64, File)> {
        let number = logs(&self.path)?.last_key_value().map_or(1, |(last, _)| last + 1);
        Ok((number, self.keep(self.new_file()?, &format!("{LOG}{number}"))?))
    }

    pub(super) fn new_file(&self) -> io::Result<NamedTempFile> {
        NamedTempFile::with_prefix_in(UNFINISHED, &self.path)
    }

    pub(super) fn keep(&self, file: NamedTempFile, name: &str) -> io::Result<File> {
        file.as_file().sync_all()?;
        let file = file.persist(self.path.join(name))?;
        File::open(&self.path)?.sync_all()?;
        Ok(file)
    }

    /// Not synced: without it, the backup only seems older.
    pub(super) fn record_current(&self, index: u64, at: SystemTime) -> io::Result<()> {
        let mut file = self.new_file()?;
        writeln!(file, "{index} {}", at.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis())?;
        Ok(file.persist(self.path.join(CURRENT)).map(drop)?)
    }

    /// Since the folder last lacked nothing, or else since it was made.
    pub(super) fn lag(&self) -> io::Result<Duration> {
        let since = read_current(&self.path).map_or(self.identity.metadata()?.modified()?, |(_, at)| at);
        Ok(since.elapsed().unwrap_or_default())
    }

    /// The index of the last entry in the log files, or 0.
    pub(super) fn last_index(&self) -> io::Result<u64> {
        let files = logs(&self.path)?.into_values().rev();
        Ok(files.filter_map(|path| read_log(&path).ok()?.pop()).map(|batch| batch.last_index).next().unwrap_or(0))
    }

    pub(super) fn tables(&self) -> io::Result<Vec<String>> {
        Ok(names(&self.path)?.into_iter().filter(|name| is_table(name)).collect())
    }

    /// Deletes the tables that the snapshot does not name, and the log files before this one.
    /// Returns the files of the snapshot.
    pub(super) fn clean(&self, first_log: u64) -> io::Result<BTreeSet<String>> {
        let lock = File::open(&self.path)?;
        let mut needed = table_names(&source(File::open(self.path.join(SNAPSHOT))?)?)?;
        if !matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)) {
            self.remove(|name| {
                is_table(name) && !needed.contains(name) || log_number(name).is_some_and(|it| it < first_log)
            })?;
        }
        needed.insert(SNAPSHOT.to_owned());
        Ok(needed)
    }

    fn remove(&self, is_meant: impl Fn(&str) -> bool) -> io::Result<()> {
        names(&self.path)?
            .iter()
            .filter(|name| is_meant(name))
            .try_for_each(|name| fs::remove_file(self.path.join(name)))
    }
}

fn names(folder: &Path) -> io::Result<BTreeSet<String>> {
    fs::read_dir(folder)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

pub(super) fn is_backup(folder: &Path) -> bool {
    fs::read_to_string(folder.join(IDENTITY)).is_ok_and(|text| text.starts_with(FORMAT))
}

fn read_current(folder: &Path) -> Option<(u64, SystemTime)> {
    let text = fs::read_to_string(folder.join(CURRENT)).ok()?;
    let (index, at) = text.trim().split_once(' ')?;
    Some((index.parse().ok()?, UNIX_EPOCH.checked_add(Duration::from_millis(at.parse().ok()?))?))
}

fn log_number(name: &str) -> Option<u64> {
    name.strip_prefix(LOG)?.parse().ok()
}

fn logs(folder: &Path) -> io::Result<BTreeMap<u64, PathBuf>> {
    Ok(names(folder)?.iter().filter_map(|name| Some((log_number(name)?, folder.join(name)))).collect())
}

fn read_log(path: &Path) -> io::Result<Vec<LogBatch>> {
    frames::decode(&fs::read(path)?).map_err(|whole| {
        let path = path.display();
        io::Error::other(format!(
            "{path} is damaged: copy it again, or restore what came before the damage after `truncate -s {whole} {path}`"
        ))
    })
}

/// There may be more tables than a process can keep open.
#[derive(Debug)]
struct TableFile {
    path: PathBuf,
    size: u64,
    _lock: Arc<File>,
}

impl Source for TableFile {
    fn size(&self) -> u64 {
        self.size
    }

    fn read(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        source(File::open(&self.path)?)?.read(offset, length)
    }
}

/// The snapshot with the later entries applied. It changes nothing in the folder.
pub(super) fn read(folder: &Path) -> io::Result<Backup> {
    // First, because the folder may grow meanwhile.
    let current = read_current(folder);
    let (backup, reached) = replay(folder)?;
    let Some((expected, _)) = current else {
        report(&format!(
            "warning: the file {CURRENT} is missing or damaged, so the log may have lost its end unnoticed"
        ));
        return Ok(backup);
    };
    if reached < expected {
        return Err(io::Error::other(format!(
            "its log ends at index {reached}, but had reached {expected}: copy it again, or delete the file {CURRENT} \
             to restore what is left"
        )));
    }
    Ok(backup)
}

/// Also returns the last index.
fn replay(folder: &Path) -> io::Result<(Backup, u64)> {
    let lock = Arc::new(File::open(folder)?);
    // Without locks, as on some network file systems, a deleted file is an error.
    lock.lock_shared().ok();
    if !names(folder)?.contains(SNAPSHOT) || !is_backup(folder) {
        return Err(io::Error::other(format!(
            "it lacks the files {IDENTITY} and {SNAPSHOT} of a `verdict backup --follow` that this program can read. For \
             the data folder of a node, run `verdict backup --data` first"
        )));
    }
    let backup = open_split_backup(&source(File::open(folder.join(SNAPSHOT))?)?, |name| {
        let path = folder.join(name);
        let size = fs::metadata(&path).map_err(|error| io::Error::other(format!("{name}: {error}")))?.len();
        Ok(Arc::new(TableFile { path, size, _lock: Arc::clone(&lock) }))
    });
    let mut backup = backup.map_err(|error| io::Error::other(format!("{SNAPSHOT}: {error}")))?;
    if logs(folder)?.is_empty() {
        report("warning: the log files are missing, so the backup ends with its snapshot");
    }
    let mut reached = backup.ledger.index();
    for path in logs(folder)?.values() {
        for batch in read_log(path)? {
            if batch.after_index > reached {
                report(&format!(
                    "warning: the entries from {} to {} are missing, so the backup ends before them",
                    reached + 1,
                    batch.after_index
                ));
                return Ok((backup, reached));
            }
            for (index, body) in BTreeMap::from_iter(batch.entries).split_off(&(reached + 1)) {
                apply_versioned(&mut backup.ledger, index, &VersionedEntry::decode(&body).map_err(io::Error::other)?);
                finish_reads(&mut backup.ledger, CACHED_BLOCKS)?;
            }
            if batch.last_index >= reached {
                reached = batch.last_index;
                backup.nodes.extend(batch.nodes);
                backup.retired.extend(batch.retired);
                backup.nodes.retain(|node, _| !backup.retired.contains(node));
            }
        }
    }
    Ok((backup, reached))
}
