//! openraft's log storage on top of this node's files: the log and the vote.
//!
//! Guarantee: an append is reported durable only after the sync that covers it, and a vote is saved only after
//! everything appended before it is durable, because one queue processes both in order. (openraft takes a saved vote as
//! proof that earlier appends are durable: see `docs/dev/decisions/0001-openraft.md`.) Truncations also wait for the
//! disk. A purge does not, unless the log must continue after it.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::{Mutex, MutexGuard};

use super::entry_codec;
use super::types::{Entry, LogId, TypeConfig, Vote};
use crate::files::{LogFiles, LogWriter, Record, Spawn, WriterOptions};

/// How many operations may wait for the disk. If there are more, Raft's own loop waits, and a leader whose loop waits
/// sends no heartbeats. So this is far more than the proposals that are in flight while one sync hangs.
const QUEUE: usize = 8192;
/// The largest total size of the entries in one message; it contains at least one entry.
const MESSAGE_BYTES: usize = 1 << 20;
/// The largest append to the files; larger ones are split.
const APPEND_BYTES: usize = 16 << 20;
/// The first byte of a stored vote and of a purge mark.
const VERSION: u8 = 1;

/// The log and the vote. Clones share the same files.
#[derive(Debug, Clone)]
pub(crate) struct LogStorage {
    pub(super) writer: LogWriter,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Clone, Copy, Default)]
struct State {
    vote: Option<Vote>,
    purged: Option<LogId>,
    last: Option<LogId>,
    /// The last durable entry.
    flushed: Option<LogId>,
    /// The size of the records at the start, plus all that were appended since.
    appended_bytes: u64,
}

