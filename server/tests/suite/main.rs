//! Integration tests of the `verdict` binary with real processes, sockets and databases. One program, so that they link once.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod cli;
mod client_votes;
mod clocks;
mod commit_costs;
mod commits;
mod config;
mod database_health;
mod demo;
mod dev;
mod failover;
mod graceful_stop;
mod health;
mod history;
mod http;
mod invalid_requests;
mod killed_application;
mod lagging_node;
mod large_backlog;
mod last_resource;
mod late_messages;
mod leader_killed;
mod limits;
mod lost_replies;
mod many_clients;
mod mariadb;
mod membership;
mod operators;
mod outbox;
mod postgres;
mod resource_commands;
mod saga_failures;
mod sagas;
mod sessions;
mod settings;
mod stream_conformance;
mod stream_frames;
mod streams;
mod support;
mod tls;
#[cfg(feature = "traces")]
mod traces;
mod unavailable_participants;
mod versions;
mod watch;
