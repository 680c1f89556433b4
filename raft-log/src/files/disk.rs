//! The disk interface: the few file operations that all durable data is built on.
//!
//! ```text
//!   Log  SlotFile  SnapshotStore
//!     └──────┼──────────┘
//!          Disk ── RealDisk   one directory, std::fs
//!               └─ SimDisk    in memory; simulates lost and torn writes, flipped bits, full disks and failed syncs
//! ```
//!
//! Every implementation must guarantee:
//!
//! - Data written before a successful [`DiskFile::sync`] is there after a crash.
//! - After a crash, each unsynced sector of [`SECTOR`] bytes has either its old content or the content last written,
//!   independently of the other sectors.
//! - A file created, renamed or removed before a successful [`Disk::sync_dir`] stays so after a crash. Without the sync
//!   it may or may not.

use std::fmt::Debug;
use std::io;
use std::time::Duration;

/// The unit in bytes that a disk writes completely or not at all.
pub const SECTOR: usize = 512;

/// Zeros are written in chunks of this size.
const ZEROS: &[u8] = &[0; 128 << 10];

/// One flat directory of files. File names contain no path separators.
pub trait Disk: Debug + Send + Sync + 'static {
    /// Creates a file for reading and writing. An existing file of this name is truncated.
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;
    /// Opens a file for reading and writing.
    ///
    /// # Errors
    /// `NotFound` if it does not exist.
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Renames a file atomically, replacing an existing file of the new name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// The names of all files, sorted.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Makes all earlier creations, renames and removals durable.
    fn sync_dir(&self) -> io::Result<()>;

    /// What distinguishes a file from its copies. Without it, copies of a data folder are not recognized, so a disk that
    /// wraps another must pass the call on.
    fn file_id(&self, _name: &str) -> io::Result<Option<FileId>> {
        Ok(None)
    }
}

/// Stays the same when a file is written or renamed, and differs in a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct FileId {
    inode: u64,
    created: Option<Duration>,
}

impl FileId {
    /// `created` is the time since the epoch, if the file system reports it.
    pub fn new(inode: u64, created: Option<Duration>) -> Self {
        Self { inode, created }
    }

    /// Some volumes number their inodes anew at each mount, so these count only without creation times.
    pub(crate) fn compare(self, other: Self) -> Origin {
        match self.created.zip(other.created) {
            Some((one, other)) if one != other => Origin::Copy,
            None if self.inode != other.inode => Origin::PossibleCopy,
            Some(_) | None => Origin::Original,
        }
    }
}

/// Whether a file is the one that was recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Original,
    PossibleCopy,
    Copy,
}

/// An open file. It stays readable after it was removed or renamed.
pub trait DiskFile: Debug + Send {
    /// Writes all of `bytes`. A gap after the end of the file reads as zeros.
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Reads exactly `bytes.len()` bytes.
    ///
    /// # Errors
    /// `UnexpectedEof` if the file is too short.
    fn read_at(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()>;
    /// The file's length in bytes.
    fn size(&self) -> io::Result<u64>;
    /// Makes written data durable, with the metadata needed to read it back (fdatasync).
    ///
    /// After an error, data written since the last sync may be lost, although it can still be read.
    fn sync(&mut self) -> io::Result<()>;

    /// Writes zeros to a range, so that later writes there allocate no space.
    fn write_zeros(&mut self, from: u64, to: u64) -> io::Result<()> {
        let mut at = from;
        while at < to {
            let step = (to - at).min(ZEROS.len() as u64);
            self.write_at(at, &ZEROS[..usize::try_from(step).expect("at most 128 KiB")])?;
            at += step;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_creation_time_proves_a_copy() {
        let id = |inode, created: Option<u64>| FileId::new(inode, created.map(Duration::from_secs));
        for (found, origin) in [
            (id(2, Some(5)), Origin::Original),
            (id(1, None), Origin::Original),
            (id(2, None), Origin::PossibleCopy),
            (id(1, Some(6)), Origin::Copy),
        ] {
            assert_eq!(id(1, Some(5)).compare(found), origin, "{found:?}");
        }
    }
}
