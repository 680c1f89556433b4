//! Sagas: steps and undos, failures, waits, and steps at web services.

pub(crate) mod basics;
mod commands;
mod details;
mod failures;
mod long;
mod sizes;
mod slow_steps;
mod waiting;
pub(crate) mod web_aborts;
mod web_endings;
mod web_shapes;
pub(crate) mod web_steps;
