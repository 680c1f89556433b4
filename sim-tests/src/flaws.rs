//! Seeded bugs that are wrappers around a public interface of the product. Their numbers are those of
//! `sim-tests/seeded-bugs.toml`.

use std::{fmt, str::FromStr};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flaw {
    /// M1: a sync of a Raft ballot does nothing. After a power loss the node votes twice in one term.
    BallotNotSynced,
    /// M2: a sync of the log does nothing.
    LogNotSynced,
    /// M3: a sync is reported at once, and done when the next one is requested.
    FlushEarly,
    /// M7: a link answers PREPARED for a branch that was never asked.
    VoteInvented,
    /// M9: a participant that does not answer in time counts as PREPARED.
    TimeoutIsYes,
    /// M12: a repeated commit applies the branch's change again.
    CommitTwice,
    /// M13: a rollback before Prepare leaves no tombstone.
    NoTombstone,
    /// M21: a restarted client uses the same transaction ids again.
    XidReused,
    /// M36: an fsync error is not reported.
    SyncErrorIgnored,
    /// M46: a client that prepared branches itself rolls them back when a commit has no answer.
    ClientRollsBack,
}

impl Flaw {
    pub const ALL: [Self; 10] = [
        Self::BallotNotSynced,
        Self::LogNotSynced,
        Self::FlushEarly,
        Self::VoteInvented,
        Self::TimeoutIsYes,
        Self::CommitTwice,
        Self::NoTombstone,
        Self::XidReused,
        Self::SyncErrorIgnored,
        Self::ClientRollsBack,
    ];

    /// Its name on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::BallotNotSynced => "m1-ballot-not-synced",
            Self::LogNotSynced => "m2-log-not-synced",
            Self::FlushEarly => "m3-flush-early",
            Self::VoteInvented => "m7-vote-invented",
            Self::TimeoutIsYes => "m9-timeout-is-yes",
            Self::CommitTwice => "m12-commit-twice",
            Self::NoTombstone => "m13-no-tombstone",
            Self::XidReused => "m21-xid-reused",
            Self::SyncErrorIgnored => "m36-sync-error-ignored",
            Self::ClientRollsBack => "m46-client-rolls-back",
        }
    }

    #[must_use]
    pub fn of_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|flaw| flaw.name() == name)
    }
}

impl FromStr for Flaw {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Self::of_name(name).ok_or_else(|| {
            format!("unknown seeded bug {name:?}, expected one of: {}", Self::ALL.map(Self::name).join(", "))
        })
    }
}

impl fmt::Display for Flaw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
