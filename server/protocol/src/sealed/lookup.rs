//! Finds records in sealed buckets, and reads their blocks ahead of time.

use std::{
    any::Any,
    fmt, io, mem,
    ops::Bound::{Excluded, Included, Unbounded},
    panic::AssertUnwindSafe,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use elsa::sync::FrozenBTreeMap;

use super::{Body, Sealable, Sealed, TableId, table::Block};
use crate::{Command, Key, Ledger, Xid};

/// Blocks of one kind that stay in memory after their use, by default.
pub const CACHED_BLOCKS: usize = 32;

type BlockId = (TableId, usize);

/// The traces of lookups. A copy of the ledger has none.
pub(super) struct Reads<B: Sealable> {
    /// Callers borrow records from these.
    lent: AssertUnwindSafe<FrozenBTreeMap<BlockId, Arc<Block<B>>>>,
    /// Whether the other fields may have changed. Most lookups need no block.
    is_used: AtomicBool,
    unprepared: AtomicUsize,
    failure: OnceLock<String>,
}

impl<B: Sealable> Default for Reads<B> {
    fn default() -> Self {
        Self {
            lent: AssertUnwindSafe(FrozenBTreeMap::new()),
            is_used: false.into(),
            unprepared: 0.into(),
            failure: OnceLock::new(),
        }
    }
}

impl<B: Sealable> Clone for Reads<B> {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl<B: Sealable> Reads<B> {
    fn finish(&mut self, cached_blocks: usize) -> io::Result<usize> {
        if !mem::take(self.is_used.get_mut()) {
            return Ok(0);
        }
        if self.lent.len() > cached_blocks {
            *self.lent = FrozenBTreeMap::new();
        }
        let unprepared = mem::take(self.unprepared.get_mut());
        self.failure.take().map_or(Ok(unprepared), |why| Err(io::Error::other(why)))
    }
}

/// Returns how many blocks the lookups since the last call had to read themselves. At most `cached_blocks` of each
/// kind stay in memory.
///
/// # Errors
/// If one could not be read. Whatever was computed since the last call is then void.
pub fn finish_reads(ledger: &mut Ledger, cached_blocks: usize) -> io::Result<usize> {
    let keys = ledger.keys.sealed.reads.finish(cached_blocks);
    let outcomes = ledger.outcomes.sealed.reads.finish(cached_blocks);
    Ok(keys? + outcomes?)
}

/// Where a lookup may find its record.
pub(crate) enum Place<'a, B: Sealable> {
    Bucket(&'a B),
    Record(&'a B::Value),
}

fn search<'a, B: Sealable>(block: &'a Block<B>, key: &B::Key) -> Option<&'a B::Value> {
    block.binary_search_by_key(key, |(key, _)| *key).ok().map(|place| &block[place].1)
}

impl<B: Sealable> Sealed<B> {
    pub(crate) fn ends_before(&self, bucket: u64) -> bool {
        self.tables.last_key_value().is_none_or(|(id, _)| id.bucket < bucket)
    }

    /// Searches from the bucket `first` on. With a prefetch nothing is read: it notes the blocks that are missing.
    pub(crate) fn places<'a>(
        &'a self,
        key: B::Key,
        first: u64,
        mut prefetch: Option<&mut Prefetch>,
    ) -> impl Iterator<Item = Place<'a, B>> {
        let listed = self.index.find(B::prefix(&key)).filter_map(|id| self.tables.get_key_value(&id));
        let from = self.index.last.map_or(Included(TableId { bucket: first, index: 0 }), Excluded);
        listed.chain(self.tables.range((from, Unbounded))).filter_map(move |(id, body)| {
            let table = match body {
                Body::Memory(sealed) => return Some(Place::Bucket(&*sealed.bucket)),
                Body::Stored(table) => table,
            };
            let number = table.block_of(&key)?;
            self.reads.is_used.store(true, Ordering::Relaxed);
            let block = match (table.held_block(number), &mut prefetch) {
                (Some(block), None) => block,
                (Some(block), Some(prefetch)) => {
                    prefetch.held.push(Arc::clone(&block) as _);
                    block
                }
                (None, Some(prefetch)) => {
                    let table = Arc::clone(table);
                    prefetch.missing.push(Box::new(move || Ok(table.read_block(number)?)));
                    return None;
                }
                (None, None) => {
                    self.reads.unprepared.fetch_add(1, Ordering::Relaxed);
                    table.read_block(number).map_err(|error| self.reads.failure.set(error.to_string())).ok()?
                }
            };
            search::<B>(self.reads.lent.insert((*id, number), block), &key).map(Place::Record)
        })
    }
}

