//! The log: records in segment files, made durable in batches.
//!
//! ```text
//!   stage ──► Staged ──► write ──► Written ──► sync ──► Synced ──► complete      one batch at a time
//!   encode, checksum     one write             one fdatasync       records may be read and acknowledged
//!
//!   …│ batch │ batch │ batch │ zeros      append only: a truncation is a batch too, with the index of the next record
//! ```
//!
//! Guarantee: records of a completed batch are read back unaltered after any crash, until they are purged or truncated;
//! otherwise opening the log reports [`Damage`]. Truncated records never reappear. After a failed write or sync the log
//! accepts nothing more until it is opened again.
//!
//! This module uses no threads, clock or randomness, and never waits.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use super::batch::{self, Header, Kind, Location, MAX_BATCH, MAX_BODY, Record};
use super::common::round_to_sector;
use super::disk::{Disk, SECTOR};
use super::marks::{Marks, Purged};
use super::recovery::{Recovered, StoredBatch, TornTail, recover, truncate_batches};
use super::segment::{self, FIRST_BATCH, Segment, SegmentHeader};
use super::spare::Spare;
use super::storage_error::{Damage, IoContext, StorageError};

/// The configuration of a log.
#[derive(Debug, Clone)]
pub struct LogOptions {
    /// Identifies this log permanently: files of another log are refused. For example a hash of the cluster's name and
    /// the node's id.
    pub id: u64,
    /// The size of one segment file in bytes, at least 4096. A larger batch gets a file of its own size. A purge frees
    /// whole files only. Creating a file means writing this many zeros.
    pub segment_bytes: u64,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self { id: 0, segment_bytes: 16 << 20 }
    }
}

/// The result of opening a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    /// The indices of the readable records.
    pub records: Range<u64>,
    pub purged: Option<Purged>,
    /// An incomplete batch at the end, which was never acknowledged and has been removed.
    pub torn: Option<TornTail>,
    /// Acknowledged records may be missing: the log accepts nothing until it is repaired.
    pub damage: Option<Damage>,
}

/// The log. See the module's documentation.
#[derive(Debug)]
pub struct Log {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) options: LogOptions,
    /// `None` only in a damaged log.
    pub(super) marks: Option<Marks>,
    pub(super) segments: BTreeMap<u64, Segment>,
    pub(super) batches: VecDeque<StoredBatch>,
    pub(super) next_index: u64,
    pub(super) next_number: u64,
    pub(super) end: Location,
    pub(super) highest: u64,
    damage: Option<Damage>,
    failed: Option<StorageError>,
    in_flight: bool,
    /// The file of the next segment, if it was created ahead of time.
    pub(super) spare: Option<Spare>,
    /// The buffer of the last batch, for reuse.
    buffer: Vec<u8>,
}

/// An encoded batch.
#[derive(Debug)]
#[must_use = "a batch must be written, synced and completed"]
pub struct Staged {
    header: Header,
    bytes: Vec<u8>,
}

/// A batch that is written and not durable yet.
#[derive(Debug)]
#[must_use = "a batch must be synced and completed"]
pub struct Written {
    header: Header,
    bytes: Vec<u8>,
    location: Location,
}

/// A durable batch.
#[derive(Debug)]
#[must_use = "a batch must be completed"]
pub struct Synced(Written);

impl Log {
    /// Opens the log, or creates an empty one whose first record will have index 0.
    ///
    /// A damaged log can be opened too: its readable records can be read, and it can be repaired; see
    /// [`Recovery::damage`].
    ///
    /// # Errors
    /// If the disk fails, or a file has a newer format version or belongs to another log.
    pub fn open(disk: Arc<dyn Disk>, options: LogOptions) -> Result<(Self, Recovery), StorageError> {
        Self::open_expected(disk, options, false)
    }

