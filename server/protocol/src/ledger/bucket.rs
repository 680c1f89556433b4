//! A sorted map of kept outcomes that is small, quick to load, and cheap to copy for a snapshot.
//!
//! Outcomes lie in chunks that copies share, so a change after a snapshot copies one chunk. Most outcomes differ only in
//! their index and digest, and share the rest. A bucket is stored as a map from xids to [`OutcomeRecord`]s.

use std::{fmt, ops::Deref, sync::Arc};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{MapAccess, Visitor},
    ser::SerializeMap as _,
};

use crate::{BranchNumber, Outcome, Reason, TenantName, Xid, saga::ledger::KeptResults};

/// The most outcomes in a chunk.
const CHUNK: usize = 512;
/// How many of the latest distinct details a new outcome is compared with.
const RECENT: usize = 16;

/// What is kept of a decided transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OutcomeRecord {
    pub outcome: Outcome,
    pub reason: Option<Box<Reason>>,
    /// The index of the log entry that decided it.
    pub index: u64,
    /// The digest of the closed list; 0 if no list was closed.
    pub list: u64,
    /// Branches that voted PREPARED. Only these may ever receive COMMIT.
    pub prepared: Box<[BranchNumber]>,
    /// The other registered branches.
    pub others: Box<[BranchNumber]>,
    pub extra: Option<Box<Extra>>,
}

/// What only some transactions have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Extra {
    /// The results of a saga's steps, if they are short.
    pub results: KeptResults,
    pub tenant: Option<TenantName>,
}

/// An [`OutcomeRecord`] in memory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct KeptOutcome {
    pub index: u64,
    pub list: u64,
    #[serde(serialize_with = "Details::serialize", deserialize_with = "read_details")]
    details: Arc<Details>,
}

fn read_details<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<Details>, D::Error> {
    Details::deserialize(deserializer).map(Arc::new)
}

/// The fields of an [`OutcomeRecord`] that many outcomes have in common.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Details {
    pub outcome: Outcome,
    pub reason: Option<Box<Reason>>,
    pub prepared: Box<[BranchNumber]>,
    pub others: Box<[BranchNumber]>,
    pub extra: Option<Box<Extra>>,
}

impl Deref for KeptOutcome {
    type Target = Details;

    fn deref(&self) -> &Details {
        &self.details
    }
}

impl Details {
    pub(super) fn contains(&self, number: BranchNumber) -> bool {
        self.prepared.contains(&number) || self.others.contains(&number)
    }
}

type Chunk = Vec<(Xid, KeptOutcome)>;

#[derive(Clone, Default)]
pub(crate) struct Bucket {
    /// In order. None is empty.
    chunks: Vec<Arc<Chunk>>,
    len: usize,
    /// The last used first.
    recent: Vec<Arc<Details>>,
}

impl Bucket {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Xid, &KeptOutcome)> {
        self.chunks.iter().flat_map(|chunk| chunk.iter()).map(|(xid, kept)| (*xid, kept))
    }

    /// The chunk of an xid, and where in it the xid is or belongs.
    fn find(&self, xid: Xid) -> (usize, Result<usize, usize>) {
        let Some(last) = self.chunks.last() else { return (0, Err(0)) };
        if last.last().is_some_and(|(highest, _)| *highest < xid) {
            return (self.chunks.len() - 1, Err(last.len()));
        }
        let begun =
            if last[0].0 <= xid { self.chunks.len() } else { self.chunks.partition_point(|chunk| chunk[0].0 <= xid) };
        let chunk = begun.saturating_sub(1);
        (chunk, self.chunks[chunk].binary_search_by_key(&xid, |(xid, _)| *xid))
    }

    pub(super) fn get(&self, xid: Xid) -> Option<&KeptOutcome> {
        let (chunk, place) = self.find(xid);
        place.ok().map(|place| &self.chunks[chunk][place].1)
    }

    pub(super) fn insert(&mut self, xid: Xid, record: OutcomeRecord) {
        let OutcomeRecord { outcome, reason, index, list, prepared, others, extra } = record;
        let kept =
            KeptOutcome { index, list, details: self.share(Details { outcome, reason, prepared, others, extra }) };
        let (number, place) = self.find(xid);
        if self.chunks.is_empty() {
            self.chunks.push(Arc::default());
        }
        let chunk = Arc::make_mut(&mut self.chunks[number]);
        match place {
            Ok(place) => chunk[place].1 = kept,
            Err(place) => {
                if chunk.len() == chunk.capacity() {
                    // One late outcome must not double the room of a chunk.
                    chunk.reserve_exact(CHUNK / 8);
                }
                chunk.insert(place, (xid, kept));
                self.len += 1;
            }
        }
        if chunk.len() >= CHUNK {
            let lower = chunk.drain(..CHUNK / 2).collect();
            self.chunks.insert(number, Arc::new(lower));
        }
    }

    pub(crate) fn remove(&mut self, xid: Xid) {
        let (chunk, Ok(place)) = self.find(xid) else { return };
        Arc::make_mut(&mut self.chunks[chunk]).remove(place);
        self.chunks.retain(|chunk| !chunk.is_empty());
        self.len -= 1;
    }

    fn share(&mut self, details: Details) -> Arc<Details> {
        if let Some(place) = self.recent.iter().position(|recent| **recent == details) {
            self.recent[..=place].rotate_right(1);
        } else {
            self.recent.truncate(RECENT - 1);
            self.recent.insert(0, Arc::new(details));
        }
        Arc::clone(&self.recent[0])
    }
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl FromIterator<(Xid, OutcomeRecord)> for Bucket {
    fn from_iter<T: IntoIterator<Item = (Xid, OutcomeRecord)>>(records: T) -> Self {
        let mut bucket = Self::default();
        records.into_iter().for_each(|(xid, record)| bucket.insert(xid, record));
        bucket
    }
}

