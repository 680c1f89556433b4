//! Decides how long commands wait for others to share their entry.
//!
//! An entry costs the nodes far more than a command in it. So the next entry waits for as many transactions as have lately
//! used the log at the same time. A transaction that has the log to itself does not wait.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use tokio::time::Instant;
use verdict_protocol::{BranchId, Xid, internal::Command};

use super::propose::Proposal;

/// An entry with this many transactions does not wait: more would save little.
const FULL: usize = 32;
/// A command waits for up to twice the time of an entry, but no longer than this.
const LONGEST_WAIT: Duration = Duration::from_millis(5);
/// After such a pause, earlier entries say nothing about the load.
const IDLE_AFTER: Duration = Duration::from_millis(25);
/// The share of the latest entry in the averages.
const WEIGHT: f64 = 0.25;

#[derive(Debug, Default)]
pub(super) struct Gathering {
    /// When each entry in flight was proposed, and for which transactions.
    in_flight: VecDeque<(Instant, BTreeSet<Xid>)>,
    /// The average number of transactions that were in flight or waiting when an entry ended.
    concurrency: f64,
    /// The average time of an entry.
    latency: Duration,
    last_end: Option<Instant>,
}

impl Gathering {
    /// When to propose what waits, if not at once.
    pub(super) fn delay_until(&mut self, waiting: &[Proposal], now: Instant) -> Option<Instant> {
        if now - self.last_end? > IDLE_AFTER {
            self.concurrency = 0.0;
        }
        let due = waiting.first()?.made_at + (2 * self.latency).min(LONGEST_WAIT);
        let present = transactions(waiting).len().max(1);
        let expects_more = present < FULL && (present + 1) as f64 <= self.concurrency;
        (expects_more && now < due).then_some(due)
    }

    pub(super) fn record_start(&mut self, proposals: &[Proposal], now: Instant) {
        self.in_flight.push_back((now, transactions(proposals)));
    }

    pub(super) fn record_end(&mut self, waiting: &[Proposal], now: Instant) {
        let Some((began, mut all)) = self.in_flight.pop_front() else { return };
        all.extend(self.in_flight.iter().flat_map(|(_, others)| others));
        all.extend(transactions(waiting));
        self.concurrency += WEIGHT * (all.len() as f64 - self.concurrency);
        self.latency = self.latency.mul_f64(1.0 - WEIGHT) + (now - began).mul_f64(WEIGHT);
        self.last_end = Some(now);
    }
}

/// Only the first proposals count, so that a long queue costs no more.
fn transactions(proposals: &[Proposal]) -> BTreeSet<Xid> {
    let xid = |proposal: &Proposal| match proposal.commands.first()? {
        Command::Begin { xid, .. }
        | Command::Enlist { xid, .. }
        | Command::Prepare { xid, .. }
        | Command::Submit { xid, .. }
        | Command::Abort { xid, .. }
        | Command::Vote { branch: BranchId { xid, .. }, .. } => Some(*xid),
        _ => None,
    };
    proposals.iter().take(4 * FULL).filter_map(xid).collect()
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use verdict_protocol::{LogTime, ProposalId};

    use super::*;

    struct Log(Gathering, Instant);

    impl Log {
        fn proposals(&self, transactions: &[u64]) -> Vec<Proposal> {
            let proposal = |number: &u64| {
                let xid = Xid::new(LogTime::default(), 0, *number);
                let commands = vec![Command::Enlist { xid, branches: vec![], timeout_ms: 0, tenant: None }];
                Proposal { id: ProposalId(0), commands, made_at: self.1 }
            };
            transactions.iter().map(proposal).collect()
        }

        fn repeat(&mut self, entry: &[u64], meanwhile: &[u64], millis: u64) {
            for _ in 0..20 {
                self.0.record_start(&self.proposals(entry), self.1);
                self.1 += Duration::from_millis(millis);
                self.0.record_end(&self.proposals(meanwhile), self.1);
            }
        }

        fn wait_ms(&mut self, waiting: &[u64]) -> Option<u128> {
            self.0.delay_until(&self.proposals(waiting), self.1).map(|due| (due - self.1).as_millis())
        }
    }

    fn many(count: usize) -> Vec<u64> {
        (1..).take(count).collect()
    }

    #[test]
    fn a_transaction_that_is_alone_does_not_wait() {
        let mut log = Log(Gathering::default(), Instant::now());
        log.repeat(&[1], &[1, 1, 1], 2);
        assert_eq!(log.wait_ms(&[2]), None);
        log.repeat(&many(40), &[], 2);
        log.1 += 2 * IDLE_AFTER;
        assert_eq!(log.wait_ms(&[2]), None, "after a burst");
    }

    #[test]
    fn a_busy_log_waits_for_a_full_entry_but_not_long() {
        let mut log = Log(Gathering::default(), Instant::now());
        log.repeat(&[1], &many(40), 20);
        assert_eq!((log.wait_ms(&many(FULL - 1)), log.wait_ms(&many(FULL))), (Some(5), None));
        assert_eq!(log.0.delay_until(&log.proposals(&[1]), log.1 + LONGEST_WAIT), None);
        log.repeat(&many(40), &[], 1);
        assert_eq!(log.wait_ms(&[1]), Some(2));
    }
}
