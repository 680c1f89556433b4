#![allow(clippy::unwrap_used, unreachable_pub, reason = "tests")]

mod brokers;
mod common;
mod connections;
#[cfg(all(feature = "nats", feature = "sqlite"))]
mod consumer;
mod databases;
mod inbox;
mod lanes;
mod newest_servers;
mod order;
mod parking;
mod refusals;
mod relay;
mod restored_producer;
mod reused_numbers;
mod row_security;
mod rows;
mod stalled_lanes;
