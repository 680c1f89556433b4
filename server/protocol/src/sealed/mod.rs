//! Keys and outcomes on disk. From version 6, a bucket that is full or whose time has passed is *sealed*.
//!
//! ```text
//!   growing ── apply ──▶ sealed, in memory ── a snapshot stores it ──▶ a table on disk ── expires with its bucket's number
//! ```
//!
//! All nodes seal at the same entries. Where a sealed bucket lies is each node's own affair, and changes no answer: a lookup
//! reads the block that it needs, unless a [`Prefetch`] holds it. If that fails, the lookup finds nothing, and the ledger
//! keeps the error. A node, whose sources can fail, must call [`finish_reads`] before any use of a result.

mod index;
mod lookup;
mod source;
mod table;
mod unloading;

use std::{collections::BTreeMap, fmt, io, sync::Arc};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use self::{index::Index, lookup::Reads, table::Table};
pub(crate) use self::{index::PREFIX_BYTES, lookup::Place, table::AnyTable};
pub use self::{
    lookup::{CACHED_BLOCKS, Prefetch, finish_reads},
    source::Source,
    unloading::{Unloading, check_table, has_expired_tables, is_table},
};

/// Nodes compare their sections, so a change needs a new cluster version. The simulation has tiny ones.
pub(crate) const FULL_BUCKET: usize = if cfg!(madsim) { 16 } else { 1 << 15 };

impl crate::Ledger {
    pub(crate) fn seal_buckets(&mut self) {
        if self.version >= crate::ClusterVersion::V6 {
            self.outcomes.seal(self.at, self.index, &self.settings.rules);
            self.keys.seal(self.at, self.index, &self.settings.rules);
        }
    }
}

/// A bucket in memory.
pub(crate) trait Sealable: Send + Sync + Sized + 'static {
    /// The names of its sections begin with this.
    const NAME: &str;
    /// With this many records it is sealed.
    const FULL: usize;
    type Key: Copy + Ord + Serialize + DeserializeOwned + Send + Sync;
    type Value: Serialize + DeserializeOwned + Send + Sync;

    fn count(&self) -> usize;
    fn records(&self) -> table::Block<Self>;

    fn count_by_tenant(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }

    /// What the index has of a key.
    fn prefix(_: &Self::Key) -> &[u8] {
        &[]
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct TableId {
    bucket: u64,
    /// Of the entry that sealed it.
    index: u64,
}

impl TableId {
    /// It has no cluster version, because a table is never written again.
    fn name<B: Sealable>(self) -> String {
        format!("{}{}-{}", B::NAME, self.bucket, self.index)
    }

    fn parse<B: Sealable>(name: &str) -> Option<Self> {
        let (bucket, index) = name.strip_prefix(B::NAME)?.split_once('-')?;
        Some(Self { bucket: bucket.parse().ok()?, index: index.parse().ok()? })
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Counts {
    all: usize,
    pub(crate) tenants: BTreeMap<String, u64>,
}

#[derive(Clone)]
enum Body<B: Sealable> {
    Memory(Arc<InMemory<B>>),
    Stored(Arc<Table<B>>),
}

struct InMemory<B> {
    id: TableId,
    counts: Counts,
    bucket: Arc<B>,
}

impl<B: Sealable> AnyTable for InMemory<B> {
    fn digest(&self) -> [u8; 32] {
        let source: Arc<dyn Source> = Arc::new(table::encode(self.id, &self.counts, &*self.bucket));
        Table::<B>::open(self.id, &source).expect("it was just encoded").digest()
    }

    fn read_whole(&self) -> io::Result<Bytes> {
        Ok(table::encode(self.id, &self.counts, &*self.bucket))
    }
}

impl<B: Sealable> Body<B> {
    fn counts(&self) -> &Counts {
        match self {
            Self::Memory(sealed) => &sealed.counts,
            Self::Stored(table) => table.counts(),
        }
    }

    fn table(&self) -> Arc<dyn AnyTable> {
        match self {
            Self::Memory(sealed) => Arc::clone(sealed) as _,
            Self::Stored(table) => Arc::clone(table) as _,
        }
    }
}

/// The sealed buckets of one kind.
#[derive(Clone)]
pub(crate) struct Sealed<B: Sealable> {
    tables: BTreeMap<TableId, Body<B>>,
    len: usize,
    /// Empty for outcomes: few tables overlap in the times of their xids.
    index: Index,
    reads: Reads<B>,
}

impl<B: Sealable> Sealed<B> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn counts(&self) -> impl Iterator<Item = &Counts> {
        self.tables.values().map(Body::counts)
    }

    /// Takes the buckets that are full, or before the `present` one.
    pub(crate) fn seal(&mut self, growing: &mut BTreeMap<u64, Arc<B>>, present: u64, index: u64) {
        for (number, bucket) in growing.extract_if(.., |number, it| *number < present || it.count() >= B::FULL) {
            let id = TableId { bucket: number, index };
            let counts = Counts { all: bucket.count(), tenants: bucket.count_by_tenant() };
            self.insert(id, Body::Memory(Arc::new(InMemory { id, counts, bucket })));
        }
    }

    fn insert(&mut self, id: TableId, body: Body<B>) {
        self.len += body.counts().all;
        self.tables.insert(id, body);
    }

    pub(crate) fn has_before(&self, bucket: u64) -> bool {
        self.tables.first_key_value().is_some_and(|(id, _)| id.bucket < bucket)
    }

    /// Returns the counts of the dropped tables.
    pub(crate) fn forget_before(&mut self, bucket: u64) -> Vec<Counts> {
        if !self.has_before(bucket) {
            return Vec::new();
        }
        self.index.forget_before(bucket);
        let dropped = self.tables.extract_if(..TableId { bucket, index: 0 }, |_, _| true);
        dropped.map(|(_, body)| body.counts().clone()).inspect(|counts| self.len -= counts.all).collect()
    }

    pub(crate) fn sections(&self) -> impl Iterator<Item = (String, Arc<dyn AnyTable>)> {
        self.tables.iter().map(|(id, body)| (id.name::<B>(), body.table()))
    }

    /// Adds a section of a snapshot, if it is of this kind.
    pub(crate) fn open(&mut self, name: &str, source: &Arc<dyn Source>) -> io::Result<()> {
        if let Some(id) = TableId::parse::<B>(name) {
            self.insert(id, Body::Stored(Arc::new(Table::open(id, source)?)));
        }
        Ok(())
    }
}

impl<B: Sealable> Default for Sealed<B> {
    fn default() -> Self {
        Self { tables: BTreeMap::new(), len: 0, index: Index::default(), reads: Reads::default() }
    }
}

/// Only what is the same on all nodes.
impl<B: Sealable> fmt::Debug for Sealed<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.sections().map(|(name, table)| (name, hex::encode(table.digest())))).finish()
    }
}
