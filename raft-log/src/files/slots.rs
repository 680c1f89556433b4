//! A file with a small value that is replaced often and must never be lost: the vote, and the purge point.
//!
//! ```text
//!   file      slot 0: 8 sectors │ slot 1: 8 sectors          new values alternate between the slots
//!   sector    0 "vslt"  4 version u16  6 part u8  7 parts u8  8 generation u64  16 length u32
//!             20 a part of the value, up to 488 bytes         508 crc32c u32            (little endian)
//! ```
//!
//! Guarantee: when [`SlotFile::save`] returns, the value is durable; a crash during it leaves the previous value or the
//! new one. A disk writes each sector completely or not at all, so a crash never causes a wrong checksum. A sector with
//! one was damaged, and the file then returns an error rather than the previous value: with an older vote, the node
//! could vote twice in one term.

use std::sync::Arc;

use bytes::{BufMut, Bytes};

use super::common::{append_checksum, replace_file, strip_checksum, u16_at, u32_at, u64_at};
use super::disk::{Disk, DiskFile, SECTOR};
use super::storage_error::{Damage, IoContext, StorageError};

const MAGIC: &[u8; 4] = b"vslt";
const VERSION: u16 = 1;

const HEAD: usize = 20;
const PART: usize = SECTOR - HEAD - 4;
const PARTS: usize = 8;
const SLOT: usize = PARTS * SECTOR;

/// The largest value, in bytes.
pub const MAX_VALUE: usize = PARTS * PART;

/// A durable value of up to [`MAX_VALUE`] bytes.
#[derive(Debug)]
pub struct SlotFile {
    name: String,
    file: Box<dyn DiskFile>,
    /// The generation of the current value; 0 if none was saved yet.
    generation: u64,
    /// The slot of the current value. The next value goes to the other one.
    slot: usize,
    /// At least as high as any generation in the file, including those of torn writes.
    highest: u64,
    value: Option<Bytes>,
    /// After a failed write or sync, the content of the file is unknown until it is opened again.
    failed: Option<StorageError>,
}

impl SlotFile {
    /// Creates or replaces the file, with or without a value; durable on return.
    pub fn create(disk: &Arc<dyn Disk>, name: &str, value: Option<Bytes>) -> Result<Self, StorageError> {
        let mut image = slot_image(PARTS, 0, &[]);
        let second = slot_image(PARTS, 0, &[]);
        if let Some(value) = value {
            check_size(&value)?;
            image = slot_image(PARTS, 1, &value);
        }
        image.extend_from_slice(&second);
        replace_file(&**disk, name, &[&image])?;
        Self::open(disk, name)?.ok_or_else(|| Damage::whole(name, 0, "it was removed while it was created").into())
    }

    /// Opens the file and makes sure that its value is durable. `None` if the file does not exist.
    ///
    /// # Errors
    /// `Damage` if the current value is uncertain.
    pub fn open(disk: &Arc<dyn Disk>, name: &str) -> Result<Option<Self>, StorageError> {
        let file = match disk.open(name) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(StorageError::of("opening", name, error)),
        };
        let size = file.size().context("measuring", name)?;
        if size != 2 * SLOT as u64 {
            return Err(Damage::whole(name, size.min(2 * SLOT as u64), format!("it is {size} bytes long")).into());
        }
        let mut image = vec![0; 2 * SLOT];
        file.read_at(0, &mut image).context("reading", name)?;
        let slots = [read_slot(name, &image, 0)?, read_slot(name, &image, 1)?];
        let (slot, generation, value) = match &slots {
            [Slot::Whole(a, va), Slot::Whole(b, vb)] => {
                if a >= b {
                    (0, *a, va.clone())
                } else {
                    (1, *b, vb.clone())
                }
            }
            [Slot::Whole(a, value), Slot::Torn(b)] if b > a => (0, *a, value.clone()),
            [Slot::Torn(a), Slot::Whole(b, value)] if a > b => (1, *b, value.clone()),
            _ => return Err(Damage::whole(name, 0, "its sectors do not belong together").into()),
        };
        let highest = slots.iter().map(Slot::generation).max().unwrap_or(0);
        let value = (generation > 0).then_some(value);
        let mut this = Self { name: name.into(), file, generation, slot, highest, value, failed: None };
        this.make_durable(&image)?;
        Ok(Some(this))
    }

    pub fn value(&self) -> Option<&Bytes> {
        self.value.as_ref()
    }

    /// Replaces the value; durable on return.
    ///
    /// # Errors
    /// After an error, the file has either the old or the new value when it is opened again. Until then no further
    /// value can be saved.
    pub fn save(&mut self, value: Bytes) -> Result<(), StorageError> {
        if let Some(first) = &self.failed {
            return Err(first.again());
        }
        check_size(&value)?;
        let slot = 1 - self.slot;
        let generation = self.highest + 1;
        let image = slot_image(value.len().div_ceil(PART).max(1), generation, &value);
        let wrote = self
            .file
            .write_at((slot * SLOT) as u64, &image)
            .context("writing", &self.name)
            .and_then(|()| self.file.sync().map_err(|e| StorageError::sync(&self.name, e)));
        if let Err(error) = wrote {
            self.failed = Some(error.clone());
            return Err(error);
        }
        (self.slot, self.generation, self.highest, self.value) = (slot, generation, generation, Some(value));
        Ok(())
    }

    /// After an earlier failed sync, the value may exist only in the page cache. So it is written again before it is
    /// used.
    fn make_durable(&mut self, image: &[u8]) -> Result<(), StorageError> {
        let at = self.slot * SLOT;
        self.file.write_at(at as u64, &image[at..at + SLOT]).context("writing", &self.name)?;
        self.file.sync().map_err(|e| StorageError::sync(&self.name, e))
    }
}

