//! What the data of a PostgreSQL database shows of its own age. Pure.
//!
//! The log's positions show neither a loaded dump, nor a copy of the disk that has written past its original. So the leader
//! writes its time into a *marker*, one row that each copy takes along.
//!
//! ```text
//!   commits   ── a ── b ──── c ──┬── d ──── e ── f
//!   marker    ──────────── 1 ────┼───── 2 ─────────      the copy has the marker 1
//!                              copy                      a, b kept · c, d unclear · e, f lost
//! ```

use serde::{Deserialize, Serialize};
use verdict_types::LogTime;

use crate::xa::failovers::{CommittedBranch, Survival};

/// The log stores it as JSON, so it only gains optional fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    /// Its OID.
    pub database: u32,
    pub name_hash: i32,
    /// The number of the transaction that has created the database, or has last renamed or altered it.
    pub named_by: u64,
    /// None if the usual schemas have no table.
    pub oldest_tables: Option<OidRange>,
    pub marker: Option<Marker>,
    /// The OID of the marker's table, if the agent may not read it.
    pub unread_table: Option<u32>,
    /// Without a marker that outlasts a crash: a transaction number that the leader has rolled back. A copy from before that
    /// gives the number to other work.
    pub aborted_number: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OidRange {
    pub first: u32,
    pub last: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker {
    /// The database has each commit that had ended before this time.
    pub at: LogTime,
    /// The OID of its table.
    pub table: u32,
    /// The number of the transaction that has written or loaded the row.
    pub written_by: u64,
    pub kind: MarkerKind,
    /// Whether its table is unlogged, so that a crash or a promotion empties it.
    pub is_unlogged: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MarkerKind {
    /// A leader has written it.
    Plain,
    /// `verdict point restore` has written it: the database has exactly the commits that were decided up to its time.
    Exact,
    /// A dump has added its row to the present one. The other tables may have been replaced or not.
    Added,
}

impl Contents {
    /// Whether the database or all of its oldest tables were dropped. A migration leaves most of those alone.
    fn has_other_tables_than(&self, former: &Self) -> bool {
        let is_gone = |old: OidRange| self.oldest_tables.is_none_or(|new| new.first > old.last);
        self.database != former.database || former.oldest_tables.is_some_and(is_gone)
    }

    /// Whether the same server now has other data. Leaders have written no time before `written_since` into the former data.
    #[must_use]
    pub fn has_gone_back(&self, former: &Self, written_since: LogTime) -> bool {
        let is_loaded = |marker: Marker| marker.at < written_since || marker.kind == MarkerKind::Exact;
        let is_known = |marker: &Marker| {
            former
                .marker
                .is_some_and(|known| (known.at, known.table, known.kind) == (marker.at, marker.table, marker.kind))
        };
        // The database has been in use with this marker, and an admin has only now let the agent read it.
        let is_granted = |marker: &Marker| former.unread_table == Some(marker.table) && former.aborted_number.is_some();
        let new_marker = self.marker.filter(|marker| !is_known(marker) && !is_granted(marker));
        self.has_other_tables_than(former) || new_marker.is_some_and(is_loaded)
    }

    /// Whether a dump has been loaded, as opposed to a copy of the files.
    pub(super) fn is_loaded_over(&self, former: &Self) -> bool {
        let is_loaded = |(new, old): (Marker, Marker)| {
            new.table != old.table || new.kind != MarkerKind::Plain && (new.at, new.kind) != (old.at, old.kind)
        };
        self.has_other_tables_than(former) || self.marker.zip(former.marker).is_some_and(is_loaded)
    }

    /// Whether it lacks a marker that the former data had.
    pub(super) fn is_older_than(&self, former: &Self) -> bool {
        match (self.marker, former.marker) {
            (Some(new), Some(old)) => new.at < old.at,
            (None, Some(old)) => !old.is_unlogged,
            (_, None) => false,
        }
    }

    /// A dump of some schemas replaces the tables and leaves the marker, which then proves nothing.
    pub(super) fn has_left_marker_of(&self, former: &Self) -> bool {
        let Some((new, old)) = self.marker.zip(former.marker) else { return false };
        let is_untouched = new == old || new.kind == MarkerKind::Plain && new.at >= old.at;
        self.database == former.database && new.table == old.table && is_untouched
    }
}

impl Marker {
    /// For a branch that was committed in the data of which this is a copy.
    pub(super) fn judge(&self, branch: &CommittedBranch) -> Survival {
        let has_ended_before = branch.ended_at.is_some_and(|at| at < self.at);
        let follows_later_marker = branch.marker_before.is_some_and(|later| later > self.at);
        match self.kind {
            MarkerKind::Exact if branch.decided_at <= self.at => Survival::Kept,
            MarkerKind::Exact => Survival::Lost,
            MarkerKind::Plain | MarkerKind::Added if has_ended_before => Survival::Kept,
            MarkerKind::Plain if follows_later_marker => Survival::Lost,
            MarkerKind::Plain | MarkerKind::Added => Survival::Unclear,
        }
    }
}
