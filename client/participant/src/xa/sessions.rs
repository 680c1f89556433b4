//! The open transactions of a database, as the leader reads them to find deadlocks. Not for applications.

use std::time::Duration;

use verdict_types::{ClusterId, Xid};

use crate::NotAnswered;

/// One transaction in one database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Session {
    /// The database's number for the connection. 0 for a prepared branch without one.
    pub id: u64,
    /// Differs for each transaction of the database.
    pub transaction: String,
    /// Set if the branch has named itself.
    pub xid: Option<Xid>,
    pub timeout: NamedTimeout,
    pub wait: Option<Wait>,
}

/// The timeout in the name of a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NamedTimeout {
    #[default]
    Missing,
    Running,
    Passed,
}

/// A statement that waits for a lock. Sessions are given by their `transaction`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wait {
    /// Differs for each wait of the session.
    pub statement: String,
    pub lasted: Duration,
    pub holders: Vec<String>,
    /// A session that waits for the same row, and gets it earlier.
    pub queued_behind: Option<String>,
}

/// The sessions that wait, those that they wait for, and named ones. Very young ones may be missing.
#[derive(Clone, Debug, Default)]
pub struct Reading {
    pub sessions: Vec<Session>,
    /// Whether it may show a state from before the current round of readings.
    pub may_be_stale: bool,
    /// How long the server must be left alone so that the next reading is fresh.
    pub pause: Duration,
    /// Why some waits are missing, and what to do.
    pub problem: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// The statement fails, and the application keeps its connection.
    Cancel,
    Disconnect,
}

#[tonic::async_trait]
pub trait Sessions: Send + Sync {
    /// Whether the last scan has seen a reason to read them. `None` if only a reading can tell.
    fn take_hint(&self) -> Option<bool>;

    /// Whether a prepared branch no longer needs its connection, so that a pooler gives that to another client.
    fn frees_connection_at_prepare(&self) -> bool {
        false
    }

    /// `round` is the same for all databases that are read together, and is never used again.
    ///
    /// # Errors
    /// [`NotAnswered`] if the database is unreachable, or a privilege is missing.
    async fn read(&self, cluster: ClusterId, round: u64) -> Result<Reading, NotAnswered>;

    /// Does nothing unless the session is still in an unprepared branch of `xid`. Returns whether it has interrupted it.
    ///
    /// # Errors
    /// As [`Self::read`].
    async fn interrupt(&self, cluster: ClusterId, xid: Xid, id: u64, how: Interruption) -> Result<bool, NotAnswered>;
}
