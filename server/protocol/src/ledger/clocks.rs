//! The times by which an xid is judged too old, or created too far in the future.
//!
//! Log time measures time spans, so it never jumps under one leader. The clocks of a majority of the nodes can jump:
//! after a suspend, or when somebody corrects them. The leader records how far they are from log time, and the creation time of an xid is
//! compared with both.

use serde::{Deserialize, Serialize};

use super::{
    Ledger,
    transition::{Admission, TxnState},
};
use crate::{ClusterVersion, Command, LogTime, Xid};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Clocks {
    /// Log time when the cluster was initialized.
    pub initialized_at: LogTime,
    /// How far the clocks of the majority are ahead of log time, in milliseconds; negative if they are behind.
    offset_ms: i64,
    /// The horizon never moves back before this time.
    horizon: LogTime,
}

impl Clocks {
    /// The horizon does not move back before this time.
    pub(crate) fn keep_horizon(&mut self, horizon: LogTime) {
        self.horizon = self.horizon.max(horizon);
    }
}

impl Ledger {
    /// An unknown xid that was created before this time can never commit.
    #[must_use]
    pub fn horizon(&self) -> LogTime {
        self.horizon_at(self.at)
    }

    pub(crate) fn horizon_at(&self, at: LogTime) -> LogTime {
        if let Some(held) = self.held_horizon() {
            return held;
        }
        let now = at.minus(self.clocks.offset_ms.min(0).unsigned_abs());
        now.minus(self.settings.rules.retention_ms).minus(self.settings.rules.max_lifetime_ms).max(self.clocks.horizon)
    }

    /// From version 5, a new cluster has no lower bound for its horizon: it has reported no xid as expired.
    pub(super) fn start_clocks(&mut self) {
        self.clocks.initialized_at = self.at;
        if self.version >= ClusterVersion::V5 {
            self.clocks.horizon = LogTime::default();
        }
    }

    /// How far the clocks of the majority are ahead of log time, as the leader recorded it last.
    #[must_use]
    pub fn clock_offset_ms(&self) -> i64 {
        self.clocks.offset_ms
    }

    /// Whether outcomes of this cluster may have been dropped already.
    pub(super) fn has_forgotten_outcomes(&self) -> bool {
        self.horizon() > self.clocks.initialized_at
    }

    /// The time by which the ledger judges an xid. Versions before 5 know no postdated ones.
    pub(crate) fn birth(&self, xid: Xid) -> LogTime {
        if self.version >= ClusterVersion::V5 { xid.begun_at() } else { xid.created_at() }
    }

    pub(super) fn born_ahead_ms(&self, xid: Xid) -> u64 {
        self.birth(xid).since(self.at.max(self.majority_time()))
    }

    /// While nothing has been dropped, the horizon may move back together with the clocks, because no transaction since
    /// then has been decided and forgotten. Later it stands still until the clocks reach it again. From version 5 it never
    /// passes an xid that was [reported as expired](Self::record_expiry).
    pub(super) fn record_clock_offset(&mut self, offset_ms: i64) {
        let horizon = self.horizon();
        let has_forgotten_outcomes = self.has_forgotten_outcomes();
        self.clocks.offset_ms = offset_ms;
        if has_forgotten_outcomes {
            self.clocks.horizon = horizon;
        } else if self.version < ClusterVersion::V5 {
            self.clocks.horizon = horizon.min(self.majority_time());
        }
    }

    /// Whether the xid is expired, but would be valid again if the clocks were set back. Nobody may be told that it is
    /// expired before a command for it is applied.
    #[must_use]
    pub fn has_unrecorded_expiry(&self, xid: Xid) -> bool {
        self.version >= ClusterVersion::V5
            && (self.clocks.horizon..self.horizon()).contains(&self.birth(xid))
            && !self.has_forgotten_outcomes()
            && !self.is_held(xid)
            && matches!(self.txn_state(xid), TxnState::Unknown(Admission::Expired))
    }

    /// Keeps the xid of a command expired, if its refusal lets a branch roll back or a client give up.
    pub(super) fn record_expiry(&mut self, command: &Command) {
        if let Some(xid) = &command.properties().reports_expiry
            && self.has_unrecorded_expiry(*xid)
        {
            self.clocks.keep_horizon(self.birth(*xid).plus(1));
        }
    }

    pub(crate) fn majority_time(&self) -> LogTime {
        LogTime::from_millis(self.at.as_millis().saturating_add_signed(self.clocks.offset_ms))
    }
}
