//! Holds the messages that arrive in pieces, and the replies that are fetched in pieces.
//!
//! A piece names its message and its offset, so a late or repeated one changes nothing. A message is handled only with the
//! right checksum. Raft then treats it as any other, also if it comes twice or from a former leader.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::NodeId;
use crate::raft::wire::Label;

/// For each peer. It moves one or two at a time, and late pieces of an earlier one must not displace these.
const MAX_MESSAGES: usize = 4;
/// Twice the largest entry.
const MAX_MESSAGE_BYTES: u64 = 8 << 20;

#[derive(Debug, Default)]
pub(crate) struct Shelf(Mutex<BTreeMap<NodeId, VecDeque<Message>>>);

#[derive(Debug)]
struct Message {
    label: Label,
    /// As far as it has arrived.
    body: Vec<u8>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ShelfError {
    #[error("earlier pieces of the message are missing")]
    Missing,
    #[error("a message of {0} bytes exceeds the limit of {MAX_MESSAGE_BYTES}")]
    TooLarge(u64),
}

impl Shelf {
    /// A repeated piece may be shorter or longer than its first copy.
    pub(crate) fn put(&self, peer: NodeId, label: Label, offset: u64, bytes: &[u8]) -> Result<(), ShelfError> {
        if label.length.max(offset.saturating_add(bytes.len() as u64)) > MAX_MESSAGE_BYTES {
            return Err(ShelfError::TooLarge(label.length));
        }
        let mut all = self.0.lock();
        let messages = all.entry(peer).or_default();
        let mut message = match messages.iter().position(|message| message.label == label) {
            Some(position) => messages.remove(position).ok_or(ShelfError::Missing)?,
            None if offset == 0 => Message { label, body: Vec::new() },
            None => return Err(ShelfError::Missing),
        };
        let known = usize::try_from(offset).ok().and_then(|offset| message.body.len().checked_sub(offset));
        if let Some(new) = known.and_then(|known| bytes.get(known..)) {
            message.body.extend_from_slice(new);
        }
        messages.push_front(message);
        messages.truncate(MAX_MESSAGES);
        known.map(drop).ok_or(ShelfError::Missing)
    }

    /// The message stays, because the reply to it may be lost.
    pub(crate) fn whole(&self, peer: NodeId, label: Label) -> Result<Bytes, ShelfError> {
        self.piece(peer, label, 0, label.length).filter(|body| label.is_of(body)).ok_or(ShelfError::Missing)
    }

    pub(crate) fn piece(&self, peer: NodeId, label: Label, offset: u64, length: u64) -> Option<Bytes> {
        let (start, length) = (usize::try_from(offset).ok()?, usize::try_from(length).ok()?);
        let all = self.0.lock();
        let message = all.get(&peer)?.iter().find(|message| message.label == label)?;
        Some(Bytes::copy_from_slice(message.body.get(start..)?.get(..length)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);
    const BODY: &[u8] = b"0123456789";

    #[test]
    fn late_repeated_and_overlapping_pieces_give_the_message() {
        let (shelf, label) = (Shelf::default(), Label::new(1, BODY));
        let put = |start: usize, end: usize| shelf.put(PEER, label, start as u64, &BODY[start..end]);
        assert_eq!(put(2, 4), Err(ShelfError::Missing));
        assert_eq!([put(0, 0), put(0, 2), put(0, 6), put(2, 3), put(0, 0)], [const { Ok(()) }; 5]);
        assert_eq!(put(7, 10), Err(ShelfError::Missing));
        assert_eq!(shelf.whole(PEER, label), Err(ShelfError::Missing));
        assert_eq!(put(3, 10), Ok(()));
        assert_eq!(shelf.whole(PEER, label).as_deref(), Ok(BODY));
        assert_eq!(shelf.whole(NodeId(3), label), Err(ShelfError::Missing));
    }

    #[test]
    fn a_message_with_other_bytes_is_not_handled() {
        let (shelf, label) = (Shelf::default(), Label::new(1, BODY));
        assert_eq!(shelf.put(PEER, label, 0, b"9876543210"), Ok(()));
        assert_eq!(shelf.whole(PEER, label), Err(ShelfError::Missing));
    }
}
