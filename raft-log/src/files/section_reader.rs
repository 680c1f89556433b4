//! Reads the body of a long section piece by piece.

use bytes::Bytes;

use super::disk::DiskFile;
use super::storage_error::{Damage, IoContext, StorageError};

pub(super) const PIECE_BYTES: usize = 128 << 10;

/// The checksum covers the whole body, so damage is an error in place of the last piece.
#[derive(Debug)]
pub(super) struct SectionReader {
    file: Box<dyn DiskFile>,
    name: String,
    body: std::ops::Range<u64>,
    expected_crc: u32,
    offset: u64,
    crc: u32,
}

impl SectionReader {
    pub(super) fn new(file: Box<dyn DiskFile>, name: String, body: std::ops::Range<u64>, expected_crc: u32) -> Self {
        Self { file, name, offset: body.start, body, expected_crc, crc: 0 }
    }

    /// Reads all of the body, and returns to its start.
    pub(super) fn check(mut self) -> Result<Self, StorageError> {
        self.by_ref().try_for_each(|piece| piece.map(drop))?;
        Ok(Self::new(self.file, self.name, self.body, self.expected_crc))
    }

    fn read_piece(&mut self) -> Result<Bytes, StorageError> {
        let left = usize::try_from(self.body.end - self.offset).unwrap_or(usize::MAX);
        let mut piece = vec![0; left.min(PIECE_BYTES)];
        self.file.read_at(self.offset, &mut piece).context("reading", &self.name)?;
        self.offset += piece.len() as u64;
        self.crc = crc32c::crc32c_append(self.crc, &piece);
        if self.offset == self.body.end && self.crc != self.expected_crc {
            return Err(Damage::whole(&self.name, self.body.start, "its checksum is wrong").into());
        }
        Ok(piece.into())
    }
}

impl Iterator for SectionReader {
    type Item = Result<Bytes, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        (self.offset < self.body.end).then(|| self.read_piece())
    }
}
