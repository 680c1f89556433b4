//! Ended transactions in a tree of sled, several in one record: sled takes about as long for 64 as for one.
//!
//! A record is a *pack* of rows in the order of their keys, and has the key of its last row. Packs do not overlap. A pack
//! of one row is that row's protobuf message, as release 0.1.1 has it. Each earlier row is appended as a further field.

use std::{
    iter,
    ops::{Add, Bound, Sub},
};

use memchr::memmem::Finder;
use prost::{Message, bytes::Bytes};
use sled::{Error, Tree};

/// The end of a transaction in milliseconds, and its xid.
pub(super) type RowKey = [u8; 24];
/// A key and an encoded `EndedTransaction`.
pub(super) type Row = (RowKey, Bytes);

/// The rows of a new pack.
pub(super) const PACK_ROWS: usize = 64;
/// The bytes of a new pack, unless it has one row. A page of sled has up to 17 packs, and above 128 KiB it becomes a file of
/// its own, which the cache does not count, and whose old versions are deleted late.
const PACK_BYTES: u64 = 7 << 10;

/// A number of rows, and their bytes with the keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Size {
    pub(super) rows: u64,
    pub(super) bytes: u64,
}

impl Size {
    fn of<'a>(rows: impl IntoIterator<Item = &'a Row>) -> Self {
        rows.into_iter()
            .map(|(key, row)| Self { rows: 1, bytes: (key.len() + row.len()) as u64 })
            .fold(Self::default(), Add::add)
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { rows: self.rows + other.rows, bytes: self.bytes + other.bytes }
    }
}

/// It stops at zero.
impl Sub for Size {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { rows: self.rows.saturating_sub(other.rows), bytes: self.bytes.saturating_sub(other.bytes) }
    }
}

/// The fields that a pack adds to its last row. A program that does not know them skips them.
#[derive(Message)]
struct EarlierRows {
    /// Each is a key and a message.
    #[prost(bytes = "bytes", repeated, tag = "1000")]
    rows: Vec<Bytes>,
    /// The length of the last row's own fields, which come first.
    #[prost(uint64, tag = "1001")]
    last_bytes: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Packs(pub(super) Tree);

impl Packs {
    pub(super) fn measure(&self) -> Result<Size, Error> {
        self.0
            .iter()
            .try_fold(Size::default(), |sum, pack| pack.map(|(key, pack)| sum + Size::of(&unpack(&key, &pack))))
    }

    /// Adds rows, at most `pack_rows` in a pack. Returns the size of those that are new.
    pub(super) fn insert(&self, mut rows: Vec<Row>, pack_rows: usize) -> Result<Size, Error> {
        rows.sort_unstable_by_key(|(key, _)| *key);
        let mut rows = &rows[..];
        let mut added = Size::default();
        while let Some((first, _)) = rows.first() {
            // A row belongs into a stored pack if it is repeated after a restart, or ended in the same millisecond.
            let stored = self.0.range(&first[..]..).next().transpose()?;
            let mut merged = stored.as_ref().map_or_else(Vec::new, |(key, pack)| unpack(key, pack));
            let count = stored.map_or(rows.len(), |(last, _)| rows.partition_point(|(key, _)| key[..] <= last[..]));
            let known = Size::of(&merged);
            merged.extend_from_slice(&rows[..count]);
            merged.sort_by_key(|(key, _)| *key);
            merged.dedup_by_key(|(key, _)| *key);
            let new = Size::of(&merged) - known;
            if new.rows > 0 {
                // In one step, or a crash could leave a row in two packs.
                let mut batch = sled::Batch::default();
                split(&merged, pack_rows).filter_map(pack).for_each(|(key, pack)| batch.insert(&key[..], pack));
                self.0.apply_batch(batch)?;
                added = added + new;
            }
            rows = &rows[count..];
        }
        Ok(added)
    }

    /// Removes the first rows until they cover `excess`, and all before `oldest`. Returns what it removed.
    pub(super) fn remove_first(&self, excess: Size, oldest: &RowKey) -> Result<Size, Error> {
        let mut removed = Size::default();
        for stored in &self.0 {
            let (key, stored) = stored?;
            let rows = unpack(&key, &stored);
            let mut gone = 0;
            while let Some(row) = rows.get(gone).filter(|(key, _)| excess - removed != Size::default() || key < oldest)
            {
                (removed, gone) = (removed + Size::of([row]), gone + 1);
            }
            match pack(&rows[gone..]) {
                None => drop(self.0.remove(key)?),
                Some(_) if gone == 0 => break,
                Some((_, rest)) => {
                    self.0.insert(key, rest)?;
                    break;
                }
            }
        }
        Ok(removed)
    }

    pub(super) fn first_key(&self) -> Result<Option<RowKey>, Error> {
        Ok(self.0.first()?.and_then(|(key, stored)| Some(unpack(&key, &stored).first()?.0)))
    }

    /// The rows from `start` on that contain these bytes, the last one first.
    pub(super) fn containing(&self, start: RowKey, bytes: &[u8]) -> impl Iterator<Item = Result<Bytes, Error>> {
        let finder = Finder::new(bytes);
        self.0.range(start..).rev().flat_map(move |stored| match stored {
            Ok((key, pack)) => {
                let rows = finder.find(&pack).into_iter().flat_map(|_| unpack(&key, &pack)).rev();
                rows.filter(|(key, row)| *key >= start && finder.find(row).is_some()).map(|(_, row)| Ok(row)).collect()
            }
            Err(error) => vec![Err(error)],
        })
    }

