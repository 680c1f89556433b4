//! Names the tables that may have a key. It is in memory only, and is built from the tables at each start.
//!
//! An entry is the first 35 bits of a key's hash, followed by the number of its table in a *run* of up to 512 tables. A run
//! stores the low 24 bits of its entries, grouped by the others. That takes 3.25 bytes for a key, and a lookup reads about
//! 16 entries of each run. Among `n` keys, a new one causes a needless read with the probability n / 2^35.
//!
//! Each run costs a lookup two cache misses, so runs are merged like the digits of a binary counter.

use std::{hint::black_box, ops::RangeInclusive, sync::Arc};

use super::TableId;

pub(crate) const PREFIX_BYTES: usize = 5;
const PREFIX_BITS: u32 = 35;
const LOW_BITS: u32 = 24;
/// A start builds runs of this size.
pub(super) const RUN_TABLES: usize = if cfg!(madsim) { 4 } else { 64 };
/// Such a run takes 55 MB. A merge needs that once more, and a run stays until its last table expires.
const FULL_RUN_TABLES: usize = 8 * RUN_TABLES;

#[derive(Clone, Default)]
pub(super) struct Index {
    /// None has more tables than the one before it.
    runs: Vec<Arc<Run>>,
    /// All tables up to this one are in the index.
    pub(super) last: Option<TableId>,
}

struct Run {
    /// In order. Their number is a power of two.
    tables: Vec<TableId>,
    /// Where the entries of each group begin, and where the last ones end.
    starts: Box<[u32]>,
    low: Box<[[u8; 3]]>,
}

fn number(prefix: &[u8]) -> u64 {
    prefix.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)) >> (40 - PREFIX_BITS)
}

impl Run {
    /// Each entry is a prefix and the place of its table.
    fn new(tables: Vec<TableId>, entries: impl Iterator<Item = (u64, usize)> + Clone) -> Self {
        let bits = tables.len().ilog2();
        let entries = entries.map(|(prefix, place)| prefix << bits | place as u64);
        let mut starts = vec![0_u32; (1 << (PREFIX_BITS + bits - LOW_BITS)) + 1];
        entries.clone().for_each(|entry| starts[(entry >> LOW_BITS) as usize] += 1);
        let mut total = 0;
        for count in &mut starts {
            total += *count;
            *count = total;
        }
        let mut low = vec![[0; 3]; total as usize];
        entries.for_each(|entry| {
            let start = &mut starts[(entry >> LOW_BITS) as usize];
            let [a, b, c, ..] = entry.to_le_bytes();
            *start -= 1;
            low[*start as usize] = [a, b, c];
        });
        Self { tables, starts: starts.into(), low: low.into() }
    }

    fn low_bits(&self, group: usize) -> impl Iterator<Item = u32> + Clone {
        let entries = &self.low[self.starts[group] as usize..self.starts[group + 1] as usize];
        entries.iter().map(|&[a, b, c]| u32::from_le_bytes([a, b, c, 0]))
    }

    fn group(&self, group: usize) -> impl Iterator<Item = (u64, usize)> + Clone {
        let bits = self.tables.len().ilog2();
        self.low_bits(group)
            .map(move |low| (((group as u64) << LOW_BITS | u64::from(low)) >> bits, low as usize & ((1 << bits) - 1)))
    }

    fn group_of(&self, prefix: u64) -> usize {
        (prefix << self.tables.len().ilog2() >> LOW_BITS) as usize
    }

    fn find(&self, prefix: u64) -> impl Iterator<Item = TableId> {
        let group = self.group_of(prefix);
        let tables = &self.tables[..];
        let first = (prefix << tables.len().ilog2()) % (1 << LOW_BITS);
        self.low_bits(group).filter_map(move |low| tables.get(usize::try_from(u64::from(low) ^ first).ok()?).copied())
    }

    fn merge(runs: &[Arc<Self>]) -> Self {
        let entries = runs.iter().enumerate().flat_map(|(number, run)| {
            let before: usize = runs[..number].iter().map(|run| run.tables.len()).sum();
            let entries = (0..run.starts.len() - 1).flat_map(|group| run.group(group));
            entries.map(move |(prefix, place)| (prefix, before + place))
        });
        Self::new(runs.iter().flat_map(|run| &run.tables).copied().collect(), entries)
    }
}

