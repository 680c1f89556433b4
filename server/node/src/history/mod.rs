//! A node's history: a searchable sled database of ended transactions and of what operators have done, for people.
//!
//! ```text
//!   applied log entries ─▶ Queue (bounded) ─▶ writer thread ─▶ Store (sled) ◀─ searches
//!                             └─ full: drops transactions and records a gap
//! ```
//!
//! The node never waits for its history, and no decision depends on it. But if a restored database brings back a branch of
//! an expired transaction, the leader ends that branch as its history says.
//!
//! sled acknowledges a write before it is on disk, so a crash can lose the last records. The replicated log then delivers
//! them again, or the history records a gap.

mod packs;
mod queue;
mod store;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Semaphore, task::spawn_blocking, time::timeout};
use verdict_client::{AuditPage, AuditRecord, EndedTransaction, HistoryPage, HistoryQuery, LogTime, Xid};
use verdict_engine::{History, HistoryEntry, HistoryFilter, internal::DetailedPage};

use self::{
    queue::Queue,
    store::{Rows, Store},
};

/// How long a stopping node, or a snapshot, waits until the queue is written.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
const REOPEN_AFTER: Duration = Duration::from_secs(1);
/// How long a search waits for transactions that ended before it.
const WRITTEN_TIMEOUT: Duration = Duration::from_secs(1);

/// What a history keeps at most.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryLimits {
    /// From the end of a transaction, in log time.
    pub keep: Duration,
    pub rows: u64,
    /// Of all rows together. This bounds the memory too, which the capacity of sled's cache does not: sled evicts only after 64
    /// accesses to one of its 256 shards, so a search can load 16,000 pages first.
    pub bytes: u64,
}

impl Default for HistoryLimits {
    fn default() -> Self {
        Self { keep: Duration::from_secs(7 * 24 * 3_600), rows: 100_000, bytes: 64 << 20 }
    }
}

#[derive(Debug)]
pub(crate) struct SledHistory {
    shared: Arc<Shared>,
    writer: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Debug)]
struct Shared {
    queue: Queue,
    state: Mutex<State>,
    /// Why the writer has failed, until it works again.
    problem: Mutex<Option<String>>,
    /// Allows one search at a time, because a search may read the whole database.
    search: Arc<Semaphore>,
}

#[derive(Clone, Debug)]
enum State {
    Opening,
    Open(Rows),
    Failed(String),
}

impl SledHistory {
    /// Starts the writer thread, which opens or creates the database in `folder`. Does not wait for it.
    pub(crate) fn start(folder: PathBuf, limits: HistoryLimits) -> std::io::Result<Self> {
        let shared = Arc::new(Shared {
            queue: Queue::new(),
            state: Mutex::new(State::Opening),
            problem: Mutex::new(None),
            search: Arc::new(Semaphore::new(1)),
        });
        let in_writer = Arc::clone(&shared);
        let write = move || in_writer.keep_writing(&folder, limits);
        let writer = thread::Builder::new().name("history".to_owned()).spawn(write)?;
        Ok(Self { shared, writer: Mutex::new(Some(writer)) })
    }

    /// Writes the queue and closes the database.
    pub(crate) async fn stop(&self) {
        self.shared.queue.close();
        let Some(writer) = self.writer.lock().take() else { return };
        if timeout(STOP_TIMEOUT, spawn_blocking(|| writer.join())).await.is_err() {
            tracing::warn!("stopped before the history of ended transactions was written; the latest may be missing");
        }
    }
}

impl Shared {
    /// sled refuses all work after one error, as of a full disk, so the database is opened again until it works.
    fn keep_writing(&self, folder: &Path, limits: HistoryLimits) {
        loop {
            // sled panics on some kinds of damage.
            let problem = match catch_unwind(AssertUnwindSafe(|| self.write_until_closed(folder, limits))) {
                Ok(Ok(())) => break,
                Ok(Err(error)) => error.to_string(),
                Err(_) => "its database panicked".to_owned(),
            };
            if self.problem.lock().replace(problem.clone()).is_none() {
                tracing::error!(
                    folder = %folder.display(), problem,
                    "could not write the history of ended transactions, will retry"
                );
            }
            *self.state() = State::Failed(format!("{problem}; try again, or move the leadership"));
            if self.queue.is_closed() {
                break;
            }
            self.queue.begin_again();
            thread::sleep(REOPEN_AFTER);
        }
        *self.state() = State::Failed("it was closed; ask another node".to_owned());
    }

