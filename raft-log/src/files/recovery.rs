//! Reads the log when it is opened, and distinguishes complete, torn and damaged batches.
//!
//! ```text
//!   newest segment's header ─ contains where the log before it ends ─► … ─► the chain, read from its start
//!
//!   the batch is complete                                       keep it
//!   in the newest segment, no complete batch after it, and
//!     the header or a sector of the batch is all zeros          torn: never acknowledged, remove it
//!   anything else                                               damage: acknowledged records may be missing
//! ```
//!
//! Guarantee: acknowledged records are never omitted silently. A batch is written only after everything before it is
//! synced. So a complete batch or a newer segment proves that everything before it was synced and may have been
//! acknowledged.
//!
//! Known limit: if the disk turns a sector of the very last batch into zeros, that batch looks torn even if it was
//! acknowledged.

use std::collections::{BTreeMap, VecDeque};

use super::batch::{self, Header, HeaderScan, Kind, Location};
use super::disk::{Disk, SECTOR};
use super::segment::{self, FIRST_BATCH, NewerBatches, Segment};
use super::spare::SPARE;
use super::storage_error::{Damage, StorageError};

/// The position of one batch and its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StoredBatch {
    pub(super) first: u64,
    /// The index after its last valid record.
    pub(super) next: u64,
    pub(super) location: Location,
    pub(super) size: u32,
}

/// An incomplete batch that was being written when the node stopped, and was removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TornTail {
    pub file: String,
    pub offset: u64,
    pub bytes: u64,
}

/// The result of reading the log.
#[derive(Debug)]
pub(super) struct Recovered {
    pub(super) chain: BTreeMap<u64, Segment>,
    pub(super) batches: VecDeque<StoredBatch>,
    pub(super) next_index: u64,
    pub(super) next_number: u64,
    /// The position of the next batch.
    pub(super) end: Location,
    /// The last batch, if the newest segment has one.
    pub(super) last: Option<(Location, Vec<u8>)>,
    pub(super) torn: Option<TornTail>,
    pub(super) damage: Option<Damage>,
    /// The highest number of any segment file, valid or not.
    pub(super) highest: u64,
    /// Files that are no longer part of the log.
    pub(super) void: Vec<String>,
}

