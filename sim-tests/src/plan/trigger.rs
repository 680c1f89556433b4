//! Events of the protocol at which a fault can strike. A random time seldom hits the millisecond after one.

use std::time::Duration;

/// The first such moment after a time since the start of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trigger {
    pub after: Duration,
    pub moment: Moment,
}

/// What has just happened at some host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    CommitSent,
    PrepareReceived,
    BranchPrepared,
    /// A last resource or a pivot has decided.
    DelegateDecided,
    /// An entry is in the page cache of a node.
    EntryWritten,
    EntrySynced,
    OutcomeReceived,
    BranchSettled,
    LogPurged,
    /// A node has voted in an election.
    BallotSynced,
    LeaderElected,
    ProcessStarted,
    SnapshotReceived,
}

impl Moment {
    /// These occur without any fault.
    pub(super) const OF_COMMITS: [Self; 9] = [
        Self::CommitSent,
        Self::PrepareReceived,
        Self::BranchPrepared,
        Self::DelegateDecided,
        Self::EntryWritten,
        Self::EntrySynced,
        Self::OutcomeReceived,
        Self::BranchSettled,
        Self::LogPurged,
    ];
    /// These follow a fault.
    pub(super) const OF_RECOVERY: [Self; 4] =
        [Self::BallotSynced, Self::LeaderElected, Self::ProcessStarted, Self::SnapshotReceived];
}