    /// Like [`Log::open`]. If a log is `expected` and there is none, it counts as damaged.
    pub(super) fn open_expected(
        disk: Arc<dyn Disk>,
        options: LogOptions,
        expected: bool,
    ) -> Result<(Self, Recovery), StorageError> {
        if options.segment_bytes < 8 * SECTOR as u64 || options.segment_bytes >= 1 << 32 {
            let why = format!("segment_bytes is {}, and must be from 4096 to below 4 GiB", options.segment_bytes);
            return Err(StorageError::Misuse(why));
        }
        disk.sync_dir().map_err(|e| StorageError::sync("the data directory", e))?;
        let (marks, marks_damage) = match Marks::open(&disk) {
            Ok(marks) => (marks, None),
            Err(StorageError::Damage(damage)) => (None, Some(damage)),
            Err(error) => return Err(error),
        };
        let (purged, newest) = marks.as_ref().map_or((0, 0), |marks| (marks.after_purged(), marks.newest));
        let mut found = recover(&*disk, options.id, purged, newest)?;
        let marks_damage = marks_damage.or_else(|| {
            let missing = marks.is_none() && (expected || found.highest > 0);
            missing.then(|| Damage::whole("log-marks.slots", 0, "it is missing"))
        });
        if let Some(damage) = marks_damage {
            let numbers: Vec<u64> = found.chain.keys().copied().collect();
            found.discard_log(damage, &numbers, purged, &*disk, options.id)?;
        }
        let torn = found.torn.take();
        let last = found.last.take();
        let void = std::mem::take(&mut found.void);
        let mut log = Self::from_recovered(disk, options, marks, found);
        if log.damage.is_none() {
            log.finish_recovery(last, &void)?;
        }
        let recovery =
            Recovery { records: log.records(), purged: log.purged().cloned(), torn, damage: log.damage.clone() };
        Ok((log, recovery))
    }

    fn from_recovered(disk: Arc<dyn Disk>, options: LogOptions, marks: Option<Marks>, found: Recovered) -> Self {
        Self {
            disk,
            options,
            marks,
            segments: found.chain,
            batches: found.batches,
            next_index: found.next_index,
            next_number: found.next_number,
            end: found.end,
            highest: found.highest,
            damage: found.damage,
            failed: None,
            in_flight: false,
            spare: None,
            buffer: Vec::new(),
        }
    }

    /// Makes the recovered log durable and removes what is left over, before the log is used.
    fn finish_recovery(&mut self, last: Option<(Location, Vec<u8>)>, void: &[String]) -> Result<(), StorageError> {
        // Unfinished segments go first: a new one is created under the same name.
        let (unfinished, void): (Vec<_>, Vec<_>) = void.iter().partition(|name| segment::is_unfinished(name));
        for name in unfinished {
            self.disk.remove(name).context("removing", name)?;
        }
        if self.marks.is_none() {
            self.marks = Some(Marks::create(&self.disk, 0, None)?);
        }
        if let Some(segment) = self.segments.get_mut(&self.end.segment) {
            // After an earlier failed sync, what was read may exist only in the page cache. So the last batch is
            // written again, and zeros over a torn one.
            if let Some((location, bytes)) = &last {
                segment.write_at(&*self.disk, location.offset, bytes)?;
            }
            segment.clear_from(&*self.disk, self.end.offset)?;
            segment.sync(&*self.disk)?;
        } else {
            self.add_segment(self.segment_capacity())?;
        }
        if self.marks()?.newest < self.highest {
            self.save_marks(self.marks()?.purged.clone())?;
        }
        for name in void {
            self.disk.remove(name).context("removing", name)?;
        }
        self.skip_to_purged()
    }

    /// The indices of the records in the log.
    pub fn records(&self) -> Range<u64> {
        let purged = self.marks.as_ref().map_or(0, Marks::after_purged);
        let first = self.batches.front().map_or(self.next_index, |batch| batch.first.max(purged));
        first..self.next_index
    }

    /// The size in bytes of all batches with these records.
    pub fn bytes(&self) -> u64 {
        self.batches.iter().map(|batch| u64::from(batch.size)).sum()
    }

    /// The index of the next record.
    pub fn next_index(&self) -> u64 {
        self.next_index
    }

    pub fn purged(&self) -> Option<&Purged> {
        self.marks.as_ref()?.purged.as_ref()
    }

    /// Why acknowledged records may be missing, if they may.
    pub fn damage(&self) -> Option<&Damage> {
        self.damage.as_ref()
    }

