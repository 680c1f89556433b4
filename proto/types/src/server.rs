//! What a node and a database's driver tell each other about a failover.

use serde::{Deserialize, Serialize};

/// Which server holds a database, and how far it has come.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerMark {
    /// As votes name the server.
    pub name: String,
    /// Changes whenever the data may have been exchanged under the same name.
    pub process: String,
    /// A server never follows one of a higher generation. 0 if the database has none.
    pub generation: u64,
    /// Only the driver reads it.
    pub position: String,
}

impl ServerMark {
    #[must_use]
    pub fn is_same_server(&self, other: &Self) -> bool {
        self.name == other.name && self.process == other.process
    }
}

/// Whether a database still has a committed branch.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Survival {
    /// It is committed there, or still prepared.
    Kept,
    Unclear,
    Lost,
}
