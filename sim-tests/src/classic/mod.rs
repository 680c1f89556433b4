//! Four situations of two-phase commit, on a classic coordinator with one disk and on Verdict.
//!
//! ```text
//!   coordinator ── PREPARE ──▶ seats, wallet, tickets     forced: each PREPARED record
//!               ◀─── votes ───                            forced: COMMIT or ABORT, by the coordinator
//!               ── decision ─▶                            forced: each participant's own; then its locks are free
//!               ◀──── acks ───
//! ```
//!
//! Every message takes [`HOP`] and every forced write [`FSYNC`]; nothing else takes time. The classic coordinator is
//! written here. It is the reference, and must show the textbook's figures. Verdict runs the production crates on
//! three nodes; its participants have the same rows and disks. All messages that matter for the figures use the same
//! simulated wire, because madsim's gRPC would add a millisecond to each call.

mod baseline;
mod observed;
mod row;
mod table;
mod verdict;
mod wire;

use std::{fmt, time::Duration};

pub use self::{
    observed::{Figures, Millis},
    table::{PAGE, record, table},
};
use madsim::runtime::Runtime;

/// The time of a message from one machine to another.
pub const HOP: Duration = Duration::from_micros(500);
/// The time of a forced write.
pub const FSYNC: Duration = Duration::from_millis(2);
/// How long the crashed machine is down.
pub const OUTAGE: Duration = Duration::from_secs(30);
pub const PARTICIPANTS: [&str; 3] = ["seats", "wallet", "tickets"];
/// The participant that refuses in situation B.
pub const WALLET: usize = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Situation {
    /// A: all participants vote YES.
    AllYes,
    /// B: the wallet votes NO.
    OneNo,
    /// C: the coordinator crashes after it has sent PREPARE, before it receives a vote.
    CrashAfterPrepare,
    /// D: the coordinator crashes after it has forced COMMIT to its disk, before it sends the decision.
    CrashAfterCommit,
}

impl Situation {
    pub const ALL: [Self; 4] = [Self::AllYes, Self::OneNo, Self::CrashAfterPrepare, Self::CrashAfterCommit];

    fn votes(self) -> [bool; 3] {
        [true, self != Self::OneNo, true]
    }
}

/// The time from PREPARE to the crash in situation C.
const CRASH_DELAY: Duration = Duration::from_millis(1);

/// The time between two transactions on the hot row: more arrive than the row can take. It is longer than a forced
/// write. Otherwise two transactions could reach the rows at the same time in different orders, and wait for each
/// other.
const HOT_ROW_PAUSE: Duration = Duration::from_millis(3);

impl fmt::Display for Situation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::AllYes => "A: all vote YES",
            Self::OneNo => "B: the wallet votes NO",
            Self::CrashAfterPrepare => "C: crash after PREPARE",
            Self::CrashAfterCommit => "D: crash after COMMIT is forced",
        })
    }
}

/// Runs differ: messages that arrive at the same instant are processed in random order, and an entry that just misses
/// an append waits for the next one. Without a crash, the fastest run counts.
const RUNS: u64 = 32;

fn simulate<F: Future + Send + 'static>(seed: u64, scenario: F) -> F::Output
where
    F::Output: Send + 'static,
{
    let work = move || {
        let mut config = madsim::Config::default();
        // The range must not be empty.
        config.net.send_latency = HOP..HOP + Duration::from_nanos(1);
        let mut runtime = Runtime::with_seed_and_config(seed, config);
        runtime.set_time_limit(Duration::from_secs(300));
        runtime.block_on(scenario)
    };
    // A new thread, because hash maps take their order from it.
    std::thread::spawn(work).join().expect("the scenario panicked, and said why")
}

/// Runs the situation on the classic coordinator.
#[must_use]
pub fn classic(situation: Situation) -> Figures {
    simulate(1, baseline::transaction(situation))
}

/// Runs the situation on Verdict once.
#[must_use]
pub fn verdict_with_seed(situation: Situation, seed: u64) -> Figures {
    simulate(seed, verdict::transaction(situation))
}

/// The run on Verdict that the table shows.
#[must_use]
pub fn verdict(situation: Situation) -> Figures {
    let mut runs: Vec<_> = (1..=RUNS).map(|seed| verdict_with_seed(situation, seed)).collect();
    runs.sort_by_key(|figures| figures.held);
    let place = match situation {
        Situation::AllYes | Situation::OneNo => 0,
        // An election takes a random time.
        Situation::CrashAfterPrepare | Situation::CrashAfterCommit => runs.len() / 2,
    };
    runs.swap_remove(place)
}

/// Commits per second on one row that every transaction locks: on the classic coordinator, and on Verdict.
#[must_use]
pub fn hot_row() -> (usize, usize) {
    (simulate(1, baseline::hot_row()), simulate(1, verdict::hot_row()))
}

/// The longest time that Verdict may take to free the locks in C and D. Up to twice the maximum election timeout
/// passes before a node becomes a candidate. The ballots, the new leader's first entry, the repeated requests and the
/// decision then take at most ten rounds of a message, a forced write and a reply.
#[must_use]
pub fn one_election() -> Duration {
    verdict::election_max() * 2 + (HOP * 2 + FSYNC) * 10
}