    fn write_until_closed(&self, folder: &Path, limits: HistoryLimits) -> Result<(), sled::Error> {
        let mut store = Store::open_or_recreate(folder, limits)?;
        if self.problem.lock().is_some() {
            // A database on a full disk may open. Its next error would lose what the queue has kept meanwhile.
            store.probe()?;
            self.problem.lock().take();
            tracing::info!("resumed the history of ended transactions");
        }
        *self.state() = State::Open(store.rows());
        while let Some(batch) = self.queue.take() {
            store.write(batch)?;
        }
        store.flush()
    }

    /// Reads the database on a thread of its own. An error has the reason, and what to do.
    async fn read<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl FnOnce(&Rows) -> Result<T, sled::Error> + Send + 'static,
    ) -> Result<T, String> {
        let shared = Arc::clone(self);
        let recorded = self.queue.recorded();
        let permit = Arc::clone(&self.search).acquire_owned().await;
        let rows = match self.state().clone() {
            State::Open(rows) => rows,
            State::Opening => return Err("it is still being opened; try again".to_owned()),
            State::Failed(reason) => return Err(reason),
        };
        let read = move || {
            // Held until the search ends, even if its caller has gone away.
            let _permit = permit;
            shared.queue.wait_until_written(recorded, WRITTEN_TIMEOUT);
            read(&rows)
        };
        match spawn_blocking(read).await {
            Ok(Ok(page)) => Ok(page),
            Ok(Err(error)) => Err(format!("it cannot be read: {error}; ask another node, or restart this one")),
            Err(_) => Err("its database panicked; ask another node, or restart this one".to_owned()),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl History for SledHistory {
    fn record(&self, index: u64, at: LogTime, ended: Vec<EndedTransaction>, actions: Vec<AuditRecord>) {
        self.shared.queue.record(index, at, ended, actions);
    }

    fn record_saga(&self, xid: Xid, details: Vec<u8>) {
        self.shared.queue.record_details(xid, details);
    }

    fn record_branches(&self, xid: Xid, details: Vec<u8>) {
        self.shared.queue.record_details(xid, details);
    }

    fn search_with_details(&self, query: HistoryQuery) -> BoxFuture<'_, Result<DetailedPage, String>> {
        Box::pin(self.shared.read(move |rows| rows.search_with_details(&query)))
    }

    fn find(&self, since: LogTime, wanted: HistoryFilter) -> BoxFuture<'_, Result<Option<HistoryEntry>, String>> {
        self.find_named(since, Vec::new(), wanted)
    }

    fn find_named(
        &self,
        since: LogTime,
        name: Vec<u8>,
        wanted: HistoryFilter,
    ) -> BoxFuture<'_, Result<Option<HistoryEntry>, String>> {
        Box::pin(self.shared.read(move |rows| rows.find(since, &name, &wanted)))
    }

    fn skip_to(&self, index: u64, at: LogTime, actions: Vec<AuditRecord>) {
        self.shared.queue.skip_to(index, at, actions);
    }

    fn flush(&self) {
        if self.problem().is_some() {
            return;
        }
        self.shared.queue.wait_until_written(self.shared.queue.recorded(), STOP_TIMEOUT);
        let State::Open(rows) = self.shared.state().clone() else { return };
        // The writer reports a database that fails.
        drop(catch_unwind(AssertUnwindSafe(|| rows.flush())));
        // Otherwise sled keeps the buffers of this thread's last 62 flushes, of 512 KiB each.
        sled::crossbeam_pin().flush();
    }

    fn problem(&self) -> Option<String> {
        self.shared.problem.lock().clone()
    }

    fn search(&self, query: HistoryQuery) -> BoxFuture<'_, Result<HistoryPage, String>> {
        Box::pin(self.shared.read(move |rows| rows.search(&query)))
    }

    fn audit(&self, before: u64, limit: usize) -> BoxFuture<'_, Result<AuditPage, String>> {
        Box::pin(self.shared.read(move |rows| rows.audit(before, limit)))
    }
}
