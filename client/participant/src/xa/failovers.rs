//! What a database's driver finds out for the leader after a failover, a restore or a restart.

pub mod fork;

use std::time::Duration;

use bytes::Bytes;
use verdict_types::{ClusterId, LogTime};
pub use verdict_types::{ServerMark, Survival};

use super::BranchName;
use crate::NotAnswered;

/// Another server has taken over a database, or other data has replaced it.
#[derive(Clone, Debug)]
pub struct Succession {
    pub cluster: ClusterId,
    /// The first and the last mark of the former server.
    pub former: [ServerMark; 2],
    /// When the former server was first seen.
    pub former_since: LogTime,
    /// When it was last seen.
    pub former_until: LogTime,
    /// The first mark of the present server.
    pub present: ServerMark,
    /// Whether it is known to lack a commit, so that it is no restart of the former one.
    pub has_lost: bool,
}

/// How much of the former server's work the present one is known to have, before single commits are examined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Continuity {
    /// It has the commits that had ended this long before the former server's last mark.
    pub intact_before: Option<Duration>,
    /// Whether nothing but a restart seems to have happened.
    pub is_restart: bool,
    /// Present if the data shows that it is older than the former server's.
    pub copy: Option<OlderCopy>,
    /// Whether the data was replaced and shows no time, as between a DROP and the load of a dump.
    pub is_blank: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OlderCopy {
    /// It was made at this time, or later.
    pub made_at: LogTime,
    /// Whether the data alone shows which commits it has, whichever servers came before it.
    pub stands_alone: bool,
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
    pub decided_at: LogTime,
    /// None while its transaction is open.
    pub ended_at: Option<LogTime>,
    /// A time that the database's marker had reached before the decision.
    pub marker_before: Option<LogTime>,
    /// Whether it was prepared when the present server was found.
    pub was_carried: bool,
}

/// Whether a missing marker may be created. That would get in the way of a dump that is being loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setup {
    /// The database has changed lately, and no application has used it since.
    Forbidden,
    /// Nothing has been seen of a restore.
    Quiet,
    /// An application has just committed there.
    InUse,
}

/// For a database in which branches leave no record. The leader writes its time there, and so can tell the age of a copy.
#[tonic::async_trait]
pub trait Markers: Send + Sync {
    /// The mark of a scan, with the data as `last` describes it. None if scans have found other tables since the last
    /// [`read`](Self::read). This spares an idle database the reads.
    fn presume_unchanged(&self, scanned: &ServerMark, last: &ServerMark) -> Option<ServerMark>;

    /// Returns a new mark that also describes the data. `last` is the previous one.
    ///
    /// # Errors
    /// [`NotAnswered`] if the server does not answer.
    async fn read(&self, cluster: ClusterId, last: &ServerMark) -> Result<ServerMark, NotAnswered>;

    /// The time of the marker that was found with this mark.
    fn time_in(&self, mark: &ServerMark) -> Option<LogTime>;

    /// Replaces the marker that was found with this mark. Returns the mark afterwards, or None if nothing was written.
    ///
    /// # Errors
    /// [`NotAnswered`] if a statement fails.
    async fn advance(
        &self,
        cluster: ClusterId,
        mark: &ServerMark,
        at: LogTime,
        setup: Setup,
    ) -> Result<Option<ServerMark>, NotAnswered>;
}

#[tonic::async_trait]
pub trait Failovers: Send + Sync {
    /// That of the latest [scan](super::XaDatabase::scan). None if the server does not show its position.
    fn last_mark(&self) -> Option<ServerMark>;

    /// The [name](ServerMark::name) of the server on which a branch was prepared, if its evidence has it.
    fn server_of(&self, evidence: &[u8]) -> Option<String>;

    /// Whether a branch leaves a record under its own name. One that was lost can then be recognized if it comes back.
    fn records_names(&self) -> bool;

    fn markers(&self) -> Option<&dyn Markers> {
        None
    }

    /// Whether one server has had its data replaced between two marks. All that the cluster has written there since it found
    /// the server has the time `written_since` or a later one.
    fn has_gone_back(&self, last: &ServerMark, found: &ServerMark, written_since: LogTime) -> bool;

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