impl Serialize for Bucket {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.len))?;
        for (xid, kept) in self.iter() {
            let Details { outcome, reason, prepared, others, extra } = &**kept;
            map.serialize_entry(&xid, &(outcome, reason, kept.index, kept.list, prepared, others, extra))?;
        }
        map.end()
    }
}

impl<'de> Deserialize<'de> for Bucket {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(BucketVisitor)
    }
}

struct BucketVisitor;

impl<'de> Visitor<'de> for BucketVisitor {
    type Value = Bucket;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map of outcomes")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Bucket, A::Error> {
        std::iter::from_fn(|| map.next_entry().transpose()).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{ClusterVersion, LogTime, formats::codec};

    fn record(n: u64, kinds: u64) -> OutcomeRecord {
        let prepared = [u32::try_from(n % kinds).expect("it is small")].into();
        OutcomeRecord {
            outcome: Outcome::Committed,
            reason: None,
            index: n,
            list: !n,
            prepared,
            others: [].into(),
            extra: None,
        }
    }

    fn encode(value: &impl Serialize) -> bytes::Bytes {
        codec::encode(ClusterVersion::V4, value)
    }

    #[test]
    fn it_behaves_and_is_stored_like_a_map_and_copies_stay_as_they_were() {
        let (mut bucket, mut map, mut copies) = (Bucket::default(), BTreeMap::new(), Vec::new());
        let mut random = 1_u64;
        for n in 0..30_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let xid = Xid::new(LogTime::from_millis(n / 8 + (random >> 53)), 0, 1);
            assert_eq!(bucket.get(xid).map(|kept| kept.index), map.get(&xid).map(|it: &OutcomeRecord| it.index));
            if n % 5 == 0 {
                bucket.remove(xid);
                map.remove(&xid);
            } else {
                bucket.insert(xid, record(n, 40));
                map.insert(xid, record(n, 40));
            }
            if n % 1_000 == 0 {
                copies.push((bucket.clone(), encode(&map)));
            }
        }
        for (copy, bytes) in copies {
            assert_eq!(encode(&copy), bytes);
            assert_eq!(encode(&codec::decode_whole::<Bucket>(&bytes[1..]).expect("it was just encoded")), bytes);
        }
        map.keys().for_each(|xid| bucket.remove(*xid));
        assert!(bucket.is_empty() && bucket.chunks.is_empty());
    }

    #[test]
    fn a_usual_outcome_takes_less_than_64_bytes() {
        let xid = |n: u64| Xid::new(LogTime::from_millis(n + n * 7_919 % 600), 0, n);
        let bucket: Bucket = (0..50_000).map(|n| (xid(n), record(n, 4))).collect();
        let room: usize = bucket.chunks.iter().map(|chunk| chunk.capacity() * size_of::<(Xid, KeptOutcome)>()).sum();
        assert!(room / bucket.len() < 64, "{} bytes", room / bucket.len());
        assert_eq!(bucket.recent.iter().map(|shared| Arc::strong_count(shared) - 1).sum::<usize>(), bucket.len());
    }
}
