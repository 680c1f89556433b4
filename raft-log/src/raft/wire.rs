//! The bodies of the messages between replicas: a format version, followed by postcard. Log entries are encoded as in
//! the log.

use std::collections::{BTreeMap, BTreeSet};

use std::convert::Infallible;

use bytes::{BufMut, Bytes, BytesMut};
use openraft::raft::AppendEntriesRequest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::entry_codec;
use super::types::{LeaderId, LogId, SnapshotMeta, StoredMembers, TypeConfig, Vote};
use crate::{Identity, NodeId};

mod append_reply;

pub(crate) use append_reply::AppendReply;

/// The first byte of each body.
const VERSION: u8 = 2;

type DecodeError = postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>;

/// Why a body could not be encoded or decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WireError {
    #[error("it has format version {0}, but this node reads version {VERSION}: run the same program on both nodes")]
    Version(u8),
    #[error("it is empty")]
    Empty,
    #[error("{0}")]
    Decode(#[from] DecodeError),
    #[error("{0}")]
    Encode(#[from] postcard::SerializerError<Infallible, Infallible>),
    #[error("{0}")]
    Entry(#[from] std::io::Error),
    #[error("it ends in the middle of entry {0}")]
    Short(u64),
}

pub(crate) fn encode<T: Serialize>(message: &T) -> Result<Bytes, WireError> {
    Ok(postcard::to_vec(&(VERSION, message))?.into())
}

pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, WireError> {
    Ok(postcard::from_bytes(versioned(body)?)?)
}

fn versioned(body: &[u8]) -> Result<&[u8], WireError> {
    match body.split_first() {
        None => Err(WireError::Empty),
        Some((&VERSION, rest)) => Ok(rest),
        Some((&other, _)) => Err(WireError::Version(other)),
    }
}

/// The header of an append, before its entries.
#[derive(Serialize, Deserialize)]
struct AppendHeader {
    vote: Vote,
    previous: Option<LogId>,
    committed: Option<LogId>,
    /// The last entry that is durable at the sender.
    flushed: Option<LogId>,
    first: u64,
    count: u32,
}

/// Encodes an append. `flushed` is the last entry that is durable at the sender.
pub(crate) fn encode_append(
    request: &AppendEntriesRequest<TypeConfig>,
    flushed: Option<LogId>,
) -> Result<Bytes, WireError> {
    let head = AppendHeader {
        vote: request.vote,
        previous: request.prev_log_id,
        committed: request.leader_commit,
        flushed,
        first: request.entries.first().map_or(0, |entry| entry.log_id.index),
        count: u32::try_from(request.entries.len()).map_err(std::io::Error::other)?,
    };
    let size: usize = request.entries.iter().map(|entry| entry_codec::size(entry) + 4).sum();
    let mut body = BytesMut::with_capacity(size + 96);
    body.put_u8(VERSION);
    postcard::to_extend(&head, &mut body)?;
    for entry in &request.entries {
        let at = body.len();
        body.put_u32_le(0);
        entry_codec::encode(entry, &mut body)?;
        let length = u32::try_from(body.len() - at - 4).map_err(std::io::Error::other)?;
        body[at..at + 4].copy_from_slice(&length.to_le_bytes());
    }
    Ok(body.freeze())
}

/// Decodes an append. Also returns the last entry that is durable at the sender.
pub(crate) fn decode_append(body: &Bytes) -> Result<(AppendEntriesRequest<TypeConfig>, Option<LogId>), WireError> {
    let (head, entries): (AppendHeader, &[u8]) = postcard::take_from_bytes(versioned(body)?)?;
    let mut rest = body.slice_ref(entries);
    // Do not trust the count for the allocation: the body limits how many entries there can be.
    let mut decoded = Vec::with_capacity((head.count as usize).min(rest.len() / 4));
    for index in (head.first..).take(head.count as usize) {
        let Some((length, _)) = rest.split_first_chunk::<4>() else {
            return Err(WireError::Short(index));
        };
        let length = u32::from_le_bytes(*length) as usize;
        if rest.len() < 4 + length {
            return Err(WireError::Short(index));
        }
        let record = rest.slice(4..4 + length);
        rest = rest.slice(4 + length..);
        decoded.push(entry_codec::decode(index, &record)?);
    }
    let request = AppendEntriesRequest {
        vote: head.vote,
        prev_log_id: head.previous,
        leader_commit: head.committed,
        entries: decoded,
    };
    Ok((request, head.flushed))
}

/// The leader offers a snapshot. Its sections are in the order in which they are decoded.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SnapshotOffer {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    pub(crate) sections: Vec<SectionInfo>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SectionInfo {
    pub(crate) id: String,
    pub(crate) length: u64,
    pub(crate) checksum: u32,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum OfferReply {
    /// Send these sections, then offer the snapshot again.
    Missing(Vec<String>),
    /// The snapshot is installed, or the receiver knows a higher vote.
    Done(Vote),
}

/// A chunk of a missing section.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SectionChunk {
    pub(crate) vote: Vote,
    pub(crate) section: SectionInfo,
    pub(crate) offset: u64,
    pub(crate) bytes: Bytes,
}

/// The offset that the receiver expects next; the section's length once it is complete and stored.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ChunkReply {
    pub(crate) next: u64,
}

