//! The times by which the oracle judges the age of an id, in milliseconds since the epoch.

use verdict_protocol::Rules;

#[derive(Clone, Debug, Default)]
pub(super) struct Time {
    /// Log time.
    pub at: u64,
    /// An unknown id that was created before this time is expired.
    pub horizon: u64,
    /// The largest value that the horizon has had.
    pub furthest_horizon: u64,
    /// From version 5, the horizon stays after all ids that it has `reported` as expired.
    pub version: u8,
    reported: u64,
    /// How far the clocks of the majority are ahead of log time, according to the log.
    offset_ms: i64,
    /// When the cluster was formed, and how long it keeps outcomes.
    formed: Option<(u64, u64)>,
}

impl Time {
    pub(super) fn start(&mut self, rules: &Rules) {
        self.formed = Some((self.at, rules.retention_ms + rules.max_lifetime_ms));
        self.advance(self.at);
    }

    pub(super) fn advance(&mut self, at: u64) {
        self.at = self.at.max(at);
        let Some((_, kept_ms)) = self.formed else { return };
        self.horizon = self.horizon.max(self.at.min(self.clocks()).saturating_sub(kept_ms));
        self.furthest_horizon = self.furthest_horizon.max(self.horizon);
    }

    /// The horizon goes back with the clocks only in a cluster that cannot have forgotten anything.
    pub(super) fn set_offset(&mut self, offset_ms: i64) {
        self.offset_ms = offset_ms;
        if self.formed.is_some_and(|(formed_at, _)| self.horizon <= formed_at) {
            self.horizon = if self.version >= 5 { self.reported } else { self.horizon.min(self.clocks()) };
        }
        self.advance(self.at);
    }

    /// All ids that have expired before an upgrade count as reported.
    pub(super) fn upgrade(&mut self, version: u8) {
        if version > self.version {
            (self.version, self.reported) = (version, self.horizon);
        }
    }

    /// A command for an unknown id with this creation time was answered.
    pub(super) fn report(&mut self, created_at: u64) {
        if self.version >= 5 && created_at < self.horizon {
            self.reported = self.reported.max(created_at + 1);
        }
    }

    /// The later of log time and the majority's clocks.
    pub(super) fn latest(&self) -> u64 {
        self.at.max(self.clocks())
    }

    fn clocks(&self) -> u64 {
        self.at.saturating_add_signed(self.offset_ms)
    }
}
