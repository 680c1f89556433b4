//! Sockets, signals, files and output, for all other folders.

pub(crate) mod connections;
pub(crate) mod deprecated;
pub(crate) mod escape;
pub(crate) mod format;
pub(crate) mod json;
pub(crate) mod listener;
pub(crate) mod output;
pub(crate) mod private_file;
pub(crate) mod runtime;
pub(crate) mod shutdown;
pub(crate) mod turns;
