//! A model checker for the ledger and the coordinator. It visits every state that a small cluster can reach: two nodes
//! that may lead, one log, three branches, and two clients that retry. The transactions may share a session or a key.
//! The network delays, loses and repeats messages. The ledger and the coordinator are the real ones; the cluster around
//! them, the participants and the oracle are models.
//!
//! Every state is checked. An error starts with the number of the invariant that does not hold:
//!
//! - I1: one outcome for all branches and clients, and it never changes.
//! - I3: a transaction commits only if every vote is a recorded YES and no branch has lost its work.
//! - I4: without faults every transaction commits, and a rollback ends only the transaction that it names.
//! - I5: once faults stop, every branch is settled.
//! - I6: only what is in the log is acknowledged.
//! - I8, I9: a participant applies one outcome, and prepares nothing after it rolled back.
//! - I10: an instance works in its session only after the transactions of its predecessors are decided.
//! - I11: one attempt at a time holds a key.
//! - I18: when all transactions have ended, the coordinator keeps no state.

#![allow(clippy::disallowed_types, reason = "nothing iterates over the hash maps of visited states")]

mod actions;
mod bug_tests;
mod bugs;
mod checks;
mod digest;
mod effects;
mod explore;
mod heal;
mod nodes;
mod one_transaction;
mod participants;
mod restore;
mod scenario;
mod step;
mod two_transactions;
mod world;

use std::{
    io::Write as _,
    sync::atomic::{AtomicUsize, Ordering},
};

pub use digest::{digest_of, ledger_digest};

use crate::oracle;
use bugs::Bug;
use explore::{Search, Statistics, explore};
use participants::Behavior;
use scenario::{Budget, ClientPlan, CommitCall, OldLeader, Scenario};

const ALL: CommitCall = list(&[1, 2, 3]);
const TWO: CommitCall = list(&[1, 2]);
const ONE: CommitCall = list(&[1]);
const SECOND: CommitCall = list(&[2]);
const ONE_THREE: CommitCall = list(&[1, 3]);
const LAST: CommitCall = list(&[3]);
const NONE: CommitCall = list(&[]);
const ALL_WITH_VOTES: CommitCall = CommitCall { votes: &[1, 2, 3], ..ALL };
const TWO_WITH_VOTES: CommitCall = CommitCall { votes: &[1, 2], ..TWO };
const TWO_WITH_ONE_VOTE: CommitCall = CommitCall { votes: &[1], ..TWO };
const FORGED_VOTE: CommitCall = CommitCall { forged_votes: &[1], ..ONE };
const LAST_RESOURCE: CommitCall = CommitCall { delegate: Some(3), ..ONE_THREE };
const LAST_RESOURCE_WITH_VOTE: CommitCall = CommitCall { votes: &[1], ..LAST_RESOURCE };
const FIRST_DECIDES: CommitCall = CommitCall { delegate: Some(1), ..ONE };
const ONE_PHASE: CommitCall = CommitCall { delegate: Some(3), ..LAST };

/// 300,000 states take some seconds. A scenario that exceeds this limit needs a smaller budget.
const MAX_STATES: usize = 1_000_000;

static TOTAL_STATES: AtomicUsize = AtomicUsize::new(0);

const fn list(list: &'static [u32]) -> CommitCall {
    CommitCall { list, votes: &[], forged_votes: &[], delegate: None }
}

/// One client, whose transaction has all three branches.
fn scenario(behaviors: [Behavior; 3], commits: &'static [CommitCall], budget: Budget) -> Scenario {
    let plan = ClientPlan { commits, ..ClientPlan::default() };
    Scenario {
        behaviors,
        client_of_branch: [0; 3],
        clients: [plan, ClientPlan::default()],
        vote_timeout_ms: 30,
        settle_grace_ms: 0,
        budget,
        old_leader: OldLeader::Crashes,
        bug: Bug::None,
    }
}

/// Adds branches that the client enlists before it commits.
fn enlisting(enlists: &'static [u32], mut scenario: Scenario) -> Scenario {
    scenario.clients[0].enlists = enlists;
    scenario
}

/// Lets the client settle the branches that it prepared. The cluster settles them after a grace period.
fn settled_by_client(scenario: Scenario) -> Scenario {
    Scenario { settle_grace_ms: 40, ..scenario }
}

/// Visits every state of the scenario and prints statistics. Panics with a trace if a check fails.
fn check(name: &str, scenario: Scenario) -> Statistics {
    let search = Search { breadth_first: false, max_states: MAX_STATES };
    match explore(scenario, search) {
        Ok(stats) => {
            let total = TOTAL_STATES.fetch_add(stats.states, Ordering::Relaxed) + stats.states;
            // The test harness hides what println! prints in a test that passes.
            writeln!(std::io::stderr(), "model checker, {name}: {stats}; {total} states in total so far").ok();
            stats
        }
        Err(trace) => panic!("{name}: {trace}"),
    }
}
