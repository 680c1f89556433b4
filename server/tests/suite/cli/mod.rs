//! The commands of `verdict`, their configuration and their output.

mod basics;
mod bench;
mod config;
pub(crate) mod demo;
mod dev;
mod help;
mod log_filter;
mod unwritable_log;
mod user_input;
