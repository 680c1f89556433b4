//! All tests of this crate that need a database, a socket or a process, in one program.
#![cfg(not(madsim))]
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod branch_tables;
mod common;
mod conformance;
mod connections;
#[cfg(feature = "sqlite")]
mod external_options;
mod external_steps;
mod failover;
mod formats;
mod holds;
mod managed;
mod mysql;
mod mysql_agent;
mod mysql_connect;
mod mysql_procedures;
mod mysql_table;
mod mysql_traps;
mod newest_servers;
mod participants;
mod postgres;
mod postgres_connect;
mod postgres_refusals;
mod postgres_sessions;
mod postgres_table;
mod results;
mod sqlite;
mod sqlite_kill;
mod steps;
mod streams;
mod tables_kill;
mod wire;
