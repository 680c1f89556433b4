//! Tests that run the simulation, as one program.
#![cfg(madsim)]
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod scenarios;
mod seeded_bugs;
mod seeds;
mod shrink;

fn sim() -> verdict_sim_tests::runner::Program {
    verdict_sim_tests::runner::Program::at(env!("CARGO_BIN_EXE_sim"))
}
