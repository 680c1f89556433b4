//! Sockets, signals, files and output, for all other crates of the binary.

#![allow(missing_debug_implementations, reason = "connections hold futures and closures, and no user sees them")]

pub mod connections;
pub mod escape;
pub mod format;
pub mod json;
pub mod listener;
pub mod output;
pub mod private_file;
pub mod runtime;
pub mod shutdown;
pub mod stderr;
pub mod toml_file;
pub mod turns;
