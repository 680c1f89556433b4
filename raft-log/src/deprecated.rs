//! The names of release 0.1.0.

#![allow(non_upper_case_globals, reason = "these constants replace variants")]

use bytes::Bytes;

use crate::{
    MessageError, MessageKind, NodeId, Replica,
    files::{Damage, Log, LogFiles, LogWriter, Recovery, Repair, SnapshotStore, Spare, StorageError},
};

// Rust cannot deprecate the second name of a trait.
#[doc(hidden)]
pub use crate::StateMachine as Machine;

#[doc(hidden)]
#[deprecated(note = "use `MessageError`")]
pub type AnswerError = crate::MessageError;

impl MessageKind {
    #[doc(hidden)]
    #[deprecated(note = "use `Vote`")]
    pub const Ballot: Self = Self::Vote;

    #[doc(hidden)]
    #[deprecated(note = "use `PreVote`")]
    pub const PreBallot: Self = Self::PreVote;

    #[doc(hidden)]
    #[deprecated(note = "match `Append | ReadIndex`")]
    pub fn is_frequent(self) -> bool {
        matches!(self, Self::Append | Self::ReadIndex)
    }
}

impl Replica {
    #[doc(hidden)]
    #[deprecated(note = "use `handle_message`")]
    pub async fn answer(&self, from: NodeId, kind: MessageKind, body: Bytes) -> Result<Bytes, MessageError> {
        self.handle_message(from, kind, body).await
    }
}

impl Log {
    #[doc(hidden)]
    #[deprecated(note = "use `mark_damaged`")]
    pub fn distrust(&mut self, damage: Damage) {
        self.mark_damaged(damage)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `set_spare`")]
    pub fn give_spare(&mut self, spare: Spare) {
        self.set_spare(spare)
    }
}

impl LogFiles {
    #[doc(hidden)]
    #[deprecated(note = "use `vote`")]
    pub fn ballot(&self) -> Option<&Bytes> {
        self.vote()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `save_vote`")]
    pub fn save_ballot(&mut self, vote: Bytes) -> Result<(), StorageError> {
        self.save_vote(vote)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `missing_snapshot`")]
    pub fn snapshot_is_gone(&self, store: &SnapshotStore) -> Option<Damage> {
        self.missing_snapshot(store)
    }
}

impl LogWriter {
    #[doc(hidden)]
    #[deprecated(note = "use `save_vote`")]
    pub async fn save_ballot(&self, vote: Bytes) -> Result<(), StorageError> {
        self.save_vote(vote).await
    }
}

impl Repair<'_> {
    #[doc(hidden)]
    #[deprecated(note = "use `finish_unchecked`")]
    pub fn finish_settled(self) -> Result<Recovery, StorageError> {
        self.finish_unchecked()
    }
}