/// The reply to a follower that asks up to which index a read must wait.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ReadIndexReply {
    /// `None` if this node could not confirm that it leads.
    pub(crate) at: Option<LogId>,
}

/// A request of a node that lacks log entries or a snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Fetch {
    /// Asks what the peer can provide.
    Extent,
    /// The entries from index `from` on, as many as fit.
    Entries { from: u64 },
    /// A chunk of a section of the snapshot that the extent contained.
    Section { section: SectionInfo, offset: u64 },
    /// A piece of a reply that was shelved.
    Piece { label: Label, offset: u64, length: u64 },
}

/// Adds to an encoded [`Fetch`] that a longer reply must be shelved.
pub(crate) fn limit_reply(request: &[u8], bytes: usize) -> Result<Bytes, WireError> {
    let mut body = BytesMut::from(request);
    postcard::to_extend(&Some(bytes as u64), &mut body)?;
    Ok(body.freeze())
}

/// Also returns the limit of the reply. A request for a piece has none.
pub(crate) fn decode_fetch(body: &[u8]) -> Result<(Fetch, Option<u64>), WireError> {
    let (request, rest) = postcard::take_from_bytes(versioned(body)?)?;
    let limit = if rest.is_empty() { None } else { postcard::from_bytes(rest)? };
    Ok((request, limit))
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum FetchReply {
    Extent(Box<Extent>),
    /// Encoded entries from the requested index on.
    Entries(Vec<Bytes>),
    Section(Bytes),
    /// The requested data no longer exists: ask for the extent again.
    Gone,
    /// The encoded reply exceeds the limit: fetch its pieces.
    Shelved(Label),
    Piece(Bytes),
}

/// Names a message that moves in pieces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Label {
    number: u64,
    pub(crate) length: u64,
    checksum: u32,
}

impl Label {
    pub(crate) fn new(number: u64, body: &[u8]) -> Self {
        Self { number, length: body.len() as u64, checksum: crc32c::crc32c(body) }
    }

    pub(crate) fn is_of(self, body: &[u8]) -> bool {
        self == Self::new(self.number, body)
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Piece {
    Put {
        label: Label,
        offset: u64,
        bytes: Bytes,
    },
    /// All pieces have arrived: handle them as a message of this kind.
    Handle {
        label: Label,
        kind: u32,
    },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum PieceReply {
    /// With the reply to the whole message, or empty for a `Put`.
    Done(Bytes),
    Refused(String),
}

/// What a node can provide.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Extent {
    pub(crate) vote: Option<Vote>,
    /// The commit index, if a majority has just confirmed that this node leads.
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<LogId>,
    /// The index of the last entry in the log, committed or not.
    pub(crate) last: Option<u64>,
    pub(crate) snapshot: Option<(SnapshotMeta, Vec<SectionInfo>)>,
}

/// A starting node asks the others what they know about it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// The members with their addresses, from its configuration.
    pub(crate) members: BTreeMap<NodeId, String>,
    /// The last entry of its log.
    pub(crate) last: Option<LogId>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct HelloReply {
    pub(crate) vote: Option<Vote>,
    /// The last entry of the replying node's log.
    pub(crate) last: Option<LogId>,
    /// Up to which entry the starting node's log is known to have been durable, if the replying node remembers it.
    pub(crate) acknowledged: Option<LogId>,
}

/// Follows a [`HelloReply`] in the same body.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct MemberView {
    pub(crate) identity: Option<Identity>,
    /// Whether the replying node's folder is a copy that may lack entries.
    pub(crate) is_copy: bool,
    pub(crate) logged: StoredMembers,
    pub(crate) committed: StoredMembers,
    pub(crate) retired: BTreeSet<NodeId>,
}

/// Follows the [`MemberView`].
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct HelloDetails {
    /// The leader under which [`HelloReply::acknowledged`] was durable.
    pub(crate) acknowledged_under: Option<LeaderId>,
    /// Of the replying node.
    pub(crate) disk_hangs: bool,
}

#[cfg(test)]
mod tests;
