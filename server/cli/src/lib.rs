//! The commands: their flags, and what they print.

mod access;
mod backup;
#[cfg(feature = "demo")]
mod bench;
mod can_stop;
mod certificates;
mod client;
mod cluster;
mod console;
mod context;
mod doctor;
mod failure;
mod help;
mod metrics;
mod parked;
mod participant_check;
mod point;
mod program;
mod resource;
mod restore;
mod schema;
mod settings;
mod settings_history;
mod tx;
mod xa_check;

pub use self::program::main;
