//! What a database's driver finds out for the leader after a failover, a restore or a restart.

pub mod fork;

use std::time::Duration;

use bytes::Bytes;
use verdict_types::ClusterId;
pub use verdict_types::{ServerMark, Survival};

use super::BranchName;
use crate::NotAnswered;

/// Another server has taken over a database.
#[derive(Clone, Debug)]
pub struct Succession {
    pub cluster: ClusterId,
    /// The first and the last mark of the former server.
    pub former: [ServerMark; 2],
    /// The first mark of the present server.
    pub present: ServerMark,
}

/// How much of the former server's work the present one is known to have, before single commits are examined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Continuity {
    /// It has the commits that had ended this long before the former server's last mark.
    pub intact_before: Option<Duration>,
    /// Whether nothing but a restart seems to have happened.
    pub is_restart: bool,
}

/// When a transaction was decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timing {
    /// Before the former server's last mark.
    Before,
    Between,
    /// After the present server's first mark.
    After,
}

/// A branch that voted PREPARED in a committed transaction.
#[derive(Clone, Debug)]
pub struct CommittedBranch {
    pub name: BranchName,
    /// Its payload, which may be empty or malformed.
    pub evidence: Bytes,
    pub timing: Timing,
}

#[tonic::async_trait]
pub trait Failovers: Send + Sync {
    /// That of the latest [scan](super::XaDatabase::scan). None if the server does not show its position.
    fn last_mark(&self) -> Option<ServerMark>;

    /// The [name](ServerMark::name) of the server on which a branch was prepared, if its evidence has it.
    fn server_of(&self, evidence: &[u8]) -> Option<String>;

    /// Whether a branch leaves a record under its own name. One that was lost can then be recognized if it comes back.
    fn records_names(&self) -> bool;

    /// # Errors
    /// [`NotAnswered`] if the present server does not answer.
    async fn continuity(&self, succession: &Succession) -> Result<Continuity, NotAnswered>;

    /// Returns one result per branch, or None if the branch was prepared on the current server.
    ///
    /// # Errors
    /// [`NotAnswered`] if the present server does not answer.
    async fn examine(
        &self,
        succession: &Succession,
        branches: &[CommittedBranch],
    ) -> Result<Vec<Option<Survival>>, NotAnswered>;
}

/// The error for a connection that does not lead to the present server.
#[must_use]
pub fn another_server() -> NotAnswered {
    NotAnswered::unavailable("another server has answered")
}
