//! The kinds of faults that end by themselves, and when they strike.

use std::{fmt, time::Duration};

use super::Trigger;

/// When a kind of fault strikes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timing {
    /// Again and again, with this mean time between two.
    Every(Duration),
    Once(Trigger),
}

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A node's process dies. What it had written and not synced stays in the page cache of its machine.
    KillNode,
    /// A node's machine loses power.
    PowerLoss,
    /// All nodes lose power.
    PowerLossEverywhere,
    KillParticipant,
    KillClient,
    /// Nodes, participants and clients die at once.
    KillAll,
    /// The leader is asked to transfer its leadership.
    Transfer,
    /// A node is cut off from all other hosts.
    Isolate,
    /// One direction between two hosts is cut.
    CutOneWay,
    /// Both directions between two hosts are cut.
    CutPair,
    /// A node's process is paused for a while, and does not notice.
    Pause,
    /// A participant or a client is paused.
    PauseOther,
    /// A node's syncs take very long for a while.
    SlowSync,
    /// A node dies when it has received a vote and not yet written it to its log.
    KillAtVote,
    /// A sync fails.
    FailSync,
    /// A node's disk is almost full for a while.
    FullDisk,
    /// A bit flips on the disk of a node that is down. No other node is damaged until this one has been repaired.
    BitFlip,
    /// A node's wall clock jumps. It is always the same node: two wrong clocks of three would be a majority.
    ClockJump,
    /// A node's data folder is removed. Only one node is damaged at a time.
    RemoveFolder,
    /// A node's data folder is replaced by an older copy. Only one node is damaged at a time.
    PutBackFolder,
    /// The wall clocks of all machines jump together, as after a suspend or a correction of their time server.
    AllClocksJump,
    /// One node is replaced by a new one.
    ChangeMembers,
    /// A node reaches its peers, but not the clients, or no other host at all.
    HalfConnect,
    /// A sync of a node does not return for seconds.
    HangDisk,
}

impl Fault {
    pub const ALL: [Self; 24] = [
        Self::KillNode,
        Self::PowerLoss,
        Self::PowerLossEverywhere,
        Self::KillParticipant,
        Self::KillClient,
        Self::KillAll,
        Self::Transfer,
        Self::Isolate,
        Self::CutOneWay,
        Self::CutPair,
        Self::Pause,
        Self::PauseOther,
        Self::SlowSync,
        Self::KillAtVote,
        Self::FailSync,
        Self::FullDisk,
        Self::BitFlip,
        Self::ClockJump,
        Self::RemoveFolder,
        Self::PutBackFolder,
        Self::AllClocksJump,
        Self::ChangeMembers,
        Self::HalfConnect,
        Self::HangDisk,
    ];

    /// The name of the kind's random stream.
    pub(crate) fn stream_name(self) -> String {
        match self {
            // Its former name: another one would change what recorded seeds do.
            Self::KillParticipant => "KillBank".to_owned(),
            _ => format!("{self:?}"),
        }
    }

    /// The shortest and the longest mean time between two faults of this kind, in milliseconds.
    pub(super) const fn gaps(self) -> (u64, u64) {
        match self {
            Self::KillNode | Self::PowerLoss | Self::Transfer => (800, 6_000),
            Self::KillParticipant
            | Self::KillClient
            | Self::CutOneWay
            | Self::CutPair
            | Self::Pause
            | Self::PauseOther => (800, 5_000),
            Self::Isolate | Self::SlowSync | Self::KillAtVote => (1_500, 6_000),
            Self::ClockJump => (1_000, 6_000),
            Self::AllClocksJump | Self::HalfConnect | Self::HangDisk => (2_000, 10_000),
            Self::PowerLossEverywhere
            | Self::KillAll
            | Self::FailSync
            | Self::FullDisk
            | Self::BitFlip
            | Self::ChangeMembers => (4_000, 15_000),
            // These cannot strike once a minority stays away, so they must come early.
            Self::RemoveFolder | Self::PutBackFolder => (2_000, 8_000),
        }
    }
}

/// The name on the command line: the variant's in kebab case.
impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut name = String::new();
        for letter in format!("{self:?}").chars() {
            if letter.is_ascii_uppercase() && !name.is_empty() {
                name.push('-');
            }
            name.push(letter.to_ascii_lowercase());
        }
        f.pad(&name)
    }
}
