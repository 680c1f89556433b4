//! The names of release 3d1344c.

#![allow(non_upper_case_globals, reason = "these constants replace variants")]

use crate::{
    Branch, BranchId, BranchNumber, Coordinator, CoordinatorStats, DecodedSnapshot, Event, Instruction, Ledger,
    LedgerSnapshot, OpenTransaction, Refusal,
};

#[doc(hidden)]
#[deprecated(note = "use `ClientVote`")]
pub type Brought = crate::ClientVote;

#[doc(hidden)]
#[deprecated(note = "use `LedgerSnapshot`")]
pub type Frozen = crate::LedgerSnapshot;

#[doc(hidden)]
#[deprecated(note = "use `CoordinatorStats`")]
pub type Held = crate::CoordinatorStats;

#[doc(hidden)]
#[deprecated(note = "use `Instruction`")]
pub type Order = crate::Instruction;

#[doc(hidden)]
#[deprecated(note = "use `Anomaly`")]
pub type Report = crate::Anomaly;

#[doc(hidden)]
#[deprecated(note = "use `DecodedSnapshot`")]
pub type Thawed = crate::DecodedSnapshot;

#[doc(hidden)]
#[deprecated(note = "use `OperatorNote`")]
pub type Word = crate::OperatorNote;

#[doc(hidden)]
#[deprecated(note = "use `KEEP_EARLY_VOTES_MS`")]
pub const KEEP_EARLY_MS: u64 = crate::KEEP_EARLY_VOTES_MS;

#[doc(hidden)]
#[deprecated(note = "use `COLLECT_VOTES_MS`")]
pub const KEEP_VOTES_MS: u64 = crate::COLLECT_VOTES_MS;

#[doc(hidden)]
#[deprecated(note = "use `COLLECT_VOTES_AFTER_FAILOVER_MS`")]
pub const KEEP_VOTES_OF_ANOTHERS_MS: u64 = crate::COLLECT_VOTES_AFTER_FAILOVER_MS;

#[doc(hidden)]
#[deprecated(note = "use `MAX_RETRY_MS`")]
pub const LONGEST_RETRY_MS: u64 = crate::MAX_RETRY_MS;

impl Coordinator {
    #[doc(hidden)]
    #[deprecated(note = "use `stats`")]
    pub fn held(&self) -> CoordinatorStats {
        self.stats()
    }
}

impl Ledger {
    #[doc(hidden)]
    #[deprecated(note = "use `snapshot`")]
    pub fn freeze(&self) -> LedgerSnapshot {
        self.snapshot()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `instruction`")]
    pub fn order(&self, branch: BranchId) -> Instruction {
        self.instruction(branch)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `restore`")]
    pub fn thaw(&mut self, snapshot: DecodedSnapshot) {
        self.restore(snapshot)
    }
}

impl OpenTransaction {
    #[doc(hidden)]
    #[deprecated(note = "use `MAX_NOTES`")]
    pub const MOST_WORDS: usize = Self::MAX_NOTES;

    #[doc(hidden)]
    #[deprecated(note = "use `missing_votes`")]
    pub fn unvoted(&self) -> impl Iterator<Item = (BranchNumber, &Branch)> {
        self.missing_votes()
    }
}

impl Refusal {
    #[doc(hidden)]
    #[deprecated(note = "use `NotInitialized`")]
    pub const NotFounded: Self = Self::NotInitialized;
}

impl Event {
    #[doc(hidden)]
    #[deprecated(note = "use `LostLeadership`")]
    pub const Deposed: Self = Self::LostLeadership;

    #[doc(hidden)]
    #[deprecated(note = "use `BecameLeader`")]
    pub const Lead: Self = Self::BecameLeader;

    #[doc(hidden)]
    #[deprecated(note = "use `TimerFired`")]
    pub const Wake: Self = Self::TimerFired;
}
