//! The errors of the API, and the gRPC status of each.

use thiserror::Error;
use tonic::{Code, Status};
use verdict_client::{Caller, wire};
use verdict_proto::v1::{ErrorDetail, error_detail::Code as Detail};
use verdict_protocol::{MAX_RETRY_MS, Refusal, SessionName, TenantName, Xid};
use verdict_raft_log::{NodeId, ReadError, TransferError};

use crate::request_budget::NoRoom;

/// When a client should call again during an election, in milliseconds.
const ELECTION_MS: u64 = 100;
/// When a client should call again after a limit was reached, in milliseconds.
const OVERLOAD_MS: u64 = 200;

/// Why a call failed.
#[derive(Debug, Error)]
pub(crate) enum ApiError {
    #[error("no leader is known: call again, here or at another node")]
    NoLeader,
    #[error("the leader was lost during this call, which may or may not have taken effect: call again")]
    Interrupted,
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(
        "transaction {holder} holds this idempotency key, has other steps or payloads, and {state}. Nothing new has \
         started: repeat the same request, use a new key for other work, or run `verdict tx show {holder}`"
    )]
    KeyMismatch { holder: Xid, state: &'static str },
    #[error(
        "session {name} is not open yet: transaction {xid} of an earlier instance must be decided first, and waits for \
         {branches}: call again, or see `verdict tx resolve`"
    )]
    SessionWaits { name: SessionName, xid: Xid, branches: String },
    #[error("a restore may have undone an earlier step of this saga: call again, or see `verdict resource losses`")]
    StepIsLost,
    #[error("this node processes {limit} calls already: call again, or raise limits.calls")]
    TooManyCalls { limit: usize },
    #[error("the payloads and results of open work would exceed {limit} bytes: call again, or raise limits.open_bytes")]
    TooManyBytes { limit: usize },
    #[error(transparent)]
    NoRoom(#[from] NoRoom),
    #[error("no new work is taken while the disk is full at {nodes}: make room there, then call again")]
    DisksFull { nodes: String },
    #[error("{0} receives more work than it can do: call again later")]
    Congested(String),
    #[error(
        "tenant {tenant} may make {limit} calls {unit}, its quota: call again, or raise calls or calls_per_second in its settings"
    )]
    TooManyTenantCalls { tenant: TenantName, limit: u64, unit: &'static str },
    #[error("this cluster needs a certificate or a token: see docs/security.md")]
    NoCredentials,
    #[error("the transaction has changed since the preview: look at it again, then decide")]
    OutdatedPreview,
    #[error("the token is not valid: it was revoked, or belongs to another cluster")]
    InvalidToken,
    #[error("this node has {limit} watchers already: watch another node, or raise limits.watchers")]
    TooManyWatchers { limit: usize },
    #[error("this node has stopped: {reason}")]
    Stopped { reason: String },
    #[error("{0}. The leader fetches it from another node: call again, or run `verdict doctor`")]
    Unreadable(std::io::Error),
    #[error("{0}")]
    NotTransferred(String),
    /// The program of a node is too old for the call, or may be.
    #[error("{0}")]
    NeedsUpgrade(String),
    #[error("this node has no history to search: {reason}")]
    NoHistory { reason: String },
    /// A stream names a resource that is not configured for streams.
    #[error("{0}")]
    NoSuchResource(String),
    #[error("the stream's hello is missing or came too late: open another stream")]
    NoHello,
    #[error("this node has {limit} streams already: connect again later")]
    TooManyStreams { limit: usize },
    #[error("{caller} may not {what}")]
    NotAllowed { caller: Caller, what: String },
    /// The leader's error for a forwarded call.
    #[error("{0}")]
    Forwarded(Status),
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::NotLeader { .. } | ReadError::TimedOut => Self::NoLeader,
            ReadError::Stopped { reason } => Self::Stopped { reason },
        }
    }
}

impl From<TransferError> for ApiError {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::NotLeader { .. } => Self::NoLeader,
            TransferError::Stopped { reason } => Self::Stopped { reason },
            error @ (TransferError::NoSuchNode(_) | TransferError::TimedOut) => Self::NotTransferred(error.to_string()),
        }
    }
}

impl ApiError {
    /// Whether the next leader may answer the call.
    pub(super) fn needs_new_leader(&self) -> bool {
        match self {
            Self::NoLeader | Self::Interrupted | Self::Refused(Refusal::NotInitialized) => true,
            Self::Forwarded(status) => status.code() == Code::Unavailable && !wire::is_frozen(status),
            Self::Invalid(_)
            | Self::SessionWaits { .. }
            | Self::StepIsLost
            | Self::KeyMismatch { .. }
            | Self::Refused(_)
            | Self::TooManyCalls { .. }
            | Self::TooManyBytes { .. }
            | Self::NoRoom(_)
            | Self::DisksFull { .. }
            | Self::Congested(_)
            | Self::TooManyWatchers { .. }
            | Self::TooManyTenantCalls { .. }
            | Self::NoCredentials
            | Self::InvalidToken
            | Self::Stopped { .. }
            | Self::Unreadable(_)
            | Self::NoHistory { .. }
            | Self::NotTransferred(_)
            | Self::NeedsUpgrade(_)
            | Self::NoSuchResource(_)
            | Self::NoHello
            | Self::OutdatedPreview
            | Self::NotAllowed { .. }
            | Self::TooManyStreams { .. } => false,
        }
    }

