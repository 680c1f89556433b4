//! Searches for one seeded bug: in this program, or in the edited one.

use verdict_sim_tests::{
    flaws::Flaw,
    plan::Kind,
    report::Violation,
    runner::Program,
    scenario::Scenario,
    seeded_bugs::{How, SeededBug},
};

/// The seeds of one round.
pub(super) const ROUND: [(Kind, u64); 4] = [(Kind::Short, 10), (Kind::Scripted, 4), (Kind::Narrow, 3), (Kind::Long, 1)];

/// A seed that found the bug.
#[derive(Clone, Debug)]
pub(super) struct Found {
    pub(super) kind: Kind,
    pub(super) seed: u64,
    /// The number of seeds of its kind that were run, including this one.
    pub(super) tried: u64,
    pub(super) violation: Violation,
}

/// A program with one bug.
#[derive(Debug)]
pub(super) struct Search {
    program: Program,
    flaw: Option<Flaw>,
}

impl Search {
    /// None if the simulation does not cover the bug.
    pub(super) fn new(bug: &SeededBug, edited: Option<&Program>) -> Option<Self> {
        match bug.how {
            How::Wrapper(flaw) => Some(Self { program: Program::current(), flaw: Some(flaw) }),
            How::Edits(_) => Some(Self { program: Program { bug: Some(bug.number), ..edited?.clone() }, flaw: None }),
            How::Missing(_) => None,
        }
    }

    /// Runs rounds of all kinds, or of `only` one. The seeds of each kind begin at `first`.
    pub(super) fn run_rounds(&self, first: u64, rounds: u64, only: Option<Kind>) -> Result<Option<Found>, String> {
        let of_round = |round: u64| {
            let places = move |(kind, count)| (round * count..(round + 1) * count).map(move |place| (kind, place));
            ROUND.into_iter().filter(move |(kind, _)| only.is_none_or(|only| only == *kind)).flat_map(places)
        };
        self.run(first, (0..rounds).flat_map(of_round))
    }

    pub(super) fn run_seeds(&self, kind: Kind, first: u64, seeds: u64) -> Result<Option<Found>, String> {
        self.run(first, (0..seeds).map(|place| (kind, place)))
    }

    /// Stops at the first seed that fails. It is an error if that also fails without the bug.
    fn run(&self, first: u64, places: impl Iterator<Item = (Kind, u64)>) -> Result<Option<Found>, String> {
        for (kind, place) in places {
            let healthy = Scenario::new(kind, first.wrapping_add(place));
            let buggy = Scenario { flaw: self.flaw, ..healthy.clone() };
            if buggy.check().is_err() {
                continue;
            }
            let Some(violation) = self.program.run(&buggy).violations.into_iter().next() else { continue };
            if let Some(violation) = Program::current().run(&healthy).violations.first() {
                return Err(format!("a seed fails without a seeded bug: {violation}\n  {}", healthy.replay_command()));
            }
            return Ok(Some(Found { kind, seed: healthy.seed, tried: place + 1, violation }));
        }
        Ok(None)
    }
}
