//! A node's disk, observed. Some seeded bugs make it lie about syncs.

use std::{
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use verdict_raft_log::files::{Disk, DiskFile, testing::Mount};

use crate::{
    flaws::Flaw,
    history::{EventKind, History},
    logs::{self, LogObserver},
    plan::{Host, Moment},
    situations, tables,
};

/// The disk as one process of a node uses it.
#[derive(Clone, Debug)]
pub(super) struct WatchedDisk {
    pub mount: Mount,
    pub node: u64,
    pub history: History,
    pub flaw: Option<Flaw>,
    pub log_observer: LogObserver,
    /// Whether this process has had an error of a log or ballot file.
    pub failed: Arc<AtomicBool>,
}

#[derive(Debug)]
struct WatchedFile {
    file: Box<dyn DiskFile>,
    disk: WatchedDisk,
    name: String,
    /// Whether the file existed before: then writing zeros truncates a torn write.
    reopened: bool,
    /// Whether a sync has been reported and not done.
    owed: bool,
}

impl WatchedDisk {
    fn watch(&self, file: Box<dyn DiskFile>, name: &str, reopened: bool) -> Box<dyn DiskFile> {
        Box::new(WatchedFile { file, disk: self.clone(), name: name.to_owned(), reopened, owed: false })
    }
}

impl WatchedFile {
    fn note(&self, text: fmt::Arguments<'_>) {
        self.disk.history.note(Host::Node(self.disk.node), text);
    }
}

impl WatchedFile {
    /// Whether acknowledgements depend on this file.
    fn is_log_or_ballot(&self) -> bool {
        logs::is_segment(&self.name) || self.name.starts_with("ballot")
    }

    /// Records an error. Errors of a dead process's files do not count.
    fn record_error<T>(&self, done: &io::Result<T>) {
        let Err(error) = done else { return };
        if self.is_log_or_ballot() && error.kind() != io::ErrorKind::BrokenPipe {
            self.disk.failed.store(true, Ordering::Relaxed);
            let (file, error) = (self.name.clone(), error.to_string());
            self.disk.history.record(Host::Node(self.disk.node), EventKind::DiskFailed { file, error });
        }
    }
}

impl Disk for WatchedDisk {
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(self.watch(self.mount.create(name)?, name, false))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(self.watch(self.mount.open(name)?, name, true))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.mount.remove(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.mount.rename(from, to)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.mount.list()
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.mount.sync_dir()
    }
}

impl DiskFile for WatchedFile {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if std::mem::take(&mut self.owed) {
            self.file.sync()?;
        }
        let written = self.file.write_at(offset, bytes);
        self.record_error(&written);
        written?;
        self.note(format_args!("writes {} bytes at {offset} of {}", bytes.len(), self.name));
        if logs::is_segment(&self.name) {
            self.disk.log_observer.record_write(self.disk.node, &self.name, bytes);
            self.disk.history.announce(Moment::EntryWritten);
        }
        Ok(())
    }

    fn read_at(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        if tables::is_table(&self.name) && offset > tables::HEAD_START as u64 {
            // The prefixes of keys never end a file.
            let is_last_block = offset + bytes.len() as u64 == self.file.size()?;
            let read = if self.name.contains("keys") {
                is_last_block.then_some(situations::KEYS_READ)
            } else {
                Some(situations::TABLE_READ)
            };
            read.into_iter()
                .for_each(|read| self.disk.history.record(Host::Node(self.disk.node), EventKind::Reached(read)));
        }
        self.file.read_at(offset, bytes)
    }

    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn sync(&mut self) -> io::Result<()> {
        let (segment, ballot) = (logs::is_segment(&self.name), self.name.starts_with("ballot"));
        let synced = match self.disk.flaw {
            Some(Flaw::BallotNotSynced) if ballot => Ok(()),
            Some(Flaw::LogNotSynced) if segment => Ok(()),
            Some(Flaw::FlushEarly) if segment || ballot => {
                self.owed = true;
                Ok(())
            }
            _ => {
                let done = self.file.sync();
                if done.is_ok() && self.is_log_or_ballot() {
                    self.disk.log_observer.record_sync(self.disk.node, &self.name);
                    self.disk.history.announce(if ballot { Moment::BallotSynced } else { Moment::EntrySynced });
                    if self.disk.failed.load(Ordering::Relaxed) {
                        let what = EventKind::AfterDiskFailed(format!("syncs {}", self.name));
                        self.disk.history.record(Host::Node(self.disk.node), what);
                    }
                }
                self.record_error(&done);
                done
            }
        };
        match &synced {
            Ok(()) => self.note(format_args!("syncs {}", self.name)),
            Err(error) => self.note(format_args!("fails to sync {}: {error}", self.name)),
        }
        if self.disk.flaw == Some(Flaw::SyncErrorIgnored) { Ok(()) } else { synced }
    }

    fn write_zeros(&mut self, from: u64, to: u64) -> io::Result<()> {
        if self.reopened && logs::is_segment(&self.name) {
            let end = self.file.size()?.min(to);
            let mut there = vec![0; usize::try_from(end.saturating_sub(from)).map_err(io::Error::other)?];
            self.file.read_at(from, &mut there)?;
            if let Some(last) = there.iter().rposition(|byte| *byte != 0) {
                let torn = EventKind::TornTail { file: self.name.clone(), bytes: last as u64 + 1 };
                self.disk.history.record(Host::Node(self.disk.node), torn);
            }
        }
        self.file.write_zeros(from, to)
    }
}