    /// Converts the error to a gRPC status that names the leader if it is known.
    pub(crate) fn into_status(self, leader: Option<(NodeId, String)>) -> Status {
        let text = match (&self, &leader) {
            (Self::NoLeader, Some((node, address))) => {
                format!("only the leader can answer, which is node {node} at {address}: call it, or call again")
            }
            _ => self.to_string(),
        };
        let frozen = matches!(self, Self::Refused(Refusal::Frozen));
        let (code, detail, retry_after_ms) = match self {
            Self::NoLeader => (Code::Unavailable, Detail::NotLeader, ELECTION_MS),
            Self::Interrupted => (Code::Unavailable, Detail::Interrupted, 0),
            Self::SessionWaits { .. } => (Code::FailedPrecondition, Detail::Interrupted, OVERLOAD_MS),
            Self::StepIsLost => (Code::Unavailable, Detail::Interrupted, OVERLOAD_MS),
            Self::Invalid(_) => (Code::InvalidArgument, Detail::Invalid, 0),
            Self::KeyMismatch { holder, .. } => refused(&Refusal::KeyMismatch { holder }),
            Self::Refused(refusal) => refused(&refusal),
            Self::Congested(_)
            | Self::TooManyCalls { .. }
            | Self::TooManyBytes { .. }
            | Self::NoRoom(_)
            | Self::DisksFull { .. }
            | Self::TooManyWatchers { .. }
            | Self::TooManyTenantCalls { .. } => (Code::ResourceExhausted, Detail::Overloaded, OVERLOAD_MS),
            Self::Stopped { .. } | Self::Unreadable(_) | Self::NoHistory { .. } => {
                (Code::Unavailable, Detail::Storage, ELECTION_MS)
            }
            Self::NotTransferred(_) | Self::NeedsUpgrade(_) => (Code::FailedPrecondition, Detail::Invalid, 0),
            Self::NoSuchResource(_) => (Code::NotFound, Detail::UnknownResource, 0),
            Self::OutdatedPreview => (Code::FailedPrecondition, Detail::Outdated, 0),
            Self::NoHello => (Code::Unavailable, Detail::Interrupted, 0),
            Self::NotAllowed { .. } => (Code::PermissionDenied, Detail::Forbidden, 0),
            Self::NoCredentials | Self::InvalidToken => (Code::Unauthenticated, Detail::Forbidden, 0),
            Self::TooManyStreams { .. } => (Code::ResourceExhausted, Detail::Overloaded, OVERLOAD_MS),
            Self::Forwarded(status) => return status,
        };
        let (leader, leader_address) = leader.unwrap_or_default();
        let detail = ErrorDetail { code: detail.into(), leader: leader.0, leader_address, retry_after_ms, frozen };
        wire::status(code, text, &detail)
    }
}

fn refused(refusal: &Refusal) -> (Code, Detail, u64) {
    match refusal {
        Refusal::Closed => (Code::FailedPrecondition, Detail::Closed, 0),
        Refusal::Mismatch | Refusal::KeyMismatch { .. } => (Code::FailedPrecondition, Detail::Mismatch, 0),
        Refusal::Skewed { .. } => (Code::FailedPrecondition, Detail::Skewed, 0),
        Refusal::Expired => (Code::OutOfRange, Detail::Expired, 0),
        Refusal::Limit { .. } => (Code::ResourceExhausted, Detail::Overloaded, OVERLOAD_MS),
        // The coordinator does not call the participant more often either.
        Refusal::NoAnswer { .. } => (Code::ResourceExhausted, Detail::Overloaded, MAX_RETRY_MS),
        Refusal::UnknownTransaction => (Code::NotFound, Detail::UnknownTransaction, 0),
        Refusal::UnknownBranch => (Code::NotFound, Detail::UnknownBranch, 0),
        Refusal::NotInitialized => (Code::Unavailable, Detail::NotLeader, ELECTION_MS),
        // Clients must assume that the call may have taken effect: in the lost cluster.
        Refusal::Frozen => (Code::Unavailable, Detail::Interrupted, OVERLOAD_MS),
        Refusal::Forbidden { .. } => (Code::PermissionDenied, Detail::Forbidden, 0),
        Refusal::InvalidStep { .. } | Refusal::SenderNeedsPivot | Refusal::SagaTooLarge { .. } => {
            (Code::InvalidArgument, Detail::Invalid, 0)
        }
        Refusal::LimitOutOfRange { .. } => (Code::InvalidArgument, Detail::Invalid, 0),
        Refusal::ResourceInUse { .. } => (Code::FailedPrecondition, Detail::Invalid, 0),
        Refusal::SettingsChanged { .. } => (Code::FailedPrecondition, Detail::Outdated, 0),
        Refusal::Fenced => (Code::FailedPrecondition, Detail::Fenced, 0),
        // Begin replies with the status of the key's transaction instead.
        Refusal::KeyTaken { .. } => (Code::AlreadyExists, Detail::Invalid, 0),
        Refusal::NotDelegated => (Code::FailedPrecondition, Detail::Invalid, 0),
        Refusal::Undecided | Refusal::NotPromised => (Code::FailedPrecondition, Detail::Undecided, 0),
        Refusal::NeedsForce { .. } => (Code::FailedPrecondition, Detail::NeedsForce, 0),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use super::*;

    #[test]
    fn clients_retry_a_silent_participant_no_more_often_than_the_coordinator() {
        let resource = "seats".try_into().unwrap();
        let refusal = Refusal::NoAnswer { resource, error: "connection refused".to_owned(), limit: 1_000 };
        let status = ApiError::from(refusal).into_status(None);
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(status.message().contains("seats does not answer (connection refused)"), "{}", status.message());
        assert_eq!(wire::detail(&status).unwrap().retry_after_ms, MAX_RETRY_MS);
    }
}
