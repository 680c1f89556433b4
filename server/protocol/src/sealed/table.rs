//! The stored form of a sealed bucket.
//!
//! ```text
//!   format (1 byte) · length and CRC32C of the head (4 + 4) · postcard(head) · prefixes · postcard(block) …
//! ```
//!
//! Records are sorted. The head stays in memory, and has the first key, the place and the checksum of each block. So a
//! lookup reads one block, and checks it. The prefixes are the input of the [index](super::index).

use std::{
    collections::BTreeMap,
    io,
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use bytes::Bytes;
use crc32c::crc32c;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{Counts, Sealable, Source, TableId};
use crate::{ClusterVersion, formats::codec::decode_whole};

const FORMAT: u8 = ClusterVersion::V6.byte();
const LEAD_BYTES: usize = 9;
const BLOCK_RECORDS: usize = if cfg!(madsim) { 3 } else { 256 };

pub(crate) type Block<B> = Vec<(<B as Sealable>::Key, <B as Sealable>::Value)>;

/// A checked range of bytes.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Extent {
    /// From the end of the head.
    offset: u64,
    length: u32,
    checksum: u32,
}

#[derive(Serialize, Deserialize)]
struct Head<K> {
    id: TableId,
    counts: Counts,
    prefixes: Extent,
    blocks: Box<[(K, Extent)]>,
    last: Option<K>,
}

pub(crate) struct Table<B: Sealable> {
    head: Head<B::Key>,
    head_end: u64,
    digest: [u8; 32],
    source: AssertUnwindSafe<Arc<dyn Source>>,
    /// A block is not read again while anybody holds it.
    held: Mutex<BTreeMap<usize, Weak<Block<B>>>>,
}

/// A table of any kind, for snapshots and backups.
pub(crate) trait AnyTable: Send + Sync {
    /// Of the head, which has the checksums of all else.
    fn digest(&self) -> [u8; 32];

    /// Returns all bytes.
    ///
    /// # Errors
    /// If any of them cannot be read, or is wrong.
    fn read_whole(&self) -> io::Result<Bytes>;
}

pub(super) fn encode<B: Sealable>(id: TableId, counts: &Counts, bucket: &B) -> Bytes {
    let mut records = bucket.records();
    records.sort_unstable_by_key(|(key, _)| *key);
    let mut body = Vec::new();
    let mut append = |bytes: Vec<u8>| {
        let extent = Extent::of(body.len() as u64, &bytes);
        body.extend(bytes);
        extent
    };
    let prefixes = append(records.iter().flat_map(|(key, _)| B::prefix(key)).copied().collect());
    let blocks = records.chunks(BLOCK_RECORDS).map(|block| (block[0].0, append(to_bytes(&block)))).collect();
    let last = records.last().map(|(key, _)| *key);
    let head = to_bytes(&Head { id, counts: counts.clone(), prefixes, blocks, last });
    let Extent { length, checksum, .. } = Extent::of(0, &head);
    [&[FORMAT][..], &length.to_le_bytes(), &checksum.to_le_bytes(), &head, &body].concat().into()
}

fn to_bytes(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("a table has no unserializable value")
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

impl Extent {
    fn of(offset: u64, bytes: &[u8]) -> Self {
        let length = u32::try_from(bytes.len()).expect("no part of a table has 4 GiB");
        Self { offset, length, checksum: crc32c(bytes) }
    }

    fn read(self, source: &dyn Source, base: u64) -> io::Result<Bytes> {
        let offset = base.saturating_add(self.offset);
        if offset.saturating_add(self.length.into()) > source.size() {
            return Err(invalid("it is too short"));
        }
        let bytes = source.read(offset, self.length as usize)?;
        if crc32c(&bytes) == self.checksum { Ok(bytes) } else { Err(invalid("a checksum is wrong")) }
    }
}

fn read_head(source: &dyn Source) -> io::Result<Bytes> {
    let [FORMAT, a, b, c, d, e, f, g, h] = *source.read(0, LEAD_BYTES)? else {
        return Err(invalid("its format is unknown"));
    };
    let (length, checksum) = (u32::from_le_bytes([a, b, c, d]), u32::from_le_bytes([e, f, g, h]));
    Extent { offset: 0, length, checksum }.read(source, LEAD_BYTES as u64)
}

/// Reports an error to the source, and adds the name of the section.
fn reported<B: Sealable, T>(id: TableId, source: &dyn Source, read: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    read().map_err(|error| {
        source.report_damage();
        io::Error::new(error.kind(), format!("section {} cannot be read: {error}", id.name::<B>()))
    })
}

impl<B: Sealable> Table<B> {
    pub(super) fn open(id: TableId, source: &Arc<dyn Source>) -> io::Result<Self> {
        reported::<B, _>(id, &**source, || {
            let bytes = read_head(&**source)?;
            let is_own = |head: &Head<B::Key>| head.id == id;
            Ok(Self {
                head: decode_whole(&bytes).ok().filter(is_own).ok_or_else(|| invalid("its head is malformed"))?,
                head_end: (LEAD_BYTES + bytes.len()) as u64,
                digest: Sha256::digest(&bytes).into(),
                source: AssertUnwindSafe(Arc::clone(source)),
                held: Mutex::default(),
            })
        })
    }

    pub(super) fn counts(&self) -> &Counts {
        &self.head.counts
    }

    /// The only block that can have the key.
    pub(super) fn block_of(&self, key: &B::Key) -> Option<usize> {
        self.head.last.filter(|last| key <= last)?;
        self.head.blocks.partition_point(|(first, _)| first <= key).checked_sub(1)
    }

    pub(super) fn held_block(&self, number: usize) -> Option<Arc<Block<B>>> {
        self.held().get(&number)?.upgrade()
    }

    pub(super) fn read_block(&self, number: usize) -> io::Result<Arc<Block<B>>> {
        if let Some(block) = self.held_block(number) {
            return Ok(block);
        }
        let block = self.read(|source| {
            let bytes = self.head.blocks[number].1.read(source, self.head_end)?;
            decode_whole(&bytes).map(Arc::new).map_err(|_| invalid("a block is malformed"))
        })?;
        let mut held = self.held();
        held.retain(|_, block| block.strong_count() > 0);
        // Another thread may have read it too, and relies on its own copy.
        let block = held.get(&number).and_then(Weak::upgrade).unwrap_or(block);
        held.insert(number, Arc::downgrade(&block));
        Ok(block)
    }

    pub(super) fn read_prefixes(&self) -> io::Result<Bytes> {
        self.read(|source| self.head.prefixes.read(source, self.head_end))
    }

    fn read<T>(&self, read: impl FnOnce(&dyn Source) -> io::Result<T>) -> io::Result<T> {
        reported::<B, _>(self.head.id, &**self.source, || read(&**self.source))
    }

    fn held(&self) -> MutexGuard<'_, BTreeMap<usize, Weak<Block<B>>>> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<B: Sealable> AnyTable for Table<B> {
    fn digest(&self) -> [u8; 32] {
        self.digest
    }

    fn read_whole(&self) -> io::Result<Bytes> {
        self.read(|source| {
            let whole = source.read(0, usize::try_from(source.size()).map_err(io::Error::other)?)?;
            let mut checked = LEAD_BYTES + read_head(&whole)?.len();
            for extent in self.head.blocks.iter().map(|(_, extent)| extent).chain([&self.head.prefixes]) {
                checked += extent.read(&whole, self.head_end)?.len();
            }
            if checked == whole.len() { Ok(whole) } else { Err(invalid("it is too long")) }
        })
    }
}
