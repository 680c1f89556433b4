//! Decides how long commands wait for others to share their entry.
//!
//! An entry costs the nodes far more than a command in it. So if load slows entries down, the next one waits for as many
//! transactions as have lately used the log at the same time. Nodes that keep up do not wait, because that would only keep
//! rows locked for longer. Nor does a transaction that has the log to itself.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use tokio::time::Instant;
use verdict_protocol::{BranchId, Command, Xid};

use super::propose::Proposal;

/// An entry with this many transactions does not wait: more would save little.
const FULL: usize = 32;
/// Entries that take less than this beyond their best time count as unhindered.
const JITTER: Duration = Duration::from_micros(500);
/// The best time rises by this with each entry, and so follows a disk or a network that has become slower.
const DRIFT: Duration = Duration::from_micros(1);
/// A command waits for up to four times the slowdown, but no longer than this.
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
    /// The average time of an entry, without its wait for the one before.
    latency: Duration,
    /// The best time of an entry that had none before it.
    best: Option<Duration>,
    last_end: Option<Instant>,
}

impl Gathering {
    /// When to propose what waits, if not at once.
    pub(super) fn delay_until(&mut self, waiting: &[Proposal], now: Instant) -> Option<Instant> {
        if now - self.last_end? > IDLE_AFTER {
            self.concurrency = 0.0;
        }
        let slowdown = self.latency.checked_sub(self.best? + JITTER)?;
        let due = waiting.first()?.made_at + (4 * slowdown).min(LONGEST_WAIT);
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
        let turn = self.last_end.map_or(began, |end| end.max(began));
        let took = now - turn;
        if turn == began {
            self.best = Some(self.best.map_or(took, |best| took.min(best + DRIFT)));
        }
        self.latency = self.latency.mul_f64(1.0 - WEIGHT) + took.mul_f64(WEIGHT);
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
        log.repeat(&[1], &[], 1);
        log.repeat(&[1], &[1, 1, 1], 2);
        assert_eq!(log.wait_ms(&[2]), None);
        log.repeat(&many(40), &[], 2);
        log.1 += 2 * IDLE_AFTER;
        assert_eq!(log.wait_ms(&[2]), None, "after a burst");
    }

    #[test]
    fn only_a_slowed_log_waits_for_a_full_entry_and_not_long() {
        let mut log = Log(Gathering::default(), Instant::now());
        log.repeat(&[1], &many(40), 10);
        assert_eq!(log.wait_ms(&[1]), None);
        log.repeat(&[1], &many(40), 20);
        assert_eq!((log.wait_ms(&many(FULL - 1)), log.wait_ms(&many(FULL))), (Some(5), None));
        assert_eq!(log.0.delay_until(&log.proposals(&[1]), log.1 + LONGEST_WAIT), None);
        log.repeat(&many(40), &[], 10);
        assert_eq!(log.wait_ms(&[1]), None);
    }
}
