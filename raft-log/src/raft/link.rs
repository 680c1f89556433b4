//! The interface of the transport between replicas.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::NodeId;

/// The transport between replicas. The application implements it.
///
/// A call is delivered to `to` at most once. There [`crate::Replica::handle_message`] is called with the same kind and
/// body, and its reply is returned unchanged. Calls may be lost, delayed or reordered; this costs only time. Appends
/// from one node should be passed to `handle_message` in the order in which they arrived, without waiting for the
/// earlier replies.
pub trait PeerLink: Send + Sync + 'static {
    /// Sends `body` to the peer and waits for its reply, at most `within`.
    ///
    /// Dropping the future abandons the call; the peer may still have received it.
    fn call(
        &self,
        to: NodeId,
        kind: MessageKind,
        body: Bytes,
        within: Duration,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>>;
}

/// The kind of a message between replicas. The numbers are part of the wire format and never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u32)]
pub enum MessageKind {
    /// Entries to append, or none (a heartbeat). Only this and `ReadIndex` are frequent.
    Append = 1,
    /// A candidate requests a vote.
    Vote = 2,
    /// A node asks whether it would win an election (Raft's pre-vote).
    PreVote = 3,
    /// The leader asks the receiver to take over.
    TransferLeader = 4,
    /// The leader offers a snapshot; the reply lists the missing sections.
    OfferSnapshot = 5,
    /// A chunk of a snapshot section.
    PutSections = 6,
    /// A node that lost part of its log requests the missing entries.
    Fetch = 7,
    /// A follower asks the leader up to which index a read must wait.
    ReadIndex = 8,
    /// A node that starts asks the receiver what it knows about the node.
    Hello = 9,
    /// A piece of a large `Append` or `PutSections`.
    Piece = 10,
}

impl From<MessageKind> for u32 {
    fn from(kind: MessageKind) -> u32 {
        kind as u32
    }
}

/// An unknown message kind: the sender is newer than this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("message kind {0} is unknown here; a newer node sent it: update this node")]
pub struct UnknownKind(pub u32);

impl TryFrom<u32> for MessageKind {
    type Error = UnknownKind;

    fn try_from(number: u32) -> Result<Self, UnknownKind> {
        Ok(match number {
            1 => Self::Append,
            2 => Self::Vote,
            3 => Self::PreVote,
            4 => Self::TransferLeader,
            5 => Self::OfferSnapshot,
            6 => Self::PutSections,
            7 => Self::Fetch,
            8 => Self::ReadIndex,
            9 => Self::Hello,
            10 => Self::Piece,
            other => return Err(UnknownKind(other)),
        })
    }
}

/// Why a call to a peer failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum LinkError {
    /// The peer did not receive the message, as far as is known.
    #[error("peer not reached: {0}")]
    Unreachable(String),
    /// No reply in time; the peer may have received the message.
    #[error("peer did not answer in time")]
    TimedOut,
    /// The peer received the message and refused it.
    #[error("peer refused: {0}")]
    Refused(String),
}
