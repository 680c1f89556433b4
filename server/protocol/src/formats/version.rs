//! Cluster versions. The version in force at an entry selects the rules by which it is applied, so nodes with different
//! programs compute the same ledger. Every change to the state, the answers or the steps that `apply` produces needs a
//! version that is not released yet, and a condition on it.

use std::fmt;

/// A version of the ledger's rules and formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterVersion(u8);

impl ClusterVersion {
    /// Release 0.1.0.
    pub const V1: Self = Self(1);
    /// Release 0.1.1.
    pub const V4: Self = Self(4);
    /// The outcome of a saga records that its results were dropped, an expiry holds if the clocks are set back, and a
    /// saga may take `retention.longest_lifetime`.
    pub const V5: Self = Self(5);
    /// Only the steps of long sagas are exempt from `limits.branches_per_resource`, and a resource with unsettled
    /// branches cannot change from or to a built-in kind. Transactions are aborted when their application stops holding them.
    /// Steps of sagas have notes. Buckets of keys and outcomes are sealed into tables.
    pub const V6: Self = Self(6);
    /// The ledger records the identity of each database, and whether it awaits a confirmation. A saga with equal JSON is a
    /// repeat, and a refusal names its step.
    pub const V7: Self = Self(7);
    /// The ledger records the servers of each database, and the commits that were lost between them.
    pub const V8: Self = Self(8);
    /// A key is kept with a digest of its work, and stays taken after an abort that has left an effect. The ledger keeps
    /// [facts](crate::Facts), and checks the [origins](crate::Origin) of votes. It records repairs and what services have lost,
    /// and a saga with a lost step waits. The history names the branch that refused a two-phase commit.
    pub const V9: Self = Self(9);
    /// It has the rules and formats of version 9 so far.
    pub const V10: Self = Self(10);
    /// The logs and snapshots of lower versions are only read. Their leader raises the version to this one before it serves.
    pub const LOWEST_SERVED: Self = Self::V9;
    /// The highest version that this program supports.
    pub const HIGHEST: Self = Self::V10;

    /// The version with this number. None if this program does not support it.
    #[must_use]
    pub fn new(number: u32) -> Option<Self> {
        [Self::V1, Self::V4, Self::V5, Self::V6, Self::V7, Self::V8, Self::V9, Self::V10]
            .into_iter()
            .find(|version| version.number() == number)
    }

    #[must_use]
    pub fn number(self) -> u32 {
        self.0.into()
    }

    /// The first byte of entries and sections in the format of this version.
    pub(crate) const fn byte(self) -> u8 {
        self.0
    }
}

/// The version of an empty ledger.
impl Default for ClusterVersion {
    fn default() -> Self {
        Self::V4
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
