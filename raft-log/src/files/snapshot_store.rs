//! Snapshots: a manifest that lists sections.
//!
//! ```text
//!   section-<id>-<crc>-<length>.sec   0 "vsec"  4 version u16  6 zero u16  8 length u64  16 crc32c of the body u32
//!                                     20 crc32c of the header u32  24 body
//!   snapshot.manifest                 0 "vman"  4 version u16  6 zero u16  8 meta length u32  12 sections u32
//!                                     16 meta, sections: id length u16, id, crc32c u32, length u64 … crc32c u32
//! ```
//!
//! Guarantee: when [`SnapshotStore::commit`] returns, the manifest and all sections in it are durable; a crash before
//! that leaves the previous snapshot. A section's id identifies its content permanently, so a stored section is neither
//! encoded nor written again. Everything is checked when it is read.
//!
//! Purge the log and remove unreferenced sections only after `commit`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::{io, iter};

use bytes::{Buf, BufMut, Bytes};

use super::common::{UNFINISHED, append_checksum, replace_file, strip_checksum, u16_at, u32_at, u64_at};
use super::disk::{Disk, DiskFile};
use super::section_reader::{PIECE_BYTES, SectionReader};
use super::storage_error::{Damage, IoContext, StorageError};
use crate::Pieces;

pub(super) const MANIFEST: &str = "snapshot.manifest";
const MANIFEST_MAGIC: &[u8; 4] = b"vman";
const SECTION_MAGIC: &[u8; 4] = b"vsec";
const VERSION: u16 = 1;
const SECTION_HEADER: usize = 24;
/// The longest section id, in bytes.
pub const MAX_SECTION_ID: usize = 200;

/// The id of a section: 1 to [`MAX_SECTION_ID`] bytes of `[a-z0-9.-]`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SectionId(String);

