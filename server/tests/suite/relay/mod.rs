//! `verdict relay` and `verdict outbox`, with real databases and brokers.

mod brokers;
mod crashes;
mod operations;
mod outbox;
pub(crate) mod status;
