//! What the tests, the benchmarks and the demo of Verdict start: database servers, fake nodes, and a proxy that loses
//! messages.
//!
//! [`database_server`] returns errors, for the demo. Everything else panics, as a test does.
#![cfg(not(madsim))]
#![allow(clippy::unwrap_used, reason = "support for tests, which may panic")]

pub mod broker_server;
pub mod database_proxy;
pub mod database_server;
pub mod fake_node;
pub mod logs;
pub mod mariadb;
pub mod ports;
pub mod postgres;
mod test_server;

pub use test_server::run_test_server;
