//! Encodes and decodes a section piece by piece. One section can hold all open payloads, so a whole copy of it would double
//! the memory of a node. The pieces together are the same bytes as the section encoded at once.

use std::{io, iter, sync::Arc};

use bytes::{Buf as _, Bytes};
use postcard::{DecodeError, DeserializerError};
use serde::{Serialize, de::DeserializeOwned};

use super::codec::Malformed;
use crate::{SectionBody, Xid};

/// A piece takes no further entry once it has this many bytes.
const PIECE_BYTES: usize = 1 << 20;

/// The bytes of a section, which are encoded or read on demand. Use nothing after an error.
pub type Pieces = Box<dyn Iterator<Item = io::Result<Bytes>> + Send>;

pub(crate) type EncodedPieces = Box<dyn Iterator<Item = Bytes> + Send>;

/// A section that is not encoded yet.
pub(crate) enum Encoder {
    AtOnce(SectionBody),
    InPieces(Box<dyn Fn() -> EncodedPieces + Send>),
}

/// The pieces of a section, with their length together.
pub(crate) struct Measured {
    pub(crate) length: usize,
    pub(crate) pieces: EncodedPieces,
}

impl Encoder {
    pub(crate) fn at_once(encode: impl FnOnce() -> Bytes + Send + 'static) -> Self {
        Self::AtOnce(Box::new(encode))
    }

    pub(crate) fn in_pieces(encode: impl Fn() -> EncodedPieces + Send + 'static) -> Self {
        Self::InPieces(Box::new(encode))
    }

    /// Encodes nothing before the first piece is taken.
    pub(crate) fn into_pieces(self) -> EncodedPieces {
        match self {
            Self::AtOnce(encode) => Box::new(iter::once_with(encode)),
            Self::InPieces(encode) => Box::new(iter::once_with(encode).flatten()),
        }
    }

    pub(crate) fn into_whole(self) -> Bytes {
        match self {
            Self::AtOnce(encode) => encode(),
            Self::InPieces(encode) => join(encode()),
        }
    }

    /// A section in pieces is encoded twice: its length must be known first, and its bytes must not be kept.
    pub(crate) fn measure(self) -> Measured {
        match self {
            Self::AtOnce(encode) => Measured::of(encode()),
            Self::InPieces(encode) => Measured { length: encode().map(|piece| piece.len()).sum(), pieces: encode() },
        }
    }
}

impl Measured {
    pub(crate) fn of(whole: Bytes) -> Self {
        Self { length: whole.len(), pieces: Box::new(iter::once(whole)) }
    }
}

fn join(pieces: impl Iterator<Item = Bytes>) -> Bytes {
    let mut whole = Vec::new();
    pieces.for_each(|piece| whole.extend_from_slice(&piece));
    whole.into()
}

/// Appends the encoding of a value.
fn append(bytes: &mut Vec<u8>, value: &(impl Serialize + ?Sized)) {
    postcard::serialize_with_flavor(value, bytes).expect("the ledger has no unserializable value");
}

/// Encodes `before`, the entries as a map, and `after`.
pub(crate) fn encode_map<V: ?Sized + Serialize + Send + Sync + 'static>(
    before: &impl Serialize,
    entries: Vec<(Xid, Arc<V>)>,
    after: &impl Serialize,
) -> EncodedPieces {
    let mut start = Vec::new();
    append(&mut start, &(before, entries.len()));
    let mut end = Vec::new();
    append(&mut end, after);
    let mut entries = entries.into_iter();
    let mut next = Some(start);
    Box::new(iter::from_fn(move || {
        let mut piece = next.take()?;
        for (xid, value) in entries.by_ref() {
            append(&mut piece, &(xid, &*value));
            if piece.len() >= PIECE_BYTES {
                break;
            }
        }
        if entries.as_slice().is_empty() {
            piece.append(&mut end);
        } else {
            next = Some(Vec::new());
        }
        Some(piece.into())
    }))
}

#[derive(Debug)]
pub(super) enum ReadError {
    Unreadable(io::Error),
    Malformed(Malformed),
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        Self::Unreadable(error)
    }
}

impl From<Malformed> for ReadError {
    fn from(error: Malformed) -> Self {
        Self::Malformed(error)
    }
}

