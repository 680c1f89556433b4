//! The released refusals.

use std::{error::Error, fmt};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{BranchNumber, DecodeError, Limit, ResourceName, Xid, internal::Refusal as Live};

/// The result of applying one command.
///
/// It contains no outcome. Outcomes are read from the ledger, as [`Recorded`](crate::Recorded).
pub type Answer = Result<(), Refusal>;

/// Why a command was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    Closed,
    Mismatch,
    Skewed { ahead_ms: u64, allowed_ms: u64 },
    Expired,
    Limit { what: String, limit: u64 },
    UnknownTransaction,
    UnknownBranch,
    NotInitialized,
    KeyTaken { holder: Xid },
    Fenced,
    NotDelegated,
    Undecided,
    NeedsForce { what: String },
    NotPromised,
    Forbidden { number: BranchNumber },
    LimitOutOfRange { limit: Limit, value: u64 },
    SettingsChanged { based_on: u64, current: u64 },
    ResourceInUse { resource: ResourceName, branches: u64 },
    NoAnswer { resource: ResourceName, error: String, limit: u64 },
    InvalidStep { number: BranchNumber, resource: ResourceName, problem: String },
    SenderNeedsPivot,
    SagaTooLarge { what: String, limit: u64 },
    KeyMismatch { holder: Xid },
}

impl Refusal {
    /// The answer of a restored cluster to frozen work: try again later. Such a cluster is always initialized, so the
    /// variant has no other meaning there.
    pub const FROZEN: Self = Self::NotInitialized;

    pub(super) fn from_live(refusal: Live) -> Self {
        match refusal {
            Live::Closed => Self::Closed,
            Live::Mismatch => Self::Mismatch,
            Live::Skewed { ahead_ms, allowed_ms } => Self::Skewed { ahead_ms, allowed_ms },
            Live::Expired => Self::Expired,
            Live::Limit { what, limit } => Self::Limit { what, limit },
            Live::UnknownTransaction => Self::UnknownTransaction,
            Live::UnknownBranch => Self::UnknownBranch,
            Live::NotInitialized => Self::NotInitialized,
            Live::KeyTaken { holder } => Self::KeyTaken { holder },
            Live::Fenced => Self::Fenced,
            Live::NotDelegated => Self::NotDelegated,
            Live::Undecided => Self::Undecided,
            Live::NeedsForce { what } => Self::NeedsForce { what },
            Live::NotPromised => Self::NotPromised,
            Live::Forbidden { number } => Self::Forbidden { number },
            Live::LimitOutOfRange { limit, value } => Self::LimitOutOfRange { limit, value },
            Live::SettingsChanged { based_on, current } => Self::SettingsChanged { based_on, current },
            Live::ResourceInUse { resource, branches } => Self::ResourceInUse { resource, branches },
            Live::NoAnswer { resource, error, limit } => Self::NoAnswer { resource, error, limit },
            Live::InvalidStep { number, resource, problem } => Self::InvalidStep { number, resource, problem },
            Live::SenderNeedsPivot => Self::SenderNeedsPivot,
            Live::SagaTooLarge { what, limit } => Self::SagaTooLarge { what, limit },
            Live::KeyMismatch { holder } => Self::KeyMismatch { holder },
            Live::Frozen => Self::FROZEN,
        }
    }

    pub(super) fn into_live(self) -> Live {
        match self {
            Self::Closed => Live::Closed,
            Self::Mismatch => Live::Mismatch,
            Self::Skewed { ahead_ms, allowed_ms } => Live::Skewed { ahead_ms, allowed_ms },
            Self::Expired => Live::Expired,
            Self::Limit { what, limit } => Live::Limit { what, limit },
            Self::UnknownTransaction => Live::UnknownTransaction,
            Self::UnknownBranch => Live::UnknownBranch,
            Self::NotInitialized => Live::NotInitialized,
            Self::KeyTaken { holder } => Live::KeyTaken { holder },
            Self::Fenced => Live::Fenced,
            Self::NotDelegated => Live::NotDelegated,
            Self::Undecided => Live::Undecided,
            Self::NeedsForce { what } => Live::NeedsForce { what },
            Self::NotPromised => Live::NotPromised,
            Self::Forbidden { number } => Live::Forbidden { number },
            Self::LimitOutOfRange { limit, value } => Live::LimitOutOfRange { limit, value },
            Self::SettingsChanged { based_on, current } => Live::SettingsChanged { based_on, current },
            Self::ResourceInUse { resource, branches } => Live::ResourceInUse { resource, branches },
            Self::NoAnswer { resource, error, limit } => Live::NoAnswer { resource, error, limit },
            Self::InvalidStep { number, resource, problem } => Live::InvalidStep { number, resource, problem },
            Self::SenderNeedsPivot => Live::SenderNeedsPivot,
            Self::SagaTooLarge { what, limit } => Live::SagaTooLarge { what, limit },
            Self::KeyMismatch { holder } => Live::KeyMismatch { holder },
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.clone().into_live().fmt(f)
    }
}

impl Error for Refusal {}

/// Encodes the answers to the commands of an entry, in order.
#[must_use]
pub fn encode_answers(answers: &[Answer]) -> Bytes {
    postcard::to_allocvec(answers).expect("answers have no unserializable value").into()
}

/// # Errors
/// A [`DecodeError`] for bytes that [`encode_answers`] did not write.
pub fn decode_answers(bytes: &[u8]) -> Result<Vec<Answer>, DecodeError> {
    Ok(postcard::from_bytes(bytes)?)
}
