//! The disk interface on top of a directory of the operating system.
//!
//! ```text
//!   data directory/
//!     lock     locked while a process uses the directory
//!     …        all other files
//! ```
//!
//! Guarantee: two processes never use a directory at the same time. Only its owner can read its files, because they
//! contain payloads and the secret from which credentials are derived.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use super::disk::{Disk, DiskFile, FileId};

const LOCK: &str = "lock";

/// Access for the owner only.
const DIRECTORY_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// A directory of the operating system, locked against other processes.
#[derive(Debug)]
pub struct RealDisk {
    root: PathBuf,
    dir: File,
    /// Closing this file releases the lock.
    _lock: File,
}

impl RealDisk {
    /// Opens and locks a directory; creates it if necessary.
    ///
    /// # Errors
    /// `WouldBlock` if another process uses it.
    pub fn open(root: impl Into<PathBuf>) -> io::Result<Self> {
        let root = root.into();
        if !root.is_dir() {
            DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(&root)?;
            if let Some(parent) = root.canonicalize()?.parent() {
                File::open(parent)?.sync_all()?;
            }
        }
        let lock = OpenOptions::new().create(true).truncate(false).write(true).mode(FILE_MODE).open(root.join(LOCK))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::new(
                    io::ErrorKind::WouldBlock,
                    format!(
                        "{} is in use by another process: stop it, or choose another data directory",
                        root.display()
                    ),
                ));
            }
            Err(TryLockError::Error(error)) => return Err(error),
        }
        restrict(&root)?;
        Ok(Self { dir: File::open(&root)?, root, _lock: lock })
    }

    pub fn path(&self) -> &Path {
        &self.root
    }
}

/// Removes all permissions of the group and of others, from the directory and its files.
fn restrict(root: &Path) -> io::Result<()> {
    let restrict = |path: &Path, mode: u32| {
        let now = fs::metadata(path)?.permissions().mode();
        if now & 0o077 != 0 { fs::set_permissions(path, Permissions::from_mode(mode)) } else { Ok(()) }
    };
    restrict(root, DIRECTORY_MODE)?;
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            restrict(&entry.path(), FILE_MODE)?;
        }
    }
    Ok(())
}

impl Disk for RealDisk {
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.create(true).truncate(true).read(true).write(true).mode(FILE_MODE);
        Ok(Box::new(RealFile(options.open(self.root.join(name))?)))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).open(self.root.join(name))?;
        Ok(Box::new(RealFile(file)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.root.join(name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.root.join(from), self.root.join(to))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.root)? {
            let entry = entry?;
            if let Ok(name) = entry.file_name().into_string()
                && name != LOCK
                && entry.file_type()?.is_file()
            {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.dir.sync_all()
    }

    fn file_id(&self, name: &str) -> io::Result<Option<FileId>> {
        let metadata = fs::metadata(self.root.join(name))?;
        let created = metadata.created().ok().and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok());
        Ok(Some(FileId::new(metadata.ino(), created.filter(|since| !since.is_zero()))))
    }
}

#[derive(Debug)]
struct RealFile(File);

impl DiskFile for RealFile {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn read_at(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(bytes, offset)
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.0.sync_data()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
    use super::*;

    #[test]
    fn a_directory_is_held_by_one_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("data");
        let first = RealDisk::open(&root).unwrap();
        let second = RealDisk::open(&root).unwrap_err();
        assert_eq!(second.kind(), io::ErrorKind::WouldBlock);
        assert!(second.to_string().contains("in use by another process"));
        drop(first);
        RealDisk::open(&root).unwrap();
    }

    #[test]
    fn only_the_owner_can_read_a_directory_new_or_old() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("data");
        let modes = || {
            let paths = fs::read_dir(&root).unwrap().map(|entry| entry.unwrap().path());
            let mut modes: Vec<_> = paths
                .chain([root.clone()])
                .map(|path| fs::metadata(path).unwrap().permissions().mode() & 0o777)
                .collect();
            modes.sort_unstable();
            modes
        };
        let disk = RealDisk::open(&root).unwrap();
        disk.create("a").unwrap();
        assert_eq!(modes(), [0o600, 0o600, 0o700], "the lock, the file and the directory");
        drop(disk);

        for (name, mode) in [("", 0o755), ("a", 0o644), ("lock", 0o664)] {
            fs::set_permissions(root.join(name), Permissions::from_mode(mode)).unwrap();
        }
        RealDisk::open(&root).unwrap();
        assert_eq!(modes(), [0o600, 0o600, 0o700]);
    }

    #[test]
    fn files_are_written_listed_renamed_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path()).unwrap();
        let mut file = disk.create("b").unwrap();
        file.write_zeros(0, 300_000).unwrap();
        file.write_at(1000, b"xyz").unwrap();
        file.sync().unwrap();
        disk.rename("b", "c").unwrap();
        disk.create("a").unwrap();
        disk.sync_dir().unwrap();
        assert_eq!(disk.list().unwrap(), ["a", "c"]);
        let mut back = [0; 5];
        disk.open("c").unwrap().read_at(999, &mut back).unwrap();
        assert_eq!(&back, b"\0xyz\0");
        assert_eq!(file.size().unwrap(), 300_000);
        disk.remove("a").unwrap();
        assert_eq!(disk.open("a").unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
