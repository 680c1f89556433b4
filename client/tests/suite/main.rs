//! All tests of this crate that need a socket, in one program.
#![cfg(not(madsim))]
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod common;
mod context;
mod driven;
mod fuzz;
mod retries;
mod slow_nodes;
mod watching;
mod wire;
