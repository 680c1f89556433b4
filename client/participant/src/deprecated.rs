//! The names of release 0.1.0.

#![allow(non_upper_case_globals, reason = "these constants replace variants")]

use verdict_types::ClusterId;

use crate::{
    NotAnswered, Participants, StreamStatus, Sweep,
    conformance::Case,
    memory::{Memory, MemoryService},
    xa::{Agent, Finished, XaDatabase},
};

impl Participants {
    #[doc(hidden)]
    #[deprecated(note = "use `stream_status`")]
    pub fn stream(&self) -> Option<StreamStatus> {
        self.stream_status()
    }
}

impl Sweep {
    #[doc(hidden)]
    #[deprecated(note = "use `error`")]
    pub fn is_failing(&self) -> bool {
        self.error().is_some()
    }
}

impl<L: MemoryService> Memory<L> {
    #[doc(hidden)]
    #[deprecated(note = "use `service`")]
    pub fn ledger(&self) -> L {
        self.service()
    }
}

impl<D: XaDatabase + ?Sized> Agent<D> {
    #[doc(hidden)]
    #[deprecated(note = "use `bind_to_cluster`")]
    pub fn belongs_to(&self, cluster: ClusterId) -> Result<(), NotAnswered> {
        self.bind_to_cluster(cluster)
    }

    #[must_use]
    #[doc(hidden)]
    #[deprecated(note = "use `with_expected_identity`")]
    pub fn expecting(self, identity: impl Into<String>) -> Self {
        self.with_expected_identity(identity)
    }
}

impl Finished {
    #[doc(hidden)]
    #[deprecated(note = "use `HeldBySession`")]
    pub const InSession: Self = Self::HeldBySession;
}

impl Case {
    #[doc(hidden)]
    #[deprecated(note = "use `CommitAndRollback`")]
    pub const Plain: Self = Self::CommitAndRollback;

    #[doc(hidden)]
    #[deprecated(note = "use `SeparateBranches`")]
    pub const BranchesApart: Self = Self::SeparateBranches;

    #[doc(hidden)]
    #[deprecated(note = "use `RefusalIsFinal`")]
    pub const RefusalStands: Self = Self::RefusalIsFinal;

    #[doc(hidden)]
    #[deprecated(note = "use `RecoverListsPrepared`")]
    pub const RecoverListsTheDoubtful: Self = Self::RecoverListsPrepared;

    #[doc(hidden)]
    #[deprecated(note = "use `ConcurrentDuplicates`")]
    pub const TwinsAtOnce: Self = Self::ConcurrentDuplicates;

    #[doc(hidden)]
    #[deprecated(note = "use `FenceBeforeOnePhase`")]
    pub const FenceComesFirst: Self = Self::FenceBeforeOnePhase;

    #[doc(hidden)]
    #[deprecated(note = "use `FenceAfterOnePhase`")]
    pub const FenceComesLate: Self = Self::FenceAfterOnePhase;

    #[doc(hidden)]
    #[deprecated(note = "use `OutcomeAfterOnePhase`")]
    pub const OnePhaseAndOutcomes: Self = Self::OutcomeAfterOnePhase;

    #[doc(hidden)]
    #[deprecated(note = "use `ConcurrentOnePhase`")]
    pub const OnePhaseTwins: Self = Self::ConcurrentOnePhase;

    #[doc(hidden)]
    #[deprecated(note = "use `UnknownBehindHorizon`")]
    pub const BehindTheHorizon: Self = Self::UnknownBehindHorizon;

    #[doc(hidden)]
    #[deprecated(note = "use `RecordsKeptUntilHorizon`")]
    pub const KeptUntilTheHorizon: Self = Self::RecordsKeptUntilHorizon;

    #[doc(hidden)]
    #[deprecated(note = "use `DeletedTombstone`")]
    pub const ForgottenTombstone: Self = Self::DeletedTombstone;

    #[doc(hidden)]
    #[deprecated(note = "use `RecordsAreDeleted`")]
    pub const RecordsAreDropped: Self = Self::RecordsAreDeleted;

    #[doc(hidden)]
    #[deprecated(note = "use `PreparedKeptBehindHorizon`")]
    pub const PreparedOutlivesTheHorizon: Self = Self::PreparedKeptBehindHorizon;

    #[doc(hidden)]
    #[deprecated(note = "use `PrepareOfOldTerm`")]
    pub const PrepareOfAnOldTerm: Self = Self::PrepareOfOldTerm;

    #[doc(hidden)]
    #[deprecated(note = "use `OutcomeOfOldTerm`")]
    pub const OutcomeOfAnOldTerm: Self = Self::OutcomeOfOldTerm;
}