impl LogStorage {
    /// Starts on opened files without damage.
    pub(crate) fn start(files: LogFiles, spawn: Spawn) -> io::Result<Self> {
        let vote = files.vote().filter(|vote| !vote.is_empty()).map(decode).transpose()?;
        let purged = files.log.purged().map(|purged| decode(&purged.mark)).transpose()?;
        let records = files.log.records();
        let appended_bytes = files.log.bytes();
        let last = match records.end.checked_sub(1).filter(|last| records.contains(last)) {
            None => purged,
            Some(last) => {
                let read = files.log.read(last..last + 1, usize::MAX)?;
                read.first().map(|record| entry_codec::decode_id(record.index, &record.body)).transpose()?
            }
        };
        let writer = LogWriter::start(files, spawn, WriterOptions { queue: QUEUE, ..WriterOptions::default() })?;
        Ok(Self { writer, state: Arc::new(Mutex::new(State { vote, purged, last, flushed: last, appended_bytes })) })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn vote(&self) -> Option<Vote> {
        self.state().vote
    }

    pub(crate) fn purged(&self) -> Option<LogId> {
        self.state().purged
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        self.state().last
    }

    pub(crate) fn flushed(&self) -> Option<LogId> {
        self.state().flushed
    }

    /// The size in bytes of the records at the start, plus all that were appended since. It never decreases.
    pub(crate) fn appended_bytes(&self) -> u64 {
        self.state().appended_bytes
    }

    /// Encoded records from index `from` on, as many as fit into one message.
    pub(crate) async fn read_encoded(&self, from: u64) -> io::Result<Vec<Record>> {
        self.records(from..u64::MAX, MESSAGE_BYTES).await
    }

    /// Reads records that are not purged: a purge may not have reached the files yet.
    async fn records(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<Record>> {
        let first = self.purged().map_or(0, |purged| purged.index + 1);
        Ok(self.writer.read(range.start.max(first)..range.end, max_bytes).await?)
    }

    /// Removes all entries.
    pub(crate) async fn remove_all(&mut self) -> io::Result<()> {
        let purged = self.purged();
        self.truncate_after(purged).await
    }

    /// Continues the log after `last`, which a snapshot covers.
    pub(crate) async fn continue_after(&mut self, last: LogId) -> io::Result<()> {
        if self.purged() < Some(last) { self.purge(last).await } else { Ok(()) }
    }

    /// Appends records that a peer encoded; durable on return.
    pub(crate) async fn append_encoded(&mut self, records: Vec<Record>) -> io::Result<()> {
        let Some(last) = records.last() else { return Ok(()) };
        let last = entry_codec::decode_id(last.index, &last.body)?;
        let (flushed, durable) = tokio::sync::oneshot::channel();
        self.writer.append(records, Box::new(move |done| drop(flushed.send(done)))).await?;
        durable.await.map_err(io::Error::other)??;
        let mut state = self.state();
        (state.last, state.flushed) = (Some(last), Some(last));
        Ok(())
    }

    /// Purges the files; durable on return. Only then the purged entries count as durable: on a slow disk a leader may
    /// purge entries that the other nodes have written and it has not.
    async fn purge_files(&self, up_to: LogId, mark: Bytes) -> io::Result<()> {
        self.writer.purge_up_to(up_to.index, mark).await?;
        let mut state = self.state();
        state.flushed = state.flushed.max(Some(up_to));
        Ok(())
    }

    /// Stores a vote; durable on return.
    pub(crate) async fn store_vote(&mut self, vote: Vote) -> io::Result<()> {
        self.save_vote(&vote).await
    }

    /// Deletes the vote; durable on return. A node without one copies everything from the others before it joins.
    pub(crate) async fn delete_vote(&mut self) -> io::Result<()> {
        self.writer.save_vote(Bytes::new()).await?;
        self.state().vote = None;
        Ok(())
    }

    /// Completes what is queued and closes the files.
    pub(crate) async fn close(&self) {
        self.writer.close().await;
    }

    async fn read(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let end = range.end.min(self.writer.records().end);
        let records = self.records(range, max_bytes).await?;
        // After a failure the files may end before entries that were queued. That is not the end of the log, and an
        // omitted entry must not be taken for applied.
        if let Some(failure) = self.writer.failure()
            && records.last().map_or(0, |last| last.index + 1) < end
        {
            return Err(failure.into());
        }
        records.iter().map(|record| entry_codec::decode(record.index, &record.body)).collect()
    }
}

/// Only for openraft's conformance suite.
#[cfg(test)]
impl LogStorage {
    pub(super) fn is_new_log(&self) -> bool {
        self.state().last.is_none()
    }

    pub(super) async fn begin_at(&self, first: u64) -> io::Result<()> {
        Ok(self.writer.purge_up_to(first - 1, Bytes::new()).await?)
    }
}

/// Encodes a vote or a purge mark.
pub(crate) fn encode<T: serde::Serialize>(value: &T) -> io::Result<Bytes> {
    Ok(postcard::to_vec(&(VERSION, value)).map_err(io::Error::other)?.into())
}

pub(crate) fn decode<T: serde::de::DeserializeOwned>(bytes: &Bytes) -> io::Result<T> {
    match bytes.split_first() {
        Some((&VERSION, rest)) => postcard::from_bytes(rest).map_err(io::Error::other),
        Some((other, _)) => Err(io::Error::new(
            io::ErrorKind::Unsupported,
            format!(
                "a vote or purge mark has format version {other}, but this program reads only version {VERSION}: run \
                 the program that wrote it"
            ),
        )),
        None => Err(io::Error::new(io::ErrorKind::InvalidData, "a vote or purge mark is empty")),
    }
}

impl RaftLogReader<TypeConfig> for LogStorage {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> Result<Vec<Entry>, io::Error> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        self.read(start..end, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(start..end, MESSAGE_BYTES).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.vote())
    }
}

impl RaftLogStorage<TypeConfig> for LogStorage {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = *self.state();
        Ok(LogState { last_purged_log_id: state.purged, last_log_id: state.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.writer.save_vote(encode(vote)?).await?;
        self.state().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let mut buffer = BytesMut::new();
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut total = 0;
        let mut last = None;
        for entry in entries {
            let size = entry_codec::size(&entry);
            if bytes + size > APPEND_BYTES && !records.is_empty() {
                // The callback of the last piece covers all of them: they become durable in order, or not at all after
                // a failure.
                self.writer.append(std::mem::take(&mut records), Box::new(|_earlier| {})).await?;
                bytes = 0;
            }
            bytes += size;
            total += size as u64;
            entry_codec::encode(&entry, &mut buffer)?;
            records.push(Record { index: entry.log_id.index, body: buffer.split().freeze() });
            last = Some(entry.log_id);
        }
        let state = Arc::clone(&self.state);
        let on_flushed = move |done: io::Result<()>| {
            if done.is_ok() {
                let mut state = state.lock();
                state.flushed = last.or(state.flushed);
            }
            flushed.io_completed(done);
        };
        let result = self.writer.append(records, Box::new(on_flushed)).await;
        if result.is_ok() && last.is_some() {
            let mut state = self.state();
            state.last = last;
            state.appended_bytes += total;
        }
        Ok(result?)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let end = self.state().last.map(|last| last.index);
        if last.map(|last| last.index) >= end {
            return Ok(());
        }
        self.writer.truncate_after(last.map(|last| last.index)).await?;
        let mut state = self.state();
        (state.last, state.flushed) = (last, state.flushed.min(last));
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        let beyond = {
            let mut state = self.state();
            state.purged = state.purged.max(Some(upto));
            let beyond = state.last < Some(upto);
            state.last = state.last.max(Some(upto));
            beyond
        };
        let mark = encode(&upto)?;
        let store = self.clone();
        if beyond {
            // The next append follows the purged entry, so the files must record the purge first.
            store.purge_files(upto, mark).await?;
        } else {
            // Nothing depends on its completion. A failure stops the writer, and with it the replica.
            drop(tokio::spawn(async move {
                if let Err(error) = store.purge_files(upto, mark).await {
                    tracing::error!(%error, "purging the log failed");
                }
            }));
        }
        Ok(())
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use std::time::Duration;

    use openraft::entry::RaftEntry;

    use super::super::types::{LeaderId, Payload};
    use super::*;
    use crate::files::{LogOptions, testing::SimDisk};

    fn records(range: Range<u64>) -> Vec<Record> {
        let entry = |index| Entry::new(LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index }, Payload::Blank);
        let encoded = |index| {
            let mut bytes = BytesMut::new();
            entry_codec::encode(&entry(index), &mut bytes).unwrap();
            Record::new(index, bytes)
        };
        range.map(encoded).collect()
    }

    fn start(disk: &SimDisk) -> LogStorage {
        let (files, _) = LogFiles::open(Arc::new(disk.mount()), LogOptions::default()).unwrap();
        LogStorage::start(files, Spawn::Task { write: Duration::ZERO, sync: Duration::ZERO }).unwrap()
    }

    /// Other nodes believe what a leader reports as durable, and refuse a node that has lost it.
    #[tokio::test]
    async fn a_purge_does_not_make_entries_durable_before_the_files_are_purged() {
        let disk = SimDisk::new();
        let mut store = start(&disk);
        store.append_encoded(records(0..3)).await.unwrap();
        let id = |index| LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index };
        disk.fail_syncs(0, 1);
        let entries = (3..6).map(|index| Entry::new(id(index), Payload::Blank));
        store.append(entries, IOFlushed::noop()).await.unwrap();
        store.purge(id(4)).await.unwrap();
        assert_eq!((store.last(), store.flushed()), (Some(id(5)), Some(id(2))));
        store.close().await;
        assert_eq!(store.flushed(), Some(id(2)));
    }

    #[tokio::test]
    async fn a_read_beyond_a_failed_append_is_an_error() {
        let disk = SimDisk::new();
        let mut store = start(&disk);
        store.append_encoded(records(0..3)).await.unwrap();
        store.close().await;
        // These entries are read from the disk, not from memory.
        let mut store = start(&disk);
        disk.fail_syncs(0, 1);
        store.append_encoded(records(3..4)).await.unwrap_err();
        store.try_get_log_entries(1..4).await.unwrap_err();
        assert_eq!(store.try_get_log_entries(1..3).await.unwrap().len(), 2);
    }
}