/// Decodes one value after another, and holds little more than the bytes of one.
pub(super) struct Reader {
    pieces: iter::Fuse<Pieces>,
    unread: Bytes,
}

impl Reader {
    pub(super) fn new(pieces: Pieces) -> Self {
        Self { pieces: pieces.fuse(), unread: Bytes::new() }
    }

    /// None if the section has ended.
    pub(super) fn byte(&mut self) -> io::Result<Option<u8>> {
        self.fill(1)?;
        Ok(self.unread.try_get_u8().ok())
    }

    pub(super) fn value<T: DeserializeOwned>(&mut self) -> Result<T, ReadError> {
        loop {
            let available = self.unread.len();
            let error = match postcard::take_from_bytes(&self.unread) {
                Ok((value, rest)) => {
                    self.unread.advance(available - rest.len());
                    return Ok(value);
                }
                Err(error) => error,
            };
            if matches!(error, DeserializerError::Decode(DecodeError::Pop(_))) {
                // Each attempt begins at the value's first byte. Doubling keeps the attempts few.
                self.fill(2 * available + 1)?;
            }
            if self.unread.len() == available {
                return Err(error.into());
            }
        }
    }

    /// Passes on each entry of a map.
    pub(super) fn entries<V: DeserializeOwned>(&mut self, mut take: impl FnMut(Xid, V)) -> Result<(), ReadError> {
        for _ in 0..self.value::<usize>()? {
            let (xid, value) = self.value()?;
            take(xid, value);
        }
        Ok(())
    }

    pub(super) fn rest(mut self) -> io::Result<Bytes> {
        self.fill(usize::MAX)?;
        Ok(self.unread)
    }

    /// Bytes that are left over are an error: they would be fields that this program drops.
    pub(super) fn finish(mut self) -> Result<(), ReadError> {
        match self.byte()? {
            None => Ok(()),
            Some(_) => Err(Malformed::TrailingBytes.into()),
        }
    }

    /// Reads until this many bytes are at hand, or the section ends.
    fn fill(&mut self, wanted: usize) -> io::Result<()> {
        while self.unread.len() < wanted {
            let Some(piece) = self.pieces.next().transpose()? else { break };
            if self.unread.is_empty() {
                self.unread = piece;
            } else {
                let mut joined = Vec::from(std::mem::take(&mut self.unread));
                joined.extend_from_slice(&piece);
                self.unread = joined.into();
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use std::collections::BTreeMap;

    use super::*;
    use crate::LogTime;

    fn map(lengths: &[usize]) -> BTreeMap<Xid, Arc<Bytes>> {
        let entry = |(number, length): (u64, &usize)| {
            (Xid::new(LogTime::from_millis(number), 0, number), Arc::new(vec![7; *length].into()))
        };
        (0..).zip(lengths).map(entry).collect()
    }

    #[test]
    fn the_pieces_are_the_bytes_of_the_whole() {
        for (lengths, count) in [(&[][..], 1), (&[PIECE_BYTES], 1), (&[600_000; 5], 3)] {
            let map = map(lengths);
            let pieces: Vec<_> = encode_map(&300_u32, map.clone().into_iter().collect(), &"end").collect();
            assert_eq!(pieces.len(), count);
            assert!(pieces.concat() == postcard::to_vec(&(300_u32, map, "end")).unwrap());
        }
    }

    #[test]
    fn a_map_is_read_wherever_its_pieces_end_unless_bytes_are_missing_or_left() {
        let map = map(&[0, 200, 3]);
        let whole = postcard::to_vec(&map).unwrap();
        let read = |bytes: &[u8], length: usize| {
            let pieces: Vec<_> = bytes.chunks(length).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
            let mut reader = Reader::new(Box::new(pieces.into_iter()));
            let mut found = BTreeMap::new();
            reader.entries(|xid, value: Bytes| drop(found.insert(xid, Arc::new(value))))?;
            reader.finish().map(|()| found)
        };
        for length in 1..=whole.len() {
            assert_eq!(read(&whole, length).unwrap(), map);
            assert!(matches!(read(&whole[..length - 1], 7), Err(ReadError::Malformed(_))));
            assert!(matches!(read(&[&whole[..], &[0]].concat(), length), Err(ReadError::Malformed(_))));
        }
    }
}
