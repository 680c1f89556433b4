//! Reads from the files of a running node up to where its log is purged.

use std::{fs, path::Path, sync::Arc};

use verdict_raft_log::files::{Disk, RealDisk, SlotFile};

const FILE: &str = "log-marks.slots";
/// The index follows the number of the newest segment, and a flag.
const INDEX_OFFSET: usize = 9;

/// None before the first purge, and possibly while the node writes the file.
pub(super) fn last_purged(data_folder: &Path) -> Option<u64> {
    // The node has locked its folder.
    let copy = tempfile::tempdir().unwrap();
    fs::copy(data_folder.join(FILE), copy.path().join(FILE)).unwrap();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(copy.path()).unwrap());
    let marks = SlotFile::open(&disk, FILE).ok()??;
    let index = marks.value()?.get(INDEX_OFFSET..)?.first_chunk()?;
    Some(u64::from_le_bytes(*index))
}
