//! A map by xid whose copies are cheap, however many transactions wait in it.
//!
//! It has one part for each hour of the xids' times. Copies share a part until it changes, and snapshots store a large part
//! only when it has changed. So sagas that wait for days cost other work little.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use serde::Serialize;
use sha2::{Digest as _, Sha256};

use super::xid_table::XidTable;
use crate::{
    ClusterVersion, LogTime, Xid,
    formats::pieces::{Encoder, encode_map},
};

const HOUR_MS: u64 = 3_600_000;
/// A smaller part is not worth a file. Nodes compare their sections, so a change needs a new cluster version.
const MIN_SECTION_ENTRIES: usize = 64;

pub(crate) struct XidMap<V: ?Sized> {
    /// Ordered by hour. None is empty.
    parts: Vec<(u64, Arc<Part<V>>)>,
    len: usize,
}

struct Part<V: ?Sized> {
    entries: XidTable<Arc<V>>,
    /// Of the encoded entries.
    hash: OnceLock<u128>,
}

fn hour(at: LogTime) -> u64 {
    at.as_millis() / HOUR_MS
}

impl<V: ?Sized> XidMap<V> {
    fn find(&self, xid: Xid) -> Result<usize, usize> {
        self.parts.binary_search_by_key(&hour(xid.created_at()), |(hour, _)| *hour)
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn contains_key(&self, xid: &Xid) -> bool {
        self.get(xid).is_some()
    }

    pub(crate) fn get(&self, xid: &Xid) -> Option<&Arc<V>> {
        self.parts[self.find(*xid).ok()?].1.entries.get(xid)
    }

    pub(crate) fn get_mut(&mut self, xid: &Xid) -> Option<&mut Arc<V>> {
        let place = self.find(*xid).ok()?;
        change(&mut self.parts[place].1).get_mut(xid)
    }

    pub(super) fn get_or_insert_with(&mut self, xid: Xid, new: impl FnOnce() -> Arc<V>) -> &mut Arc<V> {
        let place = self.find(xid).unwrap_or_else(|place| {
            let part = Part { entries: XidTable::new(), hash: OnceLock::new() };
            self.parts.insert(place, (hour(xid.created_at()), Arc::new(part)));
            place
        });
        change(&mut self.parts[place].1).get_or_insert_with(xid, || {
            self.len += 1;
            new()
        })
    }

    pub(crate) fn insert(&mut self, xid: Xid, value: Arc<V>) {
        let place = self.get_or_insert_with(xid, || Arc::clone(&value));
        *place = value;
    }

    pub(crate) fn remove(&mut self, xid: &Xid) -> Option<Arc<V>> {
        let place = self.find(*xid).ok()?;
        let entries = change(&mut self.parts[place].1);
        let value = entries.remove(xid)?;
        if entries.is_empty() {
            self.parts.remove(place);
        }
        self.len -= 1;
        Some(value)
    }

    /// The entries after `xid`, in order.
    pub(super) fn after(&self, xid: Option<Xid>) -> impl DoubleEndedIterator<Item = (&Xid, &Arc<V>)> {
        let first = xid.map_or(0, |xid| self.find(xid).unwrap_or_else(|place| place));
        self.parts[first..].iter().flat_map(move |(_, part)| part.entries.after(xid))
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (&Xid, &Arc<V>)> {
        self.after(None)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &Xid> {
        self.iter().map(|(xid, _)| xid)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &Arc<V>> {
        self.iter().map(|(_, value)| value)
    }
}

impl<V: ?Sized + Serialize + Send + Sync + 'static> XidMap<V> {
    /// Moves the large parts of other hours than the present one into sections, each named by the hash of its contents.
    pub(crate) fn take_sections(
        &mut self,
        prefix: &str,
        at: LogTime,
        format: ClusterVersion,
    ) -> Vec<(String, Encoder)> {
        let mut sections = Vec::new();
        self.parts.retain(|(its_hour, part)| {
            let stays = *its_hour == hour(at) || part.entries.len() < MIN_SECTION_ENTRIES;
            if !stays {
                let part = Arc::clone(part);
                // Without the format's byte, because the hash outlasts a change of the version.
                let hash = *part.hash.get_or_init(|| hash(encode_map(&(), part.share(), &())));
                self.len -= part.entries.len();
                let encoder = Encoder::in_pieces(move || encode_map(&format.byte(), part.share(), &()));
                sections.push((format!("{prefix}{hash:032x}"), encoder));
            }
            stays
        });
        sections
    }
}

fn hash(pieces: impl Iterator<Item = Bytes>) -> u128 {
    pieces
        .fold(Sha256::new(), Sha256::chain_update)
        .finalize()
        .iter()
        .take(16)
        .fold(0, |hash, byte| hash << 8 | u128::from(*byte))
}

fn change<V: ?Sized>(part: &mut Arc<Part<V>>) -> &mut XidTable<Arc<V>> {
    let part = Arc::make_mut(part);
    part.hash.take();
    &mut part.entries
}

impl<V: ?Sized> Part<V> {
    fn share(&self) -> Vec<(Xid, Arc<V>)> {
        self.entries.iter().map(|(xid, value)| (*xid, Arc::clone(value))).collect()
    }
}

impl<V: ?Sized> Clone for Part<V> {
    fn clone(&self) -> Self {
        Self { entries: self.entries.clone(), hash: self.hash.clone() }
    }
}

impl<V: ?Sized> Clone for XidMap<V> {
    fn clone(&self) -> Self {
        Self { parts: self.parts.clone(), len: self.len }
    }
}

impl<V: ?Sized> Default for XidMap<V> {
    fn default() -> Self {
        Self { parts: Vec::new(), len: 0 }
    }
}

impl<V: ?Sized + fmt::Debug> fmt::Debug for XidMap<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        collections::BTreeMap,
        ops::Bound::{Excluded, Unbounded},
    };

    use super::*;

    fn sections(map: &XidMap<u32>) -> Vec<(String, Bytes)> {
        let sections = map.clone().take_sections("", LogTime::default(), ClusterVersion::V5);
        sections.into_iter().map(|(name, body)| (name, body.into_whole())).collect()
    }

    #[test]
    fn it_behaves_like_a_btree_map_and_a_name_always_has_the_same_bytes() {
        let (mut map, mut expected, mut random) = (XidMap::default(), BTreeMap::new(), 1_u64);
        let mut stored = BTreeMap::new();
        for value in 0..3_000_u32 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            // The hours have up to 128, 128, 1 and 1 entries.
            let number = (random >> 40) % 258;
            let hour = if number < 256 { number % 2 * 3 } else { number - 255 };
            let xid = Xid::new(LogTime::from_millis(hour * HOUR_MS + number), 0, number);
            let (copy, before) = (map.clone(), expected.clone());
            match value % 4 {
                0 => assert_eq!(map.remove(&xid), expected.remove(&xid)),
                1 => assert_eq!(map.get_or_insert_with(xid, Arc::default), expected.entry(xid).or_default()),
                2 => map.get_mut(&xid).into_iter().chain(expected.get_mut(&xid)).for_each(|it| *it = Arc::new(value)),
                _ => {
                    map.insert(xid, Arc::new(value));
                    expected.insert(xid, Arc::new(value));
                }
            }
            assert!(map.iter().eq(&expected) && map.len() == expected.len() && copy.iter().eq(&before));
            assert!(map.after(Some(xid)).eq(expected.range((Excluded(xid), Unbounded))));
            assert_eq!(map.get(&xid), expected.get(&xid));
            for (name, bytes) in sections(&map) {
                assert_eq!(*stored.entry(name).or_insert_with(|| bytes.clone()), bytes);
            }
        }
        assert!(stored.len() > 100, "{}", stored.len());
    }
}