impl Index {
    /// Adds the next tables with their prefixes.
    pub(super) fn extend(&mut self, tables: &[(TableId, impl AsRef<[u8]>)]) {
        let has_large_runs = self.runs.last().is_none_or(|run| run.tables.len() >= RUN_TABLES);
        for tables in tables.chunks(if has_large_runs && tables.len() == RUN_TABLES { RUN_TABLES } else { 1 }) {
            let entries = tables.iter().enumerate().flat_map(|(place, (_, prefixes))| {
                prefixes.as_ref().as_chunks::<PREFIX_BYTES>().0.iter().map(move |prefix| (number(prefix), place))
            });
            self.runs.push(Arc::new(Run::new(tables.iter().map(|(id, _)| *id).collect(), entries)));
            self.last = tables.last().map(|(id, _)| *id);
        }
    }

    /// Stops after one full run, because the ledger holds the old runs until it takes this index.
    pub(super) fn merge_runs(&mut self) {
        while let Some(range) = (0..self.runs.len()).find_map(|first| self.mergeable_from(first)) {
            let merged = Arc::new(Run::merge(&self.runs[range.clone()]));
            self.runs.splice(range, [Arc::clone(&merged)]);
            if merged.tables.len() == FULL_RUN_TABLES {
                break;
            }
        }
    }

    fn mergeable_from(&self, first: usize) -> Option<RangeInclusive<usize>> {
        let mut tables = self.runs[first].tables.len();
        let mut longest = None;
        for (last, run) in self.runs.iter().enumerate().skip(first + 1) {
            tables += run.tables.len();
            if tables.is_power_of_two() && tables <= FULL_RUN_TABLES {
                longest = Some(first..=last);
            }
        }
        longest
    }

    /// It may name tables that have expired.
    pub(super) fn find(&self, prefix: &[u8]) -> impl Iterator<Item = TableId> + use<'_> {
        let prefix = number(prefix);
        // Lets the processor wait for the cache misses of all runs at once.
        for run in &self.runs {
            let group = run.group_of(prefix);
            black_box([group, group + 1].map(|edge| run.low.get(run.starts[edge] as usize).map_or(0, |low| low[0])));
        }
        self.runs.iter().flat_map(move |run| run.find(prefix))
    }

    pub(super) fn forget_before(&mut self, bucket: u64) {
        self.runs.retain(|run| run.tables.last().is_some_and(|table| table.bucket >= bucket));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(bucket: u64, keys: u64) -> (TableId, Vec<u8>) {
        let hashes = (0..keys).map(|key| (bucket << 20 | key).wrapping_mul(0x9E37_79B9_7F4A_7C15).to_be_bytes());
        (TableId { bucket, index: 1 }, hashes.flat_map(|hash| hash.into_iter().take(PREFIX_BYTES)).collect())
    }

    #[test]
    fn it_names_the_table_of_each_key_after_merges_and_expiry() {
        let tables: Vec<_> = (0..1_107).map(|bucket| table(bucket, bucket * 7 % 50)).collect();
        for at_once in [1, 5, RUN_TABLES] {
            let mut index = Index::default();
            for tables in tables.chunks(at_once) {
                index.extend(tables);
                // A start does not merge.
                if at_once < RUN_TABLES {
                    index.merge_runs();
                }
            }
            (0..3).for_each(|_| index.merge_runs());
            index.forget_before(520);
            assert_eq!(index.runs.iter().map(|run| run.tables.len()).collect::<Vec<_>>(), [512, 64, 16, 2, 1]);
            for (id, prefixes) in &tables[520..] {
                assert!(prefixes.chunks(PREFIX_BYTES).all(|prefix| index.find(prefix).eq([*id])));
            }
            assert_eq!(table(9_999, 1_000).1.chunks(PREFIX_BYTES).flat_map(|new| index.find(new)).count(), 0);
        }
    }

    #[test]
    fn a_key_takes_less_than_three_and_a_half_bytes() {
        let mut index = Index::default();
        (0..9).for_each(|bucket| index.extend(&[table(bucket, super::super::FULL_BUCKET as u64)]));
        index.merge_runs();
        let bytes: usize = index.runs.iter().map(|run| size_of_val(&*run.starts) + size_of_val(&*run.low)).sum();
        assert!(bytes * 2 < 9 * super::super::FULL_BUCKET * 7, "{bytes}");
    }
}
