//! openraft's conformance suite for storage, on the real disk and on the simulated one.

#![allow(clippy::unwrap_used, reason = "a test stops at the first surprise")]

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::StorageError;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft_rt::AsyncRuntime;

use super::applier::{Applier, Progress};
use super::log_storage::LogStorage;
use super::snapshot_storage::SnapshotStorage;
use super::state_machine::{Section, SectionInPieces, StateMachine};
use super::types::{Entry, LogId, TypeConfig, Vote};
use crate::Position;
use crate::files::testing::SimDisk;
use crate::files::{Disk, LogFiles, LogOptions, SnapshotStore, Spawn};
use crate::runtime::{Runtime, watch};

/// A state machine that counts entries. A count of zero has no section, because the suite passes snapshots from one
/// store to another without their sections.
#[derive(Default)]
struct Counter(u64);

impl StateMachine for Counter {
    type Snapshot = u64;
    type Decoded = u64;

    fn apply(&mut self, _at: Position, _entry: Bytes) -> Bytes {
        self.0 += 1;
        Bytes::new()
    }

    fn snapshot(&mut self) -> u64 {
        self.0
    }

    fn encode(snapshot: u64) -> Vec<SectionInPieces> {
        if snapshot == 0 {
            return Vec::new();
        }
        vec![Section::new(format!("count-{snapshot}"), move || snapshot.to_le_bytes().to_vec().into()).into()]
    }

    fn decode(mut sections: Vec<SectionInPieces>) -> io::Result<u64> {
        let Some(section) = sections.pop() else { return Ok(0) };
        Ok(u64::from_le_bytes(section.into_whole()?[..].try_into().unwrap()))
    }

    fn restore(&mut self, decoded: u64) {
        self.0 = decoded;
    }
}

/// The suite begins some logs at index 1. Raft never does, and [`LogStorage`] refuses it, so this adapter purges the
/// log up to there first.
struct FromAnywhere(LogStorage);

impl RaftLogStorage<TypeConfig> for FromAnywhere {
    type LogReader = LogStorage;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        self.0.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> LogStorage {
        self.0.get_log_reader().await
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.0.save_vote(vote).await
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let first = entries.first().map_or(0, |entry| entry.log_id.index);
        if self.0.is_new_log() && first > 0 {
            self.0.begin_at(first).await?;
        }
        self.0.append(entries, flushed).await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        self.0.truncate_after(last).await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.0.purge(upto).await
    }
}

fn build(disk: Arc<dyn Disk>, spawn: Spawn) -> (FromAnywhere, Applier) {
    let (snapshots, damage) = SnapshotStore::open(Arc::clone(&disk)).unwrap();
    assert_eq!(damage, None);
    let (files, _) = LogFiles::open(disk, LogOptions { id: 1, segment_bytes: 4096 }).unwrap();
    let (progress, _receiver) = watch::channel(Progress::default());
    let applier = Applier::new(
        Box::new(Counter::default()),
        None,
        [].into(),
        crate::Roster::default(),
        SnapshotStorage::new(snapshots, super::erased::DynMachine::decoder(&Counter::default()), Default::default())
            .unwrap(),
        progress,
    );
    (FromAnywhere(LogStorage::start(files, spawn).unwrap()), applier)
}

#[cfg(not(madsim))]
struct OnRealDisk;

#[cfg(not(madsim))]
impl StoreBuilder<TypeConfig, FromAnywhere, Applier, tempfile::TempDir> for OnRealDisk {
    async fn build(&self) -> Result<(tempfile::TempDir, FromAnywhere, Applier), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let (store, applier) = build(Arc::new(crate::files::RealDisk::open(dir.path()).unwrap()), Spawn::Thread);
        Ok((dir, store, applier))
    }
}

#[cfg(not(madsim))]
#[test]
fn passes_on_the_real_disk() {
    Runtime::new(2).block_on(Suite::test_all(OnRealDisk)).unwrap();
}

struct OnSimulatedDisk;

impl StoreBuilder<TypeConfig, FromAnywhere, Applier, ()> for OnSimulatedDisk {
    async fn build(&self) -> Result<((), FromAnywhere, Applier), StorageError<TypeConfig>> {
        let task = Spawn::Task { write: Duration::ZERO, sync: Duration::ZERO };
        let (store, applier) = build(Arc::new(SimDisk::new().mount()), task);
        Ok(((), store, applier))
    }
}

#[test]
fn passes_on_the_simulated_disk() {
    Runtime::new(2).block_on(Suite::test_all(OnSimulatedDisk)).unwrap();
}