    /// Marks the log as damaged although its own files are not, because the snapshot before it is lost. It then accepts
    /// nothing until it is repaired.
    pub fn mark_damaged(&mut self, damage: Damage) {
        self.damage.get_or_insert(damage);
    }

    /// The error that stopped the log, if any.
    pub fn failure(&self) -> Option<&StorageError> {
        self.failed.as_ref()
    }

    /// Encodes records as one batch. They must continue the log.
    ///
    /// # Errors
    /// `Gap` and `TooLarge` leave the log usable. `Stopped`, `Damage`.
    pub fn stage(&mut self, records: &[Record]) -> Result<Staged, StorageError> {
        self.check_running()?;
        if records.is_empty() {
            return Err(StorageError::Misuse("a batch has at least one record".into()));
        }
        let mut total = 0;
        for (expected, record) in (self.next_index..).zip(records) {
            if record.index != expected {
                return Err(StorageError::Gap { expected, found: record.index });
            }
            let size = record.body.len();
            if size > MAX_BODY {
                return Err(StorageError::TooLarge { what: "a record", size, limit: MAX_BODY });
            }
            total += record.size();
        }
        if total > MAX_BATCH {
            return Err(StorageError::TooLarge { what: "a batch", size: total, limit: MAX_BATCH });
        }
        Ok(self.encode(Kind::Records, self.next_index, records))
    }

    /// Encodes a truncation: removes all records after `after`, or all records if it is `None`.
    ///
    /// # Errors
    /// `Misuse` if this would remove purged records. `Stopped`, `Damage`.
    pub fn stage_truncate(&mut self, after: Option<u64>) -> Result<Staged, StorageError> {
        self.check_running()?;
        let next = after.map_or(0, |index| index.saturating_add(1));
        let records = self.records();
        if next < records.start || next > records.end {
            let why = format!("cannot truncate to index {next}: the log has the records {records:?}");
            return Err(StorageError::Misuse(why));
        }
        Ok(self.encode(Kind::NextIndex, next, &[]))
    }

    fn encode(&mut self, kind: Kind, first: u64, records: &[Record]) -> Staged {
        self.in_flight = true;
        let mut header = Header {
            kind,
            log: self.options.id,
            number: self.next_number,
            first,
            count: 0,
            payload: 0,
            synced: self.end,
            mask: 0,
        };
        let mut bytes = std::mem::take(&mut self.buffer);
        batch::encode(&mut header, records, &mut bytes);
        Staged { header, bytes }
    }

    /// Writes a batch. Starts a new segment if the current one is full.
    ///
    /// # Errors
    /// Any error stops the log.
    pub fn write(&mut self, staged: Staged) -> Result<Written, StorageError> {
        let Staged { header, bytes } = staged;
        let size = bytes.len() as u64;
        let full = self.segments.get(&self.end.segment).is_none_or(|now| self.end.offset + size > now.header.capacity);
        if full {
            let made = self.add_segment(self.segment_capacity().max(FIRST_BATCH + size));
            made.and_then(|()| self.save_marks(self.marks()?.purged.clone())).map_err(|e| self.stop(e))?;
        }
        let location = self.end;
        debug_assert!(header.synced <= location, "a batch is written after what was synced");
        let segment = self.segments.get_mut(&location.segment).expect("the end is in a segment");
        segment.write_at(&*self.disk, location.offset, &bytes).map_err(|e| self.stop(e))?;
        Ok(Written { header, bytes, location })
    }

    /// Makes a batch durable.
    ///
    /// # Errors
    /// Any error stops the log.
    pub fn sync(&mut self, written: Written) -> Result<Synced, StorageError> {
        let segment = self.segments.get_mut(&written.location.segment).expect("a batch is in a segment");
        match segment.sync(&*self.disk) {
            Ok(()) => Ok(Synced(written)),
            Err(error) => Err(self.stop(error)),
        }
    }

