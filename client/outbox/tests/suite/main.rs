#![allow(clippy::unwrap_used, unreachable_pub, reason = "tests")]

mod brokers;
mod common;
mod databases;
mod inbox;
mod lanes;
mod order;
mod parking;
mod relay;