impl SectionId {
    /// # Errors
    /// `Misuse` if it has other characters or another length.
    pub fn new(id: impl Into<String>) -> Result<Self, StorageError> {
        let id = id.into();
        let fits = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'.' || byte == b'-';
        if id.is_empty() || id.len() > MAX_SECTION_ID || !id.bytes().all(fits) {
            return Err(StorageError::Misuse(format!("section id {id:?} is not 1 to 200 bytes of [a-z0-9.-]")));
        }
        Ok(Self(id))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Describes a section that is stored, or that a peer offers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredSection {
    pub id: SectionId,
    /// CRC32C of the body.
    pub crc: u32,
    pub len: u64,
}

impl StoredSection {
    pub fn of(id: SectionId, body: &[u8]) -> Self {
        Self { id, crc: crc32c::crc32c(body), len: body.len() as u64 }
    }

    fn file(&self) -> String {
        format!("section-{}-{:08x}-{:x}.sec", self.id.0, self.crc, self.len)
    }

    fn header(&self) -> Vec<u8> {
        let mut header = Vec::with_capacity(SECTION_HEADER);
        header.put_slice(SECTION_MAGIC);
        header.put_u16_le(VERSION);
        header.put_u16_le(0);
        header.put_u64_le(self.len);
        header.put_u32_le(self.crc);
        append_checksum(&mut header);
        header
    }

    /// Checks the first bytes of its file, and the size of the file.
    fn check_header(&self, start: &[u8], size: u64) -> Result<(), StorageError> {
        let name = self.file();
        let header = start.get(..SECTION_HEADER).and_then(strip_checksum);
        if header.is_none() || &start[..4] != SECTION_MAGIC {
            return Err(Damage::whole(&name, 0, "its header's checksum is wrong").into());
        }
        let version = u16_at(start, 4);
        if version > VERSION {
            return Err(StorageError::Newer { file: name, offset: 0, found: version, supported: VERSION });
        }
        if (u64_at(start, 8), u32_at(start, 16)) != (self.len, self.crc) || size - SECTION_HEADER as u64 != self.len {
            return Err(Damage::whole(&name, SECTION_HEADER as u64, "its checksum is wrong").into());
        }
        Ok(())
    }

    fn open(&self, disk: &dyn Disk) -> Result<SectionReader, StorageError> {
        let name = self.file();
        let file = open_file(disk, &name)?.ok_or_else(|| Damage::whole(&name, 0, "it is missing"))?;
        let size = file.size().context("measuring", &name)?;
        let mut start = vec![0; usize::try_from(size).unwrap_or(usize::MAX).min(SECTION_HEADER)];
        file.read_at(0, &mut start).context("reading", &name)?;
        self.check_header(&start, size)?;
        Ok(SectionReader::new(file, name, SECTION_HEADER as u64..size, self.crc))
    }

    /// Reads a part of the body, without a check.
    pub(crate) fn read_range(&self, disk: &dyn Disk, offset: u64, length: usize) -> io::Result<Bytes> {
        let mut bytes = vec![0; length];
        disk.open(&self.file())?.read_at(SECTION_HEADER as u64 + offset, &mut bytes)?;
        Ok(bytes.into())
    }

    fn of_file(name: &str) -> Option<Self> {
        let mut parts = name.strip_prefix("section-")?.strip_suffix(".sec")?.rsplitn(3, '-');
        let len = u64::from_str_radix(parts.next()?, 16).ok()?;
        let crc = u32::from_str_radix(parts.next()?, 16).ok()?;
        Some(Self { id: SectionId::new(parts.next()?).ok()?, crc, len })
    }
}

/// A snapshot: opaque metadata of its owner, and the sections in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    pub meta: Bytes,
    pub sections: Vec<StoredSection>,
}

/// The snapshots of a node. See the module's documentation.
#[derive(Debug)]
pub struct SnapshotStore {
    disk: Arc<dyn Disk>,
    stored: BTreeMap<SectionId, StoredSection>,
    current: Option<Manifest>,
    /// The manifest that `open` found without all of its sections.
    incomplete: Option<Manifest>,
}

impl SnapshotStore {
    /// Opens the store. Sections are checked when they are read.
    ///
    /// If the manifest is damaged, or one of its sections is missing, the store opens without a current snapshot and
    /// returns the damage. A peer must then provide a snapshot, because the log before it is purged.
    ///
    /// # Errors
    /// `Newer`. Disk errors.
    pub fn open(disk: Arc<dyn Disk>) -> Result<(Self, Option<Damage>), StorageError> {
        disk.sync_dir().map_err(|e| StorageError::sync("the data directory", e))?;
        let mut stored = BTreeMap::new();
        for name in disk.list().context("listing", "the data directory")? {
            if let Some(section) = StoredSection::of_file(&name) {
                stored.insert(section.id.clone(), section);
            } else if name.strip_suffix(UNFINISHED).is_some_and(|n| n == MANIFEST || n.starts_with("section-")) {
                disk.remove(&name).context("removing", &name)?;
            }
        }
        let mut store = Self { disk, stored, current: None, incomplete: None };
        let found = read_whole(&*store.disk, MANIFEST)?.map(|bytes| decode_manifest(&bytes)).transpose();
        let damage = match found {
            Ok(Some(manifest)) => match store.missing(&manifest).first() {
                None => {
                    store.current = Some(manifest);
                    None
                }
                Some(section) => {
                    store.incomplete = Some(manifest);
                    Some(Damage::whole(&section.file(), 0, "it is missing"))
                }
            },
            Ok(None) => None,
            Err(StorageError::Damage(damage)) => Some(damage),
            Err(error) => return Err(error),
        };
        Ok((store, damage))
    }

    /// The last committed snapshot.
    pub fn current(&self) -> Option<&Manifest> {
        self.current.as_ref()
    }

    /// The manifest on the disk, even if sections are missing.
    pub(crate) fn manifest(&self) -> Option<&Manifest> {
        self.current.as_ref().or(self.incomplete.as_ref())
    }

    /// The stored section with this id.
    pub fn stored(&self, id: &SectionId) -> Option<&StoredSection> {
        self.stored.get(id)
    }

    /// The sections of a snapshot that are not stored.
    pub fn missing(&self, manifest: &Manifest) -> Vec<StoredSection> {
        let is_missing = |section: &&StoredSection| self.stored.get(&section.id) != Some(*section);
        manifest.sections.iter().filter(is_missing).cloned().collect()
    }

    /// Stores a section; durable on return. `body` is called only if no section with this id is stored.
    pub fn put(&mut self, id: SectionId, body: impl FnOnce() -> Bytes) -> Result<StoredSection, StorageError> {
        if let Some(section) = self.stored.get(&id) {
            return Ok(section.clone());
        }
        let body = body();
        let section = StoredSection::of(id, &body);
        self.write(&section, &body)?;
        Ok(section)
    }

