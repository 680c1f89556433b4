//! One error enum for each operation.

use crate::NodeId;

/// Why [`crate::Replica::start`] failed.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The options contradict each other.
    #[error("{0}")]
    Options(String),
    /// The files could not be opened.
    #[error("opening the log of node {node}")]
    Storage {
        node: NodeId,
        #[source]
        source: std::io::Error,
    },
    /// Acknowledged entries may be missing on this node, and no peer could provide them.
    #[error("{0}")]
    Damaged(String),
    /// A file was written by a newer version of this program.
    #[error("{0}")]
    Newer(String),
    /// The stored snapshot could not be decoded.
    #[error("restoring the stored snapshot")]
    Snapshot(#[source] crate::DecodeError),
    /// Raft did not start.
    #[error("starting Raft: {0}")]
    Raft(String),
}

/// Why a proposal was not applied, or why its result is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The entry was not logged and has no effect: another node leads.
    #[error("this node does not lead{}", match .leader { Some(id) => format!("; node {id} does"), None => String::new() })]
    NotLeader { leader: Option<NodeId> },
    /// The entry may or may not take effect: ask the state machine.
    #[error("leadership was lost while the entry was being appended; it may or may not take effect")]
    Interrupted,
    /// The entry was not logged: it exceeds the size limit.
    #[error("an entry of {size} bytes is larger than the limit of {limit}; split it")]
    TooLarge { size: usize, limit: usize },
    /// This replica acknowledges nothing more. Whether the entry takes effect is unknown.
    #[error("this replica has stopped: {reason}")]
    Stopped { reason: String },
}

/// Why a read barrier failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader is known, or it could not confirm its leadership. Try again, perhaps on another node.
    #[error("leadership could not be confirmed{}", match .leader { Some(id) => format!("; node {id} leads as far as is known"), None => String::new() })]
    NotLeader { leader: Option<NodeId> },
    #[error("this replica did not catch up in time")]
    TimedOut,
    #[error("this replica has stopped: {reason}")]
    Stopped { reason: String },
}

/// Why the leadership was not transferred.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    #[error("this node does not lead")]
    NotLeader { leader: Option<NodeId> },
    /// There is no other voting node, or `to` does not vote.
    #[error("{0}")]
    NoSuchNode(String),
    /// No other node took over in time; this node may still be the leader.
    #[error("no other node took over in time")]
    TimedOut,
    #[error("this replica has stopped: {reason}")]
    Stopped { reason: String },
}

/// Why a peer's message was not handled.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// The body is not a valid message of this kind.
    #[error("a {kind:?} message from node {from} cannot be read: {why}")]
    Malformed { from: NodeId, kind: crate::MessageKind, why: String },
    /// This node cannot handle the message now; the sender should try again later.
    #[error("{0}")]
    NotNow(String),
    #[error("this replica has stopped: {reason}")]
    Stopped { reason: String },
}

/// Why the members were not changed, or not completely.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembersError {
    /// Or it lost the leadership during the change: call the new leader with the same members.
    #[error("this node does not lead")]
    NotLeader { leader: Option<NodeId> },
    #[error("{0}")]
    Refused(String),
    #[error("{what} took too long; try again with the same members once all of them run")]
    TimedOut { what: String },
    #[error("this replica has stopped: {reason}")]
    Stopped { reason: String },
}

/// Formats an error with its causes in one line.
pub(crate) fn with_causes(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |error| error.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}
