//! Sockets, signals, files and output, for all other folders.

pub(crate) mod connections;
pub(crate) mod deprecated;
pub(crate) mod format;
pub(crate) mod listener;
pub(crate) mod output;
pub(crate) mod private_file;
pub(crate) mod shutdown;
