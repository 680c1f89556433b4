//! The durable files of a node: the log, its Raft vote, and snapshots.
//!
//! ```text
//!   LogWriter (thread or task) ── LogFiles ──┬── Log           log-….seg, log-marks.slots
//!                                            └── SlotFile      ballot.slots (the vote)
//!                                 SnapshotStore                snapshot.manifest, section-….sec
//!                                            └────── Disk: RealDisk, or testing::SimDisk
//! ```
//!
//! Guarantee: acknowledged data is there after a crash, unaltered, or the damage is reported; data is never missing
//! silently. After a failed write or sync nothing more is acknowledged.
//!
//! This module does not know Raft or the content of records, and uses neither a clock nor randomness.

mod batch;
mod common;
mod disk;
mod log;
mod log_files;
mod log_repair;
mod marks;
mod reading;
mod real_disk;
mod recovery;
mod section_reader;
mod segment;
mod slots;
mod snapshot_store;
mod spare;
pub(crate) mod stopwatch;
mod storage_error;
mod tail;
pub mod testing;
mod writer;

pub use batch::{MAX_BATCH, MAX_BODY, Record};
pub(crate) use disk::Origin;
pub use disk::{Disk, DiskFile, FileId, SECTOR};
pub use log::{Log, LogOptions, Recovery, Staged, Synced, Written};
pub use log_files::LogFiles;
pub use log_repair::{Repair, RepairFrom};
pub use marks::{MAX_MARK, Purged};
pub use real_disk::RealDisk;
pub use recovery::TornTail;
pub use slots::{MAX_VALUE, SlotFile};
pub use snapshot_store::{MAX_SECTION_ID, Manifest, SectionId, SnapshotStore, StoredSection};
pub use spare::{Spare, SparePlan};
pub use storage_error::{Damage, StorageError};
pub use writer::{Flushed, LogWriter, Pace, Spawn, WriterOptions};
