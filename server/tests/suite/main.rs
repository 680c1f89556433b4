//! Integration tests of the `verdict` binary with real processes, sockets and databases. One program, so that they link once.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod api;
mod cli;
mod cluster;
mod commit;
mod databases;
mod defaults;
mod load;
mod participants;
mod relay;
mod sagas;
mod support;
