//! Faults that stay: a minority of the nodes is away until everything has settled without it.

use std::{ops::Range, time::Duration};

use rand::{RngExt as _, rngs::StdRng};

use super::{Moment, Trigger};
use crate::randomness::pick;

#[derive(Clone, Debug)]
pub struct Outage {
    pub begins: Trigger,
    /// What happens to each node of the minority. The first one is most often the leader.
    pub absences: Vec<Absence>,
    /// Whether a participant is down too, until the branches at the others have settled.
    pub loses_participant: bool,
    /// The leader dies again at each of these. It stays dead if a majority is left without it.
    pub leader_deaths: Vec<Moment>,
    /// This long after everything has settled, the nodes return and must catch up. None if they never return.
    pub ends_after: Option<Duration>,
}

/// How a host is away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    Dead,
    Paused,
    /// Each sync takes this long.
    SlowDisk(Duration),
    HangingDisk,
    /// Each request to it or from it takes this much longer.
    SlowLinks(Duration),
    CutOff(Direction, Others),
}

/// Which messages of a host are lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Incoming,
    Outgoing,
    Both,
}

/// The hosts from which a node is cut off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Others {
    All,
    Nodes,
    OneNode,
    AllButNodes,
    OneParticipant,
}

impl Outage {
    /// None for some seeds. It begins at the first moment after a time within `after`, and may end after one of `ends_s`.
    pub(super) fn draw(random: &mut StdRng, nodes: u64, after: Range<Duration>, ends_s: &[u64]) -> Option<Self> {
        let moments = [Moment::OF_COMMITS.as_slice(), &[Moment::LeaderElected; 3]].concat();
        // Handovers are hardest if they may lead from one faulty node to the other.
        let draw_absence = if random.random_bool(0.15) { Absence::draw_from_participants } else { Absence::draw };
        let outage = Self {
            begins: Trigger { after: random.random_range(after), moment: *pick(random, &Moment::OF_COMMITS) },
            absences: (0..if random.random_bool(0.7) { nodes / 2 } else { 1 }).map(|_| draw_absence(random)).collect(),
            loses_participant: random.random_bool(0.15),
            leader_deaths: (0..*pick(random, &[0, 0, 1, 1, 2])).map(|_| *pick(random, &moments)).collect(),
            ends_after: random.random_bool(0.5).then(|| Duration::from_secs(*pick(random, ends_s))),
        };
        random.random_bool(0.9).then_some(outage)
    }
}

impl Direction {
    fn draw(random: &mut StdRng) -> Self {
        *pick(random, &[Self::Incoming, Self::Outgoing, Self::Both])
    }
}

impl Absence {
    fn draw(random: &mut StdRng) -> Self {
        match random.random_range(0..12) {
            0..3 => Self::Dead,
            3 => Self::Paused,
            4 => Self::SlowDisk(Duration::from_millis(random.random_range(20..=3_000))),
            5 => Self::HangingDisk,
            6 => Self::SlowLinks(Duration::from_millis(random.random_range(20..=1_000))),
            7..9 => Self::draw_from_participants(random),
            _ => Self::CutOff(Direction::draw(random), *pick(random, &[Others::All, Others::Nodes, Others::OneNode])),
        }
    }

    /// Without its participants a leader keeps its majority, so it must notice the fault itself.
    fn draw_from_participants(random: &mut StdRng) -> Self {
        Self::CutOff(Direction::draw(random), *pick(random, &[Others::AllButNodes, Others::OneParticipant]))
    }

    /// The name of its counter.
    #[must_use]
    pub const fn situation(self) -> &'static str {
        match self {
            Self::Dead => "! a node stayed dead",
            Self::Paused => "! a node stayed paused",
            Self::SlowDisk(_) | Self::HangingDisk | Self::SlowLinks(_) => "! a node stayed slow",
            Self::CutOff(Direction::Both, _) => "! a node stayed cut off",
            Self::CutOff(Direction::Incoming | Direction::Outgoing, _) => "! a node stayed cut off in one direction",
        }
    }
}