    /// Completes a durable batch: its records can now be read and acknowledged.
    pub fn complete(&mut self, synced: Synced) {
        let Written { header, bytes, location } = synced.0;
        match header.kind {
            Kind::Records => self.batches.push_back(StoredBatch {
                first: header.first,
                next: header.next(),
                location,
                size: u32::try_from(bytes.len()).expect("limited by MAX_BATCH"),
            }),
            Kind::NextIndex => truncate_batches(&mut self.batches, header.first),
        }
        self.next_index = header.next();
        self.next_number = header.number + 1;
        self.end.offset = location.offset + bytes.len() as u64;
        self.buffer = bytes;
        // Do not keep the memory of an unusually large batch.
        if self.buffer.capacity() > 4 << 20 {
            self.buffer = Vec::new();
        }
        self.in_flight = false;
    }

    /// Purges all records up to `index` and stores `mark`; durable on return. `index` may be beyond the last record:
    /// the log then continues after it.
    ///
    /// The caller must have synced a snapshot that covers these records.
    ///
    /// # Errors
    /// `Misuse` if a batch is in progress. `Stopped`, `Damage`. Any other error stops the log.
    pub fn purge_up_to(&mut self, index: u64, mark: bytes::Bytes) -> Result<(), StorageError> {
        self.check_running()?;
        if self.purged().is_some_and(|purged| index <= purged.index) {
            return Ok(());
        }
        match self.save_marks(Some(Purged { index, mark })) {
            Ok(()) => {}
            Err(error @ StorageError::TooLarge { .. }) => return Err(error),
            Err(error) => return Err(self.stop(error)),
        }
        self.skip_to_purged()?;
        while self.batches.front().is_some_and(|batch| batch.next <= index + 1) {
            self.batches.pop_front();
        }
        let needed = self.batches.front().map_or(self.end.segment, |batch| batch.location.segment);
        let kept = self.segments.split_off(&needed);
        let dropped = std::mem::replace(&mut self.segments, kept);
        for segment in dropped.into_values() {
            self.disk.remove(&segment.name).context("removing", &segment.name).map_err(|e| self.stop(e))?;
        }
        Ok(())
    }

    /// If the purge went beyond the last record, writes the index of the next record to the log.
    fn skip_to_purged(&mut self) -> Result<(), StorageError> {
        let next = self.marks()?.after_purged();
        if self.next_index >= next {
            return Ok(());
        }
        let staged = self.encode(Kind::NextIndex, next, &[]);
        let written = self.write(staged)?;
        let synced = self.sync(written)?;
        self.complete(synced);
        Ok(())
    }

    pub(super) fn segment_capacity(&self) -> u64 {
        round_to_sector(self.options.segment_bytes)
    }

    fn add_segment(&mut self, capacity: u64) -> Result<(), StorageError> {
        let header = SegmentHeader {
            repair: false,
            log: self.options.id,
            number: self.highest + 1,
            capacity,
            before: self.end,
            first_batch: self.next_number,
            next_index: self.next_index,
        };
        let segment = match self.spare.take_if(|spare| spare.capacity == capacity) {
            Some(spare) => spare.become_segment(&*self.disk, header)?,
            None => Segment::create(&*self.disk, header)?,
        };
        // Everything in it is synced, because only one batch is in progress at a time.
        if let Some(full) = self.segments.get_mut(&self.end.segment) {
            full.close();
        }
        self.highest = header.number;
        self.end = Location { segment: header.number, offset: FIRST_BATCH };
        self.segments.insert(header.number, segment);
        Ok(())
    }

    fn marks(&self) -> Result<&Marks, StorageError> {
        self.marks.as_ref().ok_or_else(|| StorageError::Misuse("a damaged log has no marks".into()))
    }

    fn save_marks(&mut self, purged: Option<Purged>) -> Result<(), StorageError> {
        let newest = self.highest;
        match &mut self.marks {
            Some(marks) => marks.save(newest, purged),
            None => Err(StorageError::Misuse("a damaged log has no marks".into())),
        }
    }

    fn check_running(&self) -> Result<(), StorageError> {
        if let Some(first) = &self.failed {
            return Err(first.again());
        }
        if let Some(damage) = &self.damage {
            return Err(damage.clone().into());
        }
        if self.in_flight {
            return Err(StorageError::Misuse("one batch at a time: complete the current one first".into()));
        }
        Ok(())
    }

    fn stop(&mut self, error: StorageError) -> StorageError {
        self.failed.get_or_insert(error).clone()
    }
}
