//! A running node: its configuration, its ports and its history.

pub mod bootstrap;
mod caller_trace;
mod calls;
pub mod config;
mod data_version;
pub mod disk_space;
pub mod former_nodes;
mod gzip;
mod history;
mod in_flight;
mod reload;
pub mod serve;
mod superseded;
pub mod web_services;

/// The release and the commit of this program.
pub const PROGRAM: &str = concat!(env!("CARGO_PKG_VERSION"), " (commit ", env!("BUILT_FROM_COMMIT"), ")");
