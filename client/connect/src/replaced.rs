//! The servers that have been replaced. One that keeps running takes writes, so only its name tells it from the primary.

use std::sync::Arc;

use parking_lot::Mutex;

#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct ReplacedServers {
    /// SQL whose only value is the name of the server that runs it.
    pub name_query: String,
    pub names: Vec<String>,
}

/// Clones share the list.
#[derive(Clone, Debug, Default)]
pub(crate) struct Skipped(Arc<Mutex<Option<ReplacedServers>>>);

impl Skipped {
    pub(crate) fn set(&self, servers: ReplacedServers) {
        *self.0.lock() = Some(servers).filter(|servers| !servers.names.is_empty());
    }

    /// None if nothing is skipped. The only host is never skipped: it may be the primary again.
    pub(crate) fn among(&self, hosts: usize) -> Option<ReplacedServers> {
        self.0.lock().clone().filter(|_| hosts > 1)
    }
}