    /// The rows from `start` up to before `end`, the last one first.
    pub(super) fn read_back(
        &self,
        start: RowKey,
        end: Option<RowKey>,
    ) -> Result<impl Iterator<Item = Result<Bytes, Error>>, Error> {
        let last = end.and_then(|end| self.0.range(end..).keys().next()).transpose()?;
        let packs = self.0.range((Bound::Included(start[..].into()), last.map_or(Bound::Unbounded, Bound::Included)));
        Ok(packs.rev().flat_map(move |stored| match stored {
            Ok((key, pack)) => {
                let rows = unpack(&key, &pack).into_iter().rev();
                rows.filter(|(key, _)| *key >= start && end.is_none_or(|end| *key < end))
                    .map(|(_, row)| Ok(row))
                    .collect()
            }
            Err(error) => vec![Err(error)],
        }))
    }
}

/// The rows of each new pack.
fn split(mut rows: &[Row], pack_rows: usize) -> impl Iterator<Item = &[Row]> {
    iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = rows.iter().take(pack_rows).take_while(|row| {
            bytes += Size::of([*row]).bytes;
            bytes <= PACK_BYTES
        });
        let count = fitting.count().max(1);
        rows.split_off(..count)
    })
}

/// None without rows.
fn pack(rows: &[Row]) -> Option<(RowKey, Vec<u8>)> {
    let ((key, last), earlier) = rows.split_last()?;
    let mut pack = last.to_vec();
    if !earlier.is_empty() {
        let rows = earlier.iter().map(|(key, row)| [&key[..], row].concat().into()).collect();
        pack.extend(EarlierRows { rows, last_bytes: last.len() as u64 }.encode_to_vec());
    }
    Some((*key, pack))
}

/// What cannot be decoded counts as one row, so that it is removed in its turn.
fn unpack(key: &[u8], pack: &[u8]) -> Vec<Row> {
    let pack = Bytes::copy_from_slice(pack);
    let EarlierRows { rows, last_bytes } = EarlierRows::decode(pack.clone()).unwrap_or_default();
    let length = usize::try_from(last_bytes).ok().filter(|length| (1..pack.len()).contains(length));
    let last = (key.try_into().unwrap_or_default(), pack.slice(..length.unwrap_or(pack.len())));
    let earlier = rows.iter().filter_map(|row| Some((*row.first_chunk()?, row.slice(size_of::<RowKey>()..))));
    earlier.chain([last]).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use std::collections::BTreeMap;

    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
    use verdict_proto::v1;

    use super::*;

    fn row(number: u64) -> Row {
        let mut key = RowKey::default();
        key[..8].copy_from_slice(&number.to_be_bytes());
        (key, v1::EndedTransaction { xid: key.to_vec().into(), ..Default::default() }.encode_to_vec().into())
    }

    #[test]
    fn a_large_pack_of_a_release_is_read_and_split_without_a_loss() {
        let packs = Packs(sled::Config::new().temporary(true).open().unwrap().open_tree("rows").unwrap());
        let large = v1::EndedTransaction { xid: vec![7; 3_000].into(), ..Default::default() }.encode_to_vec();
        let rows: Vec<Row> = (0..64).map(|number| (row(number).0, large.clone().into())).collect();
        let (key, released) = pack(&rows[1..]).unwrap();
        packs.0.insert(key, released).unwrap();
        assert_eq!(packs.measure().unwrap(), Size::of(&rows[1..]));
        packs.insert(rows[..1].to_vec(), PACK_ROWS).unwrap();
        assert_eq!((packs.measure().unwrap(), packs.0.len()), (Size::of(&rows), 32));
    }

    #[test]
    fn packs_behave_like_a_map_of_rows_and_an_old_program_reads_the_last_row_of_each() {
        let packs = Packs(sled::Config::new().temporary(true).open().unwrap().open_tree("rows").unwrap());
        let (mut map, mut random) = (BTreeMap::new(), StdRng::seed_from_u64(1));
        for round in 0..300 {
            let mut near = |spread| row(round * 10 + random.random_range(0..spread));
            let rows: Vec<Row> = (0..round % 40).map(|_| near(100)).collect();
            let (start, end, oldest) = (near(50).0, near(100).0, row((round * 10).saturating_sub(80)).0);
            let before = map.len();
            map.extend(rows.clone());
            assert_eq!(
                packs.insert(rows, if round % 7 == 0 { 1 } else { 8 }).unwrap().rows,
                (map.len() - before) as u64
            );

            let before = map.len();
            (0..round % 3).for_each(|_| drop(map.pop_first()));
            map.retain(|key, _| *key >= oldest);
            assert_eq!(
                packs.remove_first(Size { rows: round % 3, bytes: 0 }, &oldest).unwrap().rows,
                (before - map.len()) as u64
            );
            assert_eq!(packs.measure().unwrap(), Size::of(&Vec::from_iter(map.clone())));
            let named = map.get(&end).filter(|_| end >= start).cloned();
            assert!(
                packs
                    .containing(start, &row(u64::from_be_bytes(*end.first_chunk().unwrap())).1)
                    .map(Result::unwrap)
                    .eq(named)
            );
            for end in [None, Some(end.max(start))] {
                let expected = map.range(start..).rev().filter(|(key, _)| end.is_none_or(|end| **key < end));
                assert!(
                    packs.read_back(start, end).unwrap().map(Result::unwrap).eq(expected.map(|(_, row)| row.clone()))
                );
            }
        }
        let before = packs.0.len();
        packs.insert((10_000..10_020).map(row).collect(), 8).unwrap();
        assert_eq!(packs.0.len() - before, 3);
        for (key, pack) in packs.0.iter().map(Result::unwrap) {
            assert_eq!(v1::EndedTransaction::decode(&*pack).unwrap().xid, *key);
        }
    }
}