    /// Like [`Self::put`], and holds only one piece of the body at a time.
    pub fn put_pieces(&mut self, id: SectionId, pieces: Pieces) -> Result<StoredSection, StorageError> {
        if let Some(section) = self.stored.get(&id) {
            return Ok(section.clone());
        }
        // The name of the file has the checksum and the length, which are known only at the end.
        let unfinished = format!("section-{}{UNFINISHED}", id.0);
        let mut pieces = pieces.map(|piece| piece.context("encoding", &unfinished)).peekable();
        let first = pieces.next().transpose()?.unwrap_or_default();
        if pieces.peek().is_none() {
            return self.put(id, || first);
        }
        let mut file = self.disk.create(&unfinished).context("creating", &unfinished)?;
        let mut section = StoredSection::of(id, &[]);
        file.write_at(0, &[0; SECTION_HEADER]).context("writing", &unfinished)?;
        for piece in iter::once(Ok(first)).chain(pieces) {
            let piece = piece?;
            file.write_at(SECTION_HEADER as u64 + section.len, &piece).context("writing", &unfinished)?;
            section.crc = crc32c::crc32c_append(section.crc, &piece);
            section.len += piece.len() as u64;
        }
        file.write_at(0, &section.header()).context("writing", &unfinished)?;
        file.sync().map_err(|e| StorageError::sync(&unfinished, e))?;
        self.disk.rename(&unfinished, &section.file()).context("renaming", &unfinished)?;
        self.disk.sync_dir().map_err(|e| StorageError::sync("the data directory", e))?;
        self.stored.insert(section.id.clone(), section.clone());
        Ok(section)
    }

    /// Stores a section that a peer offered; durable on return. Does nothing if it is already stored.
    ///
    /// # Errors
    /// `Misuse` if the body does not match the section, or if the current snapshot has another section with this id.
    pub fn put_offered(&mut self, section: &StoredSection, body: &[u8]) -> Result<(), StorageError> {
        if StoredSection::of(section.id.clone(), body) != *section {
            let why = format!("section {} has another length or checksum than was offered", section.id.0);
            return Err(StorageError::Misuse(why));
        }
        match self.stored.get(&section.id) {
            Some(stored) if stored == section => return Ok(()),
            Some(stored) if self.current.as_ref().is_some_and(|current| current.sections.contains(stored)) => {
                let why = format!("the current snapshot has another section {}", section.id.0);
                return Err(StorageError::Misuse(why));
            }
            Some(stored) => self.disk.remove(&stored.file()).context("removing", &stored.file())?,
            None => {}
        }
        self.write(section, body)
    }

    /// Replaces the file if there is one.
    pub(crate) fn write(&mut self, section: &StoredSection, body: &[u8]) -> Result<(), StorageError> {
        replace_file(&*self.disk, &section.file(), &[&section.header(), body])?;
        self.stored.insert(section.id.clone(), section.clone());
        Ok(())
    }

    /// Reads a section and checks it.
    ///
    /// # Errors
    /// `Damage` if it is damaged or missing. It then counts as not stored, so that it can be stored again. `Newer`.
    pub fn read(&mut self, section: &StoredSection) -> Result<Bytes, StorageError> {
        let read = Self::read_checked(&*self.disk, section);
        self.forget_if_damaged(section, read)
    }

    /// Like [`Self::read`]. A long section is checked now, and read and checked again as its pieces are taken.
    pub fn read_pieces(&mut self, section: &StoredSection) -> Result<Pieces, StorageError> {
        if section.len <= PIECE_BYTES as u64 {
            return Ok(Box::new(iter::once(Ok(self.read(section)?))));
        }
        let checked = section.open(&*self.disk).and_then(SectionReader::check);
        Ok(Box::new(self.forget_if_damaged(section, checked)?.map(|piece| piece.map_err(io::Error::from))))
    }

    fn forget_if_damaged<T>(
        &mut self,
        section: &StoredSection,
        read: Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        if matches!(read, Err(StorageError::Damage(_))) && self.stored.get(&section.id) == Some(section) {
            self.stored.remove(&section.id);
        }
        read
    }

    pub(crate) fn read_checked(disk: &dyn Disk, section: &StoredSection) -> Result<Bytes, StorageError> {
        let name = section.file();
        let bytes = read_whole(disk, &name)?.ok_or_else(|| Damage::whole(&name, 0, "it is missing"))?;
        section.check_header(&bytes, bytes.len() as u64)?;
        let body = bytes.slice(SECTION_HEADER..);
        if crc32c::crc32c(&body) != section.crc {
            return Err(Damage::whole(&name, SECTION_HEADER as u64, "its checksum is wrong").into());
        }
        Ok(body)
    }

