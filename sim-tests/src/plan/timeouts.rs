//! The timeouts of a run's nodes and participants.

use std::time::Duration;

use rand::rngs::StdRng;

use crate::randomness::pick;

/// The largest election timeout of any run: the largest `election_max`, plus a random time of up to the same length.
pub const ELECTION_MOST: Duration = Duration::from_millis(600);
/// The default of `timeouts.hold`.
pub const HOLD: Duration = Duration::from_millis(1_500);

#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    pub heartbeat: Duration,
    pub election_min: Duration,
    pub election_max: Duration,
    pub vote: Duration,
    pub max_vote: Duration,
    pub transaction: Duration,
    /// How long a branch of an unknown transaction is held before the transaction is presumed aborted.
    pub grace: Duration,
    /// How long a branch is prepared before its participant or agent asks for the outcome.
    pub inquire_after: Duration,
}

impl Timeouts {
    /// `votes_ms` are the vote timeouts to draw from. The other times of a transaction follow from it.
    pub(super) fn draw(random: &mut StdRng, is_fault_free: bool, votes_ms: &[u64]) -> Self {
        // The first are the product's defaults.
        let elections_ms = [[50, 150, 300], [50, 150, 300], [100, 200, 300], [40, 100, 200]];
        let [heartbeat, election_min, election_max] = pick(random, &elections_ms).map(Duration::from_millis);
        // Without faults no vote may be late, and the first transactions begin before the participants have found the leader.
        let vote = Duration::from_millis(*pick(random, if is_fault_free { &[2_500] } else { votes_ms }));
        let max_vote = vote * 8 / 5;
        Self {
            heartbeat,
            election_min,
            election_max,
            vote,
            max_vote,
            transaction: vote * 2,
            grace: max_vote + Duration::from_millis(500),
            inquire_after: Duration::from_millis(*pick(random, &[1_500, 1_500, 400])),
        }
    }

    /// The longest stall of a participant. Some votes then arrive after their deadline.
    #[must_use]
    pub fn longest_stall(&self) -> Duration {
        self.vote * 2
    }
}
