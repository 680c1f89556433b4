//! `identity.slots`: which cluster a data folder belongs to, how far its log was applied, and whether it is a copy.
//!
//! The file records its own [`FileId`]. A copy of it has another one, and keeps the old record until the node is known to
//! lack nothing. So a restart does not end the suspicion.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::log_storage::{decode, encode};
use super::types::LogId;
use crate::files::stopwatch::Stopwatch;
use crate::files::{Disk, FileId, Origin, SlotFile, StorageError};
use crate::runtime;

const FILE: &str = "identity.slots";

/// Distinguishes a cluster from others of the same name, and from itself before a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Identity {
    pub cluster: [u8; 16],
    /// 1 until the cluster is restored from a backup.
    pub incarnation: u64,
}

impl Identity {
    pub fn new(cluster: [u8; 16], incarnation: u64) -> Self {
        Self { cluster, incarnation }
    }
}

impl std::fmt::Display for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "cluster {:032x}, incarnation {}", u128::from_be_bytes(self.cluster), self.incarnation)
    }
}

/// The content of the file. The layout is positional: never change it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FolderRecord {
    pub(crate) identity: Option<Identity>,
    /// Reserved for several Raft groups in one process.
    group: u16,
    /// An entry that was applied here. Later ones may have been applied too.
    pub(crate) applied: Option<LogId>,
    file: Option<FileId>,
    /// The file was damaged, so the folder may be a copy.
    was_damaged: bool,
    /// [`crate::create_folder`] has not finished.
    pub(crate) incomplete: bool,
}

impl FolderRecord {
    /// Reads the record, and creates no file. A damaged one is empty.
    pub(crate) fn read(disk: &Arc<dyn Disk>) -> io::Result<(Self, Option<SlotFile>)> {
        match SlotFile::open(disk, FILE) {
            Ok(file) => {
                Ok((file.as_ref().and_then(SlotFile::value).map(decode).transpose()?.unwrap_or_default(), file))
            }
            Err(StorageError::Damage(damage)) => {
                tracing::warn!(%damage, "found a damaged identity file; the data folder counts as a copy");
                Ok((Self { was_damaged: true, ..Self::default() }, None))
            }
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) fn check_complete(&self) -> io::Result<()> {
        if self.incomplete {
            return Err(io::Error::other(
                "a restore into this data folder was interrupted: empty it and restore again",
            ));
        }
        Ok(())
    }
}

/// The open file. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct IdentityFile {
    /// Locked only on blocking threads. `None` after it was closed.
    file: Arc<Mutex<Option<SlotFile>>>,
    record: Arc<Mutex<FolderRecord>>,
    id: Option<FileId>,
    pub(crate) saving: Stopwatch,
}

impl IdentityFile {
    /// Opens or creates the file. A folder without one is trusted: earlier releases wrote none.
    pub(crate) fn open(disk: &Arc<dyn Disk>) -> io::Result<Self> {
        let (record, file) = FolderRecord::read(disk)?;
        let file = match file {
            Some(file) => file,
            None => SlotFile::create(disk, FILE, Some(encode(&record)?))?,
        };
        let id = disk.file_id(FILE)?;
        let this = Self {
            file: Arc::new(Mutex::new(Some(file))),
            record: Arc::new(Mutex::new(record)),
            id,
            saving: Stopwatch::default(),
        };
        this.update_blocking(|record| record.file = record.file.or(id))?;
        Ok(this)
    }

    pub(crate) fn record(&self) -> FolderRecord {
        *self.record.lock()
    }

    /// Whether the folder is or may be a copy.
    pub(crate) fn is_copy(&self) -> bool {
        self.record().was_damaged || self.origin() != Origin::Original
    }

    pub(crate) fn is_proven_copy(&self) -> bool {
        self.origin() == Origin::Copy
    }

    fn origin(&self) -> Origin {
        self.record().file.zip(self.id).map_or(Origin::Original, |(recorded, found)| recorded.compare(found))
    }

    /// Records that the folder lacks nothing, so that it no longer counts as a copy.
    pub(crate) async fn trust(&self) -> io::Result<()> {
        let id = self.id;
        self.update(move |record| (record.file, record.was_damaged) = (id, false)).await
    }

    /// Records the identity unless the folder has one.
    pub(crate) async fn adopt(&self, identity: Option<Identity>, roster: &crate::Roster) -> io::Result<()> {
        self.update(move |record| record.identity = record.identity.or(identity)).await?;
        roster.set_identity(self.record().identity);
        Ok(())
    }

    /// Changes the record; durable on return.
    pub(crate) async fn update(&self, change: impl FnOnce(&mut FolderRecord) + Send + 'static) -> io::Result<()> {
        let this = self.clone();
        runtime::spawn_blocking(move || this.update_blocking(change)).await?
    }

    pub(crate) fn update_blocking(&self, change: impl FnOnce(&mut FolderRecord)) -> io::Result<()> {
        let mut file = self.file.lock();
        let mut record = self.record();
        change(&mut record);
        if record != self.record() {
            self.save(&mut file, &record)?;
            *self.record.lock() = record;
        }
        Ok(())
    }

    /// Writes the same record again.
    pub(crate) async fn rewrite(&self) -> io::Result<()> {
        let this = self.clone();
        runtime::spawn_blocking(move || this.save(&mut this.file.lock(), &this.record())).await?
    }

    fn save(&self, file: &mut Option<SlotFile>, record: &FolderRecord) -> io::Result<()> {
        let file = file.as_mut().ok_or(StorageError::Closed)?;
        let bytes = encode(record)?;
        self.saving.restart();
        let saved = file.save(bytes);
        self.saving.stop();
        Ok(saved?)
    }

    /// Closes the file once a pending update is done.
    pub(crate) async fn close(&self) {
        let file = Arc::clone(&self.file);
        // This fails only when the runtime shuts down, and the process with it.
        runtime::spawn_blocking(move || drop(file.lock().take())).await.ok();
    }
}