    /// Makes a snapshot the current one; durable on return.
    ///
    /// # Errors
    /// `Misuse` if one of its sections is not stored.
    pub fn commit(&mut self, manifest: Manifest) -> Result<(), StorageError> {
        if let Some(section) = self.missing(&manifest).first() {
            return Err(StorageError::Misuse(format!("section {} of the snapshot is not stored", section.id.0)));
        }
        replace_file(&*self.disk, MANIFEST, &[&encode_manifest(&manifest)])?;
        self.current = Some(manifest);
        Ok(())
    }

    /// Removes the sections that are neither in the current snapshot nor in `keep`. Returns how many.
    pub fn remove_unreferenced(&mut self, keep: &[StoredSection]) -> Result<usize, StorageError> {
        let current = self.current.iter().flat_map(|manifest| &manifest.sections);
        let needed: std::collections::BTreeSet<StoredSection> = current.chain(keep).cloned().collect();
        let doomed: Vec<_> = self.stored.values().filter(|section| !needed.contains(section)).cloned().collect();
        doomed.iter().try_for_each(|section| self.remove(section))?;
        Ok(doomed.len())
    }

    pub(crate) fn remove(&mut self, section: &StoredSection) -> Result<(), StorageError> {
        match self.disk.remove(&section.file()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed.context("removing", &section.file())?,
        }
        self.stored.remove(&section.id);
        Ok(())
    }
}

fn open_file(disk: &dyn Disk, name: &str) -> Result<Option<Box<dyn DiskFile>>, StorageError> {
    match disk.open(name) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StorageError::of("opening", name, error)),
    }
}

fn read_whole(disk: &dyn Disk, name: &str) -> Result<Option<Bytes>, StorageError> {
    let Some(file) = open_file(disk, name)? else { return Ok(None) };
    let size = file.size().context("measuring", name)?;
    let mut bytes = vec![0; usize::try_from(size).expect("snapshots fit into memory")];
    file.read_at(0, &mut bytes).context("reading", name)?;
    Ok(Some(bytes.into()))
}

fn encode_manifest(manifest: &Manifest) -> Vec<u8> {
    let mut bytes = Vec::new();
    bytes.put_slice(MANIFEST_MAGIC);
    bytes.put_u16_le(VERSION);
    bytes.put_u16_le(0);
    bytes.put_u32_le(u32::try_from(manifest.meta.len()).expect("a snapshot's meta is small"));
    bytes.put_u32_le(u32::try_from(manifest.sections.len()).expect("sections fit into memory"));
    bytes.put_slice(&manifest.meta);
    for section in &manifest.sections {
        bytes.put_u16_le(u16::try_from(section.id.0.len()).expect("at most 200"));
        bytes.put_slice(section.id.0.as_bytes());
        bytes.put_u32_le(section.crc);
        bytes.put_u64_le(section.len);
    }
    append_checksum(&mut bytes);
    bytes
}

fn decode_manifest(bytes: &Bytes) -> Result<Manifest, StorageError> {
    let damage = |what| StorageError::from(Damage::whole(MANIFEST, 0, what));
    let content = strip_checksum(bytes).filter(|content| content.len() >= 16 && &content[..4] == MANIFEST_MAGIC);
    let content = content.ok_or_else(|| damage("its checksum is wrong"))?;
    let version = u16_at(content, 4);
    if version > VERSION {
        return Err(StorageError::Newer { file: MANIFEST.into(), offset: 0, found: version, supported: VERSION });
    }
    let meta = u32_at(content, 8) as usize;
    let count = u32_at(content, 12);
    let rest = bytes.slice(16..content.len());
    let parse = || -> Option<Manifest> {
        let mut rest = rest;
        let meta = (rest.len() >= meta).then(|| rest.split_to(meta))?;
        let mut sections = Vec::new();
        for _ in 0..count {
            let len = usize::from(rest.try_get_u16_le().ok()?);
            let id = (rest.len() >= len).then(|| rest.split_to(len))?;
            let id = SectionId::new(std::str::from_utf8(&id).ok()?).ok()?;
            sections.push(StoredSection { id, crc: rest.try_get_u32_le().ok()?, len: rest.try_get_u64_le().ok()? });
        }
        rest.is_empty().then_some(Manifest { meta, sections })
    };
    parse().ok_or_else(|| damage("its content is invalid"))
}
