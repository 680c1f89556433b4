//! For how long this leader has seen the transactions that have no timeout of their own.
//!
//! The time in an xid comes from a client's clock, and a session may have been in a transaction long before it was enlisted.
//! Either could abort a transaction that has just begun. So the time counts from the leader's first sight.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use verdict_protocol::Xid;

/// A database that fails to answer now and then must not start the time anew.
const FORGET_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Untimed(BTreeMap<Xid, Seen>);

#[derive(Debug)]
struct Seen {
    first: Instant,
    last: Instant,
}

impl Untimed {
    /// Records the transactions of one round, and returns those that have been open for the `limit`.
    pub(super) fn find_overdue(&mut self, open: &BTreeSet<Xid>, limit: Duration, now: Instant) -> Vec<Xid> {
        self.0.retain(|_, seen| now - seen.last <= FORGET_AFTER);
        let mut overdue = Vec::new();
        for &xid in open {
            let seen = self.0.entry(xid).or_insert(Seen { first: now, last: now });
            seen.last = now;
            if now - seen.first >= limit {
                overdue.push(xid);
            }
        }
        overdue
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use verdict_protocol::LogTime;

    use super::*;

    #[test]
    fn the_time_counts_from_the_first_sight_and_through_missed_rounds() {
        let [old, young] = [1, 2].map(|random| Xid::new(LogTime::default(), 0, random));
        let start = Instant::now();
        let mut untimed = Untimed::default();
        let mut round = |second, open: &[Xid]| {
            let open = open.iter().copied().collect();
            untimed.find_overdue(&open, Duration::from_secs(20), start + Duration::from_secs(second))
        };
        assert_eq!(round(0, &[old]), []);
        assert_eq!(round(10, &[young]), []);
        assert_eq!(round(19, &[old, young]), []);
        assert_eq!(round(20, &[old, young]), [old]);
        assert_eq!(round(30, &[young]), [young], "one that has ended is not aborted");
        assert_eq!(round(61, &[]), []);
        assert!(untimed.0.is_empty());
    }
}
