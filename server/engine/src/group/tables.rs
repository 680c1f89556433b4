//! The ledger's tables on this node's disk: reading ahead, what follows from a failed read, and freeing memory and disk.
//!
//! ```text
//!   a block cannot be read …
//!   ahead of an entry             the entry waits for the repair
//!   ahead of a call, or in it     the call fails, and the client repeats it
//!   in apply or the coordinator   the node stops
//! ```

use std::{
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use tokio::time::{sleep, timeout};
use tracing::{debug, error, warn};
use verdict_protocol::{
    Command, Coordinator, Ledger, Prefetch, ProposalId, Source, Unloading, finish_reads, has_expired_tables,
};
use verdict_raft_log::{Replica, SectionFile, spawn_blocking};

use super::{Group, GroupState};

/// A node with little work takes a snapshot this long after it has sealed or dropped a bucket.
const SNAPSHOT_AFTER: Duration = Duration::from_secs(if cfg!(madsim) { 1 } else { 10 });
const READ_AGAIN_AFTER: Duration = Duration::from_millis(20);

#[derive(Debug)]
struct TableFile(SectionFile);

impl Source for TableFile {
    fn size(&self) -> u64 {
        self.0.size()
    }

    fn read(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        self.0.read(offset, length)
    }

    fn report_damage(&self) {
        self.0.report_damage();
    }
}

pub(crate) fn named_source(file: SectionFile) -> (String, Arc<dyn Source>) {
    (file.id().to_owned(), Arc::new(TableFile(file)))
}

impl Group {
    /// Reads what `add` names on a thread that may block. Keep the result until the last lookup.
    pub(crate) async fn prefetch(&self, add: impl Fn(&mut Prefetch, &Ledger)) -> io::Result<Prefetch> {
        let mut prefetch = Prefetch::default();
        loop {
            self.read(|ledger, _| add(&mut prefetch, ledger));
            if prefetch.is_complete() {
                return Ok(prefetch);
            }
            prefetch = spawn_blocking(move || prefetch.read()).await??;
        }
    }

    /// Fails only if the node has stopped.
    pub(super) async fn prefetch_entry(&self, commands: &[Command]) -> io::Result<Prefetch> {
        let add = |prefetch: &mut Prefetch, ledger: &Ledger| {
            commands.iter().for_each(|command| prefetch.add_command(ledger, command));
        };
        let mut prefetch = self.prefetch(add).await;
        while prefetch.is_err() {
            sleep(READ_AGAIN_AFTER).await;
            prefetch = self.prefetch(add).await;
            self.files.set_blocked(prefetch.is_err())?;
        }
        prefetch
    }

    pub(crate) fn set_cached_blocks(&self, blocks: usize) {
        self.lock().cached_blocks = blocks;
    }

    /// A reply is void if this has changed while it was computed.
    pub(crate) fn failed_reads(&self) -> u64 {
        self.failed_reads.load(Ordering::SeqCst)
    }

    /// Call it after lookups, before the lock is released. Returns how many blocks were not read ahead.
    pub(super) fn check_reads(&self, state: &mut GroupState) -> io::Result<usize> {
        finish_reads(&mut state.ledger, state.cached_blocks).inspect_err(|error| {
            self.failed_reads.fetch_add(1, Ordering::SeqCst);
            debug!(%error, "a lookup has failed");
        })
    }

    /// The ledger or the coordinator has taken a failed read for "not found". Nothing of that may leave this node.
    pub(super) fn break_down(&self, state: &mut GroupState, error: &io::Error) {
        error!(%error, "stopping this node: start it again, and it fetches the section from another one");
        (state.is_broken, state.coordinator) = (true, Coordinator::new());
        state.waiting.clear();
        state.proposals.clear();
        state.pause = None;
        self.broken.notify_one();
    }

    /// Tables expire only with an entry, and there may be no other: full disks refuse all work.
    fn propose_expiry(&self) {
        let mut state = self.lock();
        let now = state.now();
        if state.coordinator.leads() && has_expired_tables(&state.ledger, now) {
            state.propose(ProposalId(0), vec![Command::Settled { items: Vec::new() }]);
            self.proposals_added.notify_one();
        }
    }
}

pub(crate) async fn stop_when_broken(group: Arc<Group>, replica: Replica) {
    group.broken.notified().await;
    replica.stop().await;
}

/// Frees the memory of buckets that are stored, and the disk of those that have expired. Never returns.
pub(crate) async fn free_room(group: Arc<Group>, replica: Replica) {
    loop {
        let is_quiet = timeout(SNAPSHOT_AFTER, group.files.changed()).await.is_err();
        let shared = Arc::clone(&group);
        let unloading = spawn_blocking(move || {
            let mut unloading = shared.read(|ledger, _| Unloading::of(ledger));
            if let Err(error) = unloading.open(|name| Some(named_source(shared.files.get(name)?).1)) {
                warn!(%error, "keeping a sealed bucket in memory until its section is repaired");
            }
            unloading.finish(&mut shared.lock().ledger);
            is_quiet && unloading.names() != shared.files.ids()
        });
        if unloading.await.is_ok_and(|is_outdated| is_outdated) {
            replica.take_snapshot().await;
        }
        if is_quiet {
            group.propose_expiry();
        }
    }
}
