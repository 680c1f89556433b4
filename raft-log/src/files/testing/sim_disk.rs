//! A disk in memory that survives the processes that use it.
//!
//! ```text
//!   SimDisk ── mount() ──► Mount (a Disk), used by one process ──► crash(): the mount returns errors
//!      └ cached and durable content, for data and for file names
//! ```
//!
//! Guarantee: the same calls with the same random numbers give the same disk. After [`SimDisk::crash`] all synced data
//! is there, and a random selection of the unsynced sectors, lengths and names.

use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use rand::{Rng, RngExt};

use super::sim_state::{DiskEvent, DiskStats, State};
use crate::files::disk::{Disk, DiskFile, FileId};

/// A simulated disk. Clones share the same disk.
#[derive(Debug, Clone, Default)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

impl SimDisk {
    pub fn new() -> Self {
        Self::default()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Mounts the disk for a new process. Earlier mounts return errors from now on, as if their process had been
    /// killed: what they wrote stays, synced or not.
    pub fn mount(&self) -> Mount {
        let mut state = self.state();
        state.life += 1;
        state.log(DiskEvent::Mounted);
        Mount { disk: self.clone(), life: state.life }
    }

    /// Simulates a power failure: mounts return errors, and unsynced data is lost partly or completely, at random.
    pub fn crash(&self, rng: &mut impl Rng) {
        self.state().crash(rng);
    }

    /// After `skip` successful syncs, the next `count` syncs fail. The data that they did not write can be read until a
    /// crash, and is lost then.
    pub fn fail_syncs(&self, skip: u64, count: u64) {
        let mut state = self.state();
        state.failing_syncs = (skip, count);
    }

    /// Kills the process that has the disk mounted after this many more successful operations.
    pub fn die_after(&self, operations: Option<u64>) {
        self.state().operations_left = operations;
    }

    /// How many more bytes can be allocated; `None` for no limit.
    pub fn set_room(&self, room: Option<u64>) {
        self.state().room = room;
    }

    /// Flips one bit of a file, on the medium and in the cache.
    ///
    /// # Errors
    /// `NotFound` if the file does not exist.
    pub fn flip_bit(&self, name: &str, bit: u64) -> io::Result<()> {
        self.state().flip_bit(name, bit)
    }

    /// Flips a random bit of a random file, and returns which.
    pub fn flip_any_bit(&self, rng: &mut impl Rng) -> Option<(String, u64)> {
        let mut state = self.state();
        let files: Vec<(String, u64)> = state.sizes().into_iter().filter(|(_, size)| *size > 0).collect();
        if files.is_empty() {
            return None;
        }
        let (name, size) = files[rng.random_range(0..files.len())].clone();
        let bit = rng.random_range(0..size * 8);
        state.flip_bit(&name, bit).ok()?;
        Some((name, bit))
    }

    /// Replaces a file's content durably.
    pub fn put_file(&self, name: &str, content: &[u8]) {
        self.state().put_file(name, content);
    }

    /// A file's content as a process reads it.
    pub fn file(&self, name: &str) -> Option<Vec<u8>> {
        self.state().file(name)
    }

    /// Removes a file durably. Returns whether it existed.
    pub fn lose_file(&self, name: &str) -> bool {
        self.state().lose_file(name)
    }

    /// All files with their sizes, sorted by name.
    pub fn sizes(&self) -> Vec<(String, u64)> {
        self.state().sizes()
    }

    /// Counters since the disk was created.
    pub fn stats(&self) -> DiskStats {
        self.state().stats
    }

    /// Adds a note of the test to the trace, for example an acknowledgement.
    pub fn mark(&self, what: impl Into<String>) {
        self.state().log(DiskEvent::Mark(what.into()));
    }

    /// Starts recording a trace; see [`SimDisk::take_trace`].
    pub fn record_trace(&self) {
        self.state().trace.get_or_insert_default();
    }

    /// Returns the events since [`SimDisk::record_trace`] or the last call, oldest first.
    pub fn take_trace(&self) -> Vec<DiskEvent> {
        self.state().trace.as_mut().map(std::mem::take).unwrap_or_default()
    }
}

/// The disk as one process sees it.
#[derive(Debug, Clone)]
pub struct Mount {
    disk: SimDisk,
    life: u64,
}

impl Mount {
    fn with<T>(&self, act: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.disk.state();
        if state.life != self.life {
            return Err(io::Error::new(io::ErrorKind::BrokenPipe, "the process of this mount is dead"));
        }
        if let Some(left) = &mut state.operations_left {
            if *left == 0 {
                state.life += 1;
                state.operations_left = None;
                return Err(io::Error::new(io::ErrorKind::BrokenPipe, "the process of this mount died"));
            }
            *left -= 1;
        }
        act(&mut state)
    }
}

impl Disk for Mount {
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let inode = self.with(|state| Ok(state.create(name)))?;
        Ok(Box::new(SimFile { mount: self.clone(), inode }))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let inode = self.with(|state| state.lookup(name))?;
        Ok(Box::new(SimFile { mount: self.clone(), inode }))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.with(|state| state.remove(name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.with(|state| state.rename(from, to))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.with(|state| Ok(state.sizes().into_iter().map(|(name, _)| name).collect()))
    }

    fn file_id(&self, name: &str) -> io::Result<Option<FileId>> {
        let inode = self.with(|state| state.lookup(name))?;
        Ok(Some(FileId::new(inode, Some(std::time::Duration::from_secs(inode)))))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.with(State::sync_dir)
    }
}

#[derive(Debug)]
struct SimFile {
    mount: Mount,
    inode: u64,
}

impl DiskFile for SimFile {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.mount.with(|state| state.write(self.inode, offset, bytes))
    }

    fn read_at(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.mount.with(|state| state.read(self.inode, offset, bytes))
    }

    fn size(&self) -> io::Result<u64> {
        self.mount.with(|state| state.size(self.inode))
    }

    fn sync(&mut self) -> io::Result<()> {
        self.mount.with(|state| state.sync(self.inode))
    }
}