type Held = Arc<dyn Any + Send + Sync>;

/// Holds blocks in memory, so that lookups do not wait for the disk.
///
/// Add what will be looked up, [read](Self::read) what is missing, and repeat both until nothing is: a key leads to its
/// holder, and buckets may leave memory meanwhile.
#[derive(Default)]
pub struct Prefetch {
    held: Vec<Held>,
    missing: Vec<Box<dyn FnOnce() -> io::Result<Held> + Send + Sync>>,
}

impl Prefetch {
    /// Also for an open transaction, which may end before the lookup.
    fn add_xid(&mut self, ledger: &Ledger, xid: Xid) {
        ledger.outcomes.find_sealed(xid, ledger.rules(), Some(self));
    }

    fn add_key(&mut self, ledger: &Ledger, key: &Key) {
        if let Some((holder, _)) = ledger.keys.find(key, Some(self)) {
            self.add_xid(ledger, holder);
        }
    }

    pub fn add_command(&mut self, ledger: &Ledger, command: &Command) {
        let (xid, key) = match command {
            Command::Begin { xid, key, .. } => (xid, key.as_ref()),
            Command::Submit { xid, plan, .. } => (xid, plan.key.as_ref()),
            Command::Thaw(thaw) => (&thaw.xid, thaw.key.as_ref()),
            Command::Enlist { xid, .. }
            | Command::Prepare { xid, .. }
            | Command::Abort { xid, .. }
            | Command::CheckOrigins { xid, .. }
            | Command::PresumeAbort { xid }
            | Command::Resolve { xid, .. }
            | Command::Forget { xid, .. }
            | Command::Remark { xid, .. } => (xid, None),
            Command::Vote { branch, .. } | Command::Conclude { branch, .. } | Command::AbortAbandoned { branch } => {
                (&branch.xid, None)
            }
            Command::Settled { items } => return items.iter().for_each(|item| self.add_xid(ledger, item.branch.xid)),
            Command::RecordLoss(record) => return record.xids().into_iter().for_each(|xid| self.add_xid(ledger, xid)),
            Command::InitCluster { .. }
            | Command::OpenSession { .. }
            | Command::RecordClockOffset { .. }
            | Command::ChangeSettings { .. }
            | Command::Audit { .. }
            | Command::RecordIdentity { .. }
            | Command::RecordServer(_)
            | Command::AdvanceRestore { .. }
            | Command::SetVersion { .. } => return,
        };
        self.add(ledger, Some(*xid), key);
    }

    pub fn add(&mut self, ledger: &Ledger, xid: Option<Xid>, key: Option<&Key>) {
        xid.into_iter().for_each(|xid| self.add_xid(ledger, xid));
        key.into_iter().for_each(|key| self.add_key(ledger, key));
    }

    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.missing.is_empty()
    }

    /// Blocks the thread.
    ///
    /// # Errors
    /// If a block cannot be read.
    pub fn read(mut self) -> io::Result<Self> {
        for read in self.missing.drain(..) {
            self.held.push(read()?);
        }
        Ok(self)
    }
}

impl fmt::Debug for Prefetch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Prefetch").field("held", &self.held.len()).field("missing", &self.missing.len()).finish()
    }
}
