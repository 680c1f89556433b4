//! The clock for the xids that a node makes for callers of its HTTP port.

use std::sync::Arc;

use verdict_client::Clock;
use verdict_protocol::LogTime;

use super::{Services, context::ApiContext};

/// The node's own clock, unless that is so far ahead that the cluster may refuse its xids.
#[must_use]
pub fn xid_clock(services: &Services) -> Arc<dyn Clock> {
    Arc::new(XidClock(Arc::clone(&services.0)))
}

#[derive(Debug)]
struct XidClock(Arc<ApiContext>);

impl Clock for XidClock {
    fn now(&self) -> LogTime {
        let (logged, max_skew_ms) = self.0.group.read(|ledger, _| {
            (ledger.at().as_millis().saturating_add_signed(ledger.clock_offset_ms()), ledger.rules().max_skew_ms)
        });
        let own = self.0.clocks.own_ms();
        let mut readings = self.0.clocks.readings();
        readings.sort_unstable();
        // A follower may know only the leader's clock. The log shows if that is the wrong one.
        let common = readings[(readings.len() - 1) / 2].max(logged);
        LogTime::from_millis(if own.saturating_sub(common) > max_skew_ms / 2 { common } else { own })
    }
}
