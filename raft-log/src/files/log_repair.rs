//! Repairs a damaged log with records from a peer.
//!
//! ```text
//!   damaged   │ seg 3 intact │ seg 4 intact ✗ damaged … │ seg 5 │
//!   repaired  │ seg 3 intact │ seg 4 intact │                   seg 6: "continues at ✗", the peer's records
//! ```
//!
//! Guarantee: a repair is atomic. The peer's records are written to a temporary file. Renaming it makes it the newest
//! segment, and its header omits the damaged part from the chain. After a crash before that, the log is still damaged
//! and is repaired again. The record before the repair is made durable first, because the last batch that was read may
//! exist only in the page cache.

use super::batch::{self, Header, Kind, Location, MAX_BODY, Record};
use super::log::{Log, Recovery};
use super::marks::{Marks, Purged};
use super::segment::{SegmentBuilder, SegmentHeader};
use super::storage_error::StorageError;

/// Where a repair starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RepairFrom {
    /// Keep the readable records up to this one. The peer must have the same record: the same term at the same index.
    After(u64),
    /// Keep no records: the log starts again after a snapshot, or at index 0.
    Start(Option<Purged>),
}

/// A repair in progress.
#[derive(Debug)]
pub struct Repair<'a> {
    log: &'a mut Log,
    builder: SegmentBuilder,
    before: Location,
    synced: Location,
    first_index: u64,
    next_index: u64,
    first_number: u64,
    next_number: u64,
    purged: Option<Option<Purged>>,
    buffer: Vec<u8>,
}

impl Log {
    /// Starts a repair. The log stays damaged until [`Repair::finish`]. Dropping the repair cancels it.
    ///
    /// # Errors
    /// `Misuse` if there is no damage, or if `After` refers to a record that is not readable. Disk errors.
    pub fn repair(&mut self, from: RepairFrom) -> Result<Repair<'_>, StorageError> {
        if self.damage().is_none() {
            return Err(StorageError::Misuse("this log is not damaged: there is nothing to repair".into()));
        }
        let (before, next_index, purged) = match from {
            RepairFrom::After(index) => {
                let batch = self.batches.iter().find(|batch| batch.first <= index && index < batch.next);
                let Some(batch) = batch else {
                    let why = format!("record {index} is not readable: the readable records are {:?}", self.records());
                    return Err(StorageError::Misuse(why));
                };
                let (location, size) = (batch.location, batch.size);
                self.write_again(location, size)?;
                (Location { offset: location.offset + u64::from(size), ..location }, index + 1, None)
            }
            RepairFrom::Start(purged) => {
                let next = purged.as_ref().map_or(0, |purged| purged.index + 1);
                (Location::NONE, next, Some(purged))
            }
        };
        let builder = SegmentBuilder::start(&*self.disk, self.highest + 1)?;
        let number = self.next_number;
        Ok(Repair {
            log: self,
            builder,
            before,
            synced: before,
            first_index: next_index,
            next_index,
            first_number: number,
            next_number: number,
            purged,
            buffer: Vec::new(),
        })
    }

    /// Writes a batch again and syncs it. A sync alone is not enough after a failed one, because the kernel then
    /// considers the data written.
    fn write_again(&mut self, location: Location, size: u32) -> Result<(), StorageError> {
        let segment = self.segments.get_mut(&location.segment).expect("a readable batch is in a segment");
        let mut bytes = vec![0; size as usize];
        segment.read_at(&*self.disk, location.offset, &mut bytes)?;
        segment.write_at(&*self.disk, location.offset, &bytes)?;
        segment.sync(&*self.disk)
    }
}

impl Repair<'_> {
    /// The index of the next record to add.
    pub fn next_index(&self) -> u64 {
        self.next_index
    }

    /// Adds records from a peer, in order.
    ///
    /// # Errors
    /// `Gap` and `TooLarge` leave the repair usable. Disk errors.
    pub fn push(&mut self, records: &[Record]) -> Result<(), StorageError> {
        for record in records {
            if record.index != self.next_index {
                return Err(StorageError::Gap { expected: self.next_index, found: record.index });
            }
            if record.body.len() > MAX_BODY {
                return Err(StorageError::TooLarge { what: "a record", size: record.body.len(), limit: MAX_BODY });
            }
            let mut header = Header {
                kind: Kind::Records,
                log: self.log.options.id,
                number: self.next_number,
                first: self.next_index,
                count: 0,
                payload: 0,
                synced: self.synced,
                mask: 0,
            };
            batch::encode(&mut header, std::slice::from_ref(record), &mut self.buffer);
            let end = self.builder.at + self.buffer.len() as u64;
            if end >= 1 << 32 {
                return Err(StorageError::TooLarge { what: "a repair", size: usize::MAX, limit: u32::MAX as usize });
            }
            self.builder.push(&self.buffer)?;
            self.synced = Location { segment: self.log.highest + 1, offset: end };
            (self.next_index, self.next_number) = (header.next(), self.next_number + 1);
        }
        Ok(())
    }

    /// Completes the repair and opens the log again.
    ///
    /// # Errors
    /// `Misuse` if some of the records that may be missing were not added. Disk errors.
    pub fn finish(self) -> Result<Recovery, StorageError> {
        if let Some(damage) = self.log.damage()
            && self.next_index <= *damage.lost.end()
        {
            let next = self.next_index;
            let end = damage.lost.end();
            let why = format!("the repair ends before record {next}, but records up to {end} may be missing");
            return Err(StorageError::Misuse(why));
        }
        self.finish_unchecked()
    }

    /// Like [`Repair::finish`], without that check: for a caller that knows that no later record was acknowledged.
    ///
    /// # Errors
    /// Disk errors.
    pub fn finish_unchecked(self) -> Result<Recovery, StorageError> {
        let number = self.log.highest + 1;
        let header = SegmentHeader {
            repair: true,
            log: self.log.options.id,
            number,
            capacity: self.builder.at.max(self.log.options.segment_bytes),
            before: self.before,
            first_batch: self.first_number,
            next_index: self.first_index,
        };
        let disk = self.log.disk.clone();
        if let Some(purged) = self.purged {
            // If the process stops here, the segment that the marks refer to does not exist, which is detected as
            // damage again.
            match &mut self.log.marks {
                Some(marks) => marks.save(number, purged)?,
                None => self.log.marks = Some(Marks::create(&disk, number, purged)?),
            }
        }
        self.builder.finish(&*disk, header)?;
        let (log, recovery) = Log::open(disk, self.log.options.clone())?;
        *self.log = log;
        Ok(recovery)
    }
}