enum Next {
    Batch(Header),
    /// Not a complete batch: what is wrong, its header if that is valid, and details.
    Bad(&'static str, Option<Header>, String),
}

/// Reads the log without changing anything on disk. `purged` is the index after the last purged record; `newest` is the
/// lowest possible number of the newest segment.
pub(super) fn recover(disk: &dyn Disk, log: u64, purged: u64, newest: u64) -> Result<Recovered, StorageError> {
    let names = disk.list().map_err(|e| StorageError::of("listing", "the data directory", e))?;
    let numbers: Vec<u64> = names.iter().filter_map(|name| segment::number(name)).collect();
    let highest = numbers.last().copied().unwrap_or(0);
    let mut found = Recovered {
        chain: BTreeMap::new(),
        batches: VecDeque::new(),
        next_index: purged,
        next_number: 1,
        end: Location::NONE,
        last: None,
        torn: None,
        damage: None,
        highest,
        void: names.iter().filter(|name| segment::is_unfinished(name) || *name == SPARE).cloned().collect(),
    };
    let mut next = numbers.last().copied();
    while let Some(number) = next {
        let segment = match Segment::open(disk, number, log) {
            Ok(segment) => segment,
            Err(StorageError::Damage(damage)) => {
                found.discard_log(damage, &numbers, purged, disk, log)?;
                return Ok(found);
            }
            Err(error) => return Err(error),
        };
        let before = segment.header.before.segment;
        found.chain.insert(number, segment);
        next = (before < number && numbers.binary_search(&before).is_ok()).then_some(before);
    }
    let void = numbers.iter().filter(|number| !found.chain.contains_key(number)).map(|number| segment::name(*number));
    found.void.extend(void);
    found.read_chain(disk, log)?;
    found.check_ends(purged, newest);
    found.remove_purged(purged);
    Ok(found)
}

impl Recovered {
    fn read_chain(&mut self, disk: &dyn Disk, log: u64) -> Result<(), StorageError> {
        let chain: Vec<u64> = self.chain.keys().copied().collect();
        for (position, number) in chain.iter().enumerate() {
            let header = self.chain[number].header;
            if position == 0 {
                (self.next_index, self.next_number) = (header.next_index, header.first_batch);
            } else if header.repair {
                self.truncate(header.next_index);
                self.next_number = header.first_batch;
            }
            let bytes = self.chain[number].read(disk)?;
            let bound = chain.get(position + 1).map(|next| self.chain[next].header.before.offset);
            if header.next_index != self.next_index || header.first_batch != self.next_number {
                return self.stop_at_damage(
                    disk,
                    &chain[position..],
                    0,
                    "its header does not match the segment before it",
                    log,
                );
            }
            if (bytes.len() as u64) < bound.unwrap_or(header.capacity) {
                return self.stop_at_damage(
                    disk,
                    &chain[position..],
                    bytes.len() as u64,
                    "the file was cut short",
                    log,
                );
            }
            let previous_end = header.before;
            if !self.read_segment(disk, &chain[position..], &bytes, bound, previous_end, log)? {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Reads one segment. Returns whether it has no damage. `rest` is the chain from this segment on.
    fn read_segment(
        &mut self,
        disk: &dyn Disk,
        rest: &[u64],
        bytes: &[u8],
        bound: Option<u64>,
        mut synced: Location,
        log: u64,
    ) -> Result<bool, StorageError> {
        let number = rest[0];
        let end = bound.unwrap_or(bytes.len() as u64).min(bytes.len() as u64);
        let mut at = FIRST_BATCH;
        let mut last = None;
        while at < end {
            match self.next_batch(number, bytes, at, synced, log)? {
                Next::Batch(header) => {
                    let location = Location { segment: number, offset: at };
                    match header.kind {
                        Kind::Records => self.batches.push_back(StoredBatch {
                            first: header.first,
                            next: header.next(),
                            location,
                            size: u32::try_from(header.size()).expect("limited by MAX_BATCH"),
                        }),
                        Kind::NextIndex => self.truncate(header.first),
                    }
                    (self.next_index, self.next_number) = (header.next(), header.number + 1);
                    last = Some((location, header.size()));
                    at += header.size();
                    synced = Location { segment: number, offset: at };
                }
                Next::Bad(what, header, detail) => {
                    if bound.is_none() {
                        match classify_end(bytes, at, header) {
                            SegmentEnd::Empty => break,
                            SegmentEnd::Torn { until } => {
                                let file = self.chain[&number].name.clone();
                                self.torn = Some(TornTail { file, offset: at, bytes: until - at });
                                break;
                            }
                            SegmentEnd::Damaged => {}
                        }
                    }
                    let what = if detail.is_empty() { what.to_owned() } else { format!("{what}: {detail}") };
                    self.stop_at_damage(disk, rest, at, &what, log)?;
                    return Ok(false);
                }
            }
        }
        if bound.is_some() && at != end {
            self.stop_at_damage(disk, rest, at, "the next segment continues elsewhere", log)?;
            return Ok(false);
        }
        self.end = Location { segment: number, offset: at };
        self.last =
            last.map(|(location, size)| (location, slice(bytes, location.offset, location.offset + size).to_vec()));
        Ok(true)
    }

    fn next_batch(&self, number: u64, bytes: &[u8], at: u64, synced: Location, log: u64) -> Result<Next, StorageError> {
        let newer = |offset, found| StorageError::Newer {
            file: segment::name(number),
            offset,
            found,
            supported: batch::VERSION,
        };
        let header = match batch::read_header(slice(bytes, at, bytes.len() as u64)) {
            HeaderScan::Header(header) => header,
            HeaderScan::Newer(version) => return Err(newer(at, version)),
            HeaderScan::NoHeader => return Ok(Next::Bad("no batch starts here", None, String::new())),
        };
        let bad = |what| Ok(Next::Bad(what, None, String::new()));
        if header.log != log {
            return bad("a batch of another log");
        }
        if header.number != self.next_number {
            return bad("a batch with an unexpected number");
        }
        // The first batch of a segment may have been encoded before or after the segment was created.
        let begins = at == FIRST_BATCH && header.synced == (Location { segment: number, offset: at });
        if header.synced != synced && !begins {
            return bad("a batch that does not follow the one before it");
        }
        if header.kind == Kind::Records && header.first != self.next_index {
            return bad("a batch with an unexpected index");
        }
        if at + header.size() > bytes.len() as u64 {
            return bad("a batch that is longer than its file");
        }
        match batch::decode(&header, slice(bytes, at, at + header.size()).to_vec()) {
            Ok(_) => Ok(Next::Batch(header)),
            Err(batch::BadRecord { at: within, newer: Some(version), .. }) => Err(newer(at + within as u64, version)),
            Err(bad) => Ok(Next::Bad("a damaged batch", Some(header), format!("{} at {}", bad.what, bad.at))),
        }
    }

    /// Removes the records from `index` on.
    fn truncate(&mut self, index: u64) {
        truncate_batches(&mut self.batches, index);
        self.next_index = index;
    }

    /// Stops reading at damage, and determines which records may be missing.
    fn stop_at_damage(
        &mut self,
        disk: &dyn Disk,
        rest: &[u64],
        offset: u64,
        what: &str,
        log: u64,
    ) -> Result<(), StorageError> {
        let mut newer = NewerBatches::default();
        let mut open_ended = false;
        for (position, number) in rest.iter().enumerate() {
            let segment = &self.chain[number];
            let from = if position == 0 { offset } else { FIRST_BATCH };
            if position > 0 {
                let index = segment.header.next_index;
                let (low, high) = newer.range.unwrap_or((index, index));
                newer.range = Some((low.min(index), high.max(index)));
            }
            open_ended = newer.scan(&segment.read(disk)?, from, log, self.next_number);
        }
        let keep = newer.range.map_or(self.next_index, |(low, _)| low.min(self.next_index));
        let after = newer.range.map_or(keep, |(_, high)| high);
        self.truncate(keep);
        self.damage = Some(Damage {
            file: self.chain[&rest[0]].name.clone(),
            offset,
            what: what.into(),
            lost: keep..=after.max(keep + 1) - 1,
            open_ended: open_ended || newer.range.is_none(),
        });
        Ok(())
    }

    /// Discards the whole log, because its chain cannot be followed.
    pub(super) fn discard_log(
        &mut self,
        damage: Damage,
        numbers: &[u64],
        purged: u64,
        disk: &dyn Disk,
        log: u64,
    ) -> Result<(), StorageError> {
        let mut newer = NewerBatches::default();
        for number in numbers {
            match Segment::open(disk, *number, log) {
                Ok(segment) => {
                    newer.scan(&segment.read(disk)?, FIRST_BATCH, log, 0);
                }
                Err(StorageError::Damage(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let after = newer.range.map_or(purged, |(_, high)| high);
        self.chain.clear();
        self.batches.clear();
        self.next_index = purged;
        self.damage = Some(Damage { lost: purged..=after.max(purged + 1) - 1, open_ended: true, ..damage });
        Ok(())
    }

    /// Checks that the log begins and ends where it should.
    fn check_ends(&mut self, purged: u64, newest: u64) {
        let missing =
            |file: String, lost, open_ended| Damage { file, offset: 0, what: "it is missing".into(), lost, open_ended };
        if self.highest < newest {
            let lost = self.next_index..=self.next_index;
            let damage = self.damage.get_or_insert_with(|| missing(segment::name(newest), lost, true));
            damage.open_ended = true;
        }
        let first = self.batches.front().map_or(self.next_index, |batch| batch.first);
        if first > purged {
            let before = self.chain.values().next().map_or(0, |first| first.header.before.segment);
            let lost = purged..=self.next_index.max(purged + 1) - 1;
            let damage = self.damage.get_or_insert_with(|| missing(segment::name(before), lost, false));
            damage.lost = purged..=*damage.lost.end();
            self.batches.clear();
            self.next_index = purged;
        }
    }

    /// Removes purged records, and the segments that contain no others.
    fn remove_purged(&mut self, purged: u64) {
        while self.batches.front().is_some_and(|batch| batch.next <= purged) {
            self.batches.pop_front();
        }
        let needed = self.batches.front().map_or(self.end.segment, |batch| batch.location.segment);
        if self.damage.is_none() {
            let kept = self.chain.split_off(&needed);
            let dropped = std::mem::replace(&mut self.chain, kept);
            self.void.extend(dropped.into_values().map(|segment| segment.name));
        }
    }
}

/// Removes the records from `index` on. If `index` is beyond the end, removes all records.
pub(super) fn truncate_batches(batches: &mut VecDeque<StoredBatch>, index: u64) {
    if batches.back().is_some_and(|batch| batch.next < index) {
        batches.clear();
    }
    while batches.back().is_some_and(|batch| batch.first >= index) {
        batches.pop_back();
    }
    if let Some(batch) = batches.back_mut() {
        batch.next = batch.next.min(index);
    }
}

enum SegmentEnd {
    Empty,
    /// An incomplete batch, followed by nothing but zeros from `until` on.
    Torn {
        until: u64,
    },
    Damaged,
}

/// Classifies the end of the newest segment, where there is no complete batch.
fn classify_end(bytes: &[u8], at: u64, header: Option<Header>) -> SegmentEnd {
    let tail = slice(bytes, at, bytes.len() as u64);
    // The unwritten part has megabytes, so it is compared in sectors.
    let is_written = |sector: &[u8]| sector != &[0; SECTOR][..sector.len()];
    let Some(sector) = tail.chunks(SECTOR).rposition(is_written) else { return SegmentEnd::Empty };
    let written = &tail[..tail.len().min((sector + 1) * SECTOR)];
    let last = written.iter().rposition(|byte| *byte != 0).expect("its last sector is written");
    let until = (at + last as u64 + 1).next_multiple_of(SECTOR as u64).min(bytes.len() as u64);
    match header {
        Some(header) => {
            let batch = slice(bytes, at, at + header.size());
            let a_sector_is_missing = batch.chunks(SECTOR).any(batch::is_zero);
            if a_sector_is_missing && until <= at + header.size() {
                SegmentEnd::Torn { until }
            } else {
                SegmentEnd::Damaged
            }
        }
        None => {
            // The header was never written, but sectors of its batch were. No complete batch may follow: it would have
            // been written only after this one was synced.
            let no_header = batch::is_zero(slice(bytes, at, at + SECTOR as u64));
            let nothing_newer =
                !tail.chunks(SECTOR).any(|sector| matches!(batch::read_header(sector), HeaderScan::Header(_)));
            if no_header && nothing_newer { SegmentEnd::Torn { until } } else { SegmentEnd::Damaged }
        }
    }
}

fn slice(bytes: &[u8], from: u64, to: u64) -> &[u8] {
    let bound = |at: u64| usize::try_from(at).unwrap_or(bytes.len()).min(bytes.len());
    &bytes[bound(from)..bound(to)]
}