enum Slot {
    Whole(u64, Bytes),
    /// An incomplete write, with its generation.
    Torn(u64),
}

impl Slot {
    fn generation(&self) -> u64 {
        match self {
            Self::Whole(generation, _) | Self::Torn(generation) => *generation,
        }
    }
}

fn check_size(value: &[u8]) -> Result<(), StorageError> {
    if value.len() > MAX_VALUE {
        return Err(StorageError::TooLarge { what: "a value", size: value.len(), limit: MAX_VALUE });
    }
    Ok(())
}

fn slot_image(parts: usize, generation: u64, value: &[u8]) -> Vec<u8> {
    let mut image = Vec::with_capacity(parts * SECTOR);
    for part in 0..parts {
        let piece = &value[(part * PART).min(value.len())..((part + 1) * PART).min(value.len())];
        image.extend_from_slice(&sector(part, parts, generation, value.len(), piece));
    }
    image
}

fn sector(part: usize, parts: usize, generation: u64, length: usize, piece: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(SECTOR);
    bytes.put_slice(MAGIC);
    bytes.put_u16_le(VERSION);
    bytes.put_u8(u8::try_from(part).expect("at most 8 parts"));
    bytes.put_u8(u8::try_from(parts).expect("at most 8 parts"));
    bytes.put_u64_le(generation);
    bytes.put_u32_le(u32::try_from(length).expect("at most MAX_VALUE"));
    bytes.put_slice(piece);
    bytes.resize(SECTOR - 4, 0);
    append_checksum(&mut bytes);
    bytes
}

fn read_slot(name: &str, image: &[u8], slot: usize) -> Result<Slot, StorageError> {
    let sectors: Vec<&[u8]> = image[slot * SLOT..(slot + 1) * SLOT].chunks(SECTOR).collect();
    for (part, bytes) in sectors.iter().enumerate() {
        let offset = (slot * SLOT + part * SECTOR) as u64;
        if strip_checksum(bytes).is_none() || &bytes[..4] != MAGIC || usize::from(bytes[6]) != part {
            return Err(Damage::whole(name, offset, "a sector's checksum is wrong").into());
        }
        let version = u16_at(bytes, 4);
        if version > VERSION {
            return Err(StorageError::Newer { file: name.into(), offset, found: version, supported: VERSION });
        }
    }
    let generation = |bytes: &[u8]| u64_at(bytes, 8);
    let newest = sectors.iter().map(|bytes| generation(bytes)).max().unwrap_or(0);
    let first = sectors[0];
    let parts = usize::from(sectors[0][7]).min(PARTS);
    // A shorter value leaves older sectors after it, so only newer ones indicate an incomplete write.
    if generation(first) < newest || sectors[..parts].iter().any(|bytes| generation(bytes) != newest) {
        return Ok(Slot::Torn(newest));
    }
    let length = (u32_at(first, 16) as usize).min(parts * PART);
    let mut value = Vec::with_capacity(length);
    for bytes in &sectors[..parts] {
        let rest = (length - value.len()).min(PART);
        value.extend_from_slice(&bytes[HEAD..HEAD + rest]);
    }
    Ok(Slot::Whole(newest, value.into()))
}
