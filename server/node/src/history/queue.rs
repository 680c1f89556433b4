//! A bounded queue of what to write. Adding to it never blocks.

use std::{collections::BTreeMap, mem, time::Duration};

use parking_lot::{Condvar, Mutex};
use verdict_client::{AuditRecord, EndedTransaction, LogTime, Xid};

const MAX_BYTES: usize = 16 << 20;
/// How long transactions are collected for one batch, unless a reader waits or the queue fills.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// How often progress is written when no transaction ends.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The last log entry that was recorded, and its time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    pub(super) index: u64,
    pub(super) at: LogTime,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Batch {
    /// The snapshot from which the process started. There is a gap before it unless the database had reached it
    /// earlier.
    pub(super) began: Option<Progress>,
    pub(super) ended: Vec<EndedTransaction>,
    /// The steps of the sagas among them, and the branches of the commits.
    pub(super) details: BTreeMap<Xid, Vec<u8>>,
    pub(super) actions: Vec<AuditRecord>,
    /// The first and last time at which transactions may be missing.
    pub(super) gap: Option<(LogTime, LogTime)>,
    pub(super) progress: Progress,
}

#[derive(Debug)]
pub(super) struct Queue {
    waiting: Mutex<Waiting>,
    added: Condvar,
    written: Condvar,
    max_bytes: usize,
    batch_delay: Duration,
}

#[derive(Debug, Default)]
struct Waiting {
    next: Batch,
    /// The details of transactions whose entry is recorded next.
    details: BTreeMap<Xid, Vec<u8>>,
    bytes: usize,
    /// The progress of the last batch taken.
    taken: Progress,
    /// The index up to which batches are written: the writer has asked for the next one.
    written: u64,
    /// The highest index for which a reader has waited.
    awaited: u64,
    closed: bool,
}

impl Queue {
    pub(super) fn new() -> Self {
        Self {
            waiting: Mutex::default(),
            added: Condvar::new(),
            written: Condvar::new(),
            max_bytes: MAX_BYTES,
            batch_delay: BATCH_DELAY,
        }
    }

    pub(super) fn record_details(&self, xid: Xid, details: Vec<u8>) {
        self.waiting.lock().details.insert(xid, details);
    }

    /// Adds the transactions that a log entry has ended, and its actions. Transactions that do not fit become a gap.
    pub(super) fn record(&self, index: u64, at: LogTime, ended: Vec<EndedTransaction>, actions: Vec<AuditRecord>) {
        let mut waiting = self.waiting.lock();
        let mut all_details = mem::take(&mut waiting.details);
        if waiting.closed {
            return;
        }
        let was_empty = waiting.next.is_empty();
        waiting.next.actions.extend(actions);
        for transaction in ended {
            let details = all_details.remove_entry(&transaction.xid);
            let size = transaction.size() + details.as_ref().map_or(0, |(_, details)| details.len());
            if waiting.bytes + size > self.max_bytes {
                waiting.next.add_gap(at, at);
            } else {
                waiting.bytes += size;
                waiting.next.details.extend(details);
                waiting.next.ended.push(transaction);
            }
        }
        waiting.next.progress = Progress { index, at };
        if (was_empty && !waiting.next.is_empty()) || self.is_urgent(&waiting) {
            self.added.notify_one();
        }
    }

    /// Continues after a snapshot that ends at `index`. Records a gap unless the log had reached it.
    pub(super) fn skip_to(&self, index: u64, at: LogTime, actions: Vec<AuditRecord>) {
        let next = &mut self.waiting.lock().next;
        next.actions.extend(actions);
        let before = mem::replace(&mut next.progress, Progress { index, at });
        if before == Progress::default() {
            next.began = Some(next.progress);
        } else if before.index < index {
            next.add_gap(before.at, at);
        }
    }

    /// Waits for the next batch. Returns none once the queue is closed and empty.
    pub(super) fn take(&self) -> Option<Batch> {
        let is_idle = |waiting: &mut Waiting| waiting.next.is_empty() && !waiting.closed;
        loop {
            let mut waiting = self.waiting.lock();
            waiting.written = waiting.taken.index;
            self.written.notify_all();
            self.added.wait_while_for(&mut waiting, is_idle, PROGRESS_INTERVAL);
            self.added.wait_while_for(&mut waiting, |waiting| !self.is_urgent(waiting), self.batch_delay);
            if waiting.next.progress != waiting.taken {
                let progress = waiting.next.progress;
                (waiting.taken, waiting.bytes) = (progress, 0);
                return Some(mem::replace(&mut waiting.next, Batch { progress, ..Batch::default() }));
            }
            if waiting.closed {
                return None;
            }
        }
    }

    fn is_urgent(&self, waiting: &Waiting) -> bool {
        waiting.closed || waiting.awaited > waiting.written || waiting.bytes > self.max_bytes / 64
    }

    /// The database was opened again. What it lacks of the batches that were taken becomes a gap.
    pub(super) fn begin_again(&self) {
        let mut waiting = self.waiting.lock();
        let taken = mem::take(&mut waiting.taken);
        waiting.next.began.get_or_insert(taken);
    }

    /// The index up to which there is something to write.
    pub(super) fn recorded(&self) -> u64 {
        let waiting = self.waiting.lock();
        if waiting.next.is_empty() { waiting.taken.index } else { waiting.next.progress.index }
    }

    pub(super) fn wait_until_written(&self, index: u64, limit: Duration) {
        let mut waiting = self.waiting.lock();
        waiting.awaited = waiting.awaited.max(index);
        self.added.notify_one();
        self.written.wait_while_for(&mut waiting, |waiting| waiting.written < index && !waiting.closed, limit);
    }

    /// Rejects further records.
    pub(super) fn close(&self) {
        self.waiting.lock().closed = true;
        self.added.notify_one();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.waiting.lock().closed
    }
}

impl Batch {
    fn is_empty(&self) -> bool {
        self.ended.is_empty() && self.actions.is_empty()
    }

    fn add_gap(&mut self, first: LogTime, last: LogTime) {
        let gap = self.gap.get_or_insert((first, last));
        *gap = (gap.0.min(first), gap.1.max(last));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use verdict_client::OperatorNote;

    use super::{super::store::tests::ended, *};

    fn at(millis: u64) -> LogTime {
        LogTime::from_millis(millis)
    }

    #[test]
    fn transactions_that_do_not_fit_are_a_gap() {
        let queue = Queue { max_bytes: 2 * ended(1).size(), ..Queue::new() };
        for index in 1..=5 {
            queue.record(index, at(index), vec![ended(index)], vec![]);
        }
        let batch = queue.take().unwrap();
        assert_eq!(batch.ended, [ended(1), ended(2)]);
        assert_eq!(batch.gap, Some((at(3), at(5))));
        assert_eq!(batch.progress, Progress { index: 5, at: at(5) });
        queue.record(6, at(6), vec![ended(6)], vec![]);
        queue.close();
        queue.record(7, at(7), vec![ended(7)], vec![]);
        let last = queue.take().unwrap();
        assert_eq!((last.ended, last.gap), (vec![ended(6)], None));
        assert_eq!(queue.take(), None);
    }

    #[test]
    fn a_reader_does_not_wait_for_a_fuller_batch() {
        let queue = Queue { batch_delay: Duration::from_secs(3_600), ..Queue::new() };
        queue.record(1, at(1), vec![ended(1)], vec![]);
        let written = std::thread::scope(|scope| {
            scope.spawn(|| while queue.take().is_some() {});
            std::thread::sleep(Duration::from_millis(50));
            queue.wait_until_written(1, Duration::from_secs(30));
            let written = queue.waiting.lock().written;
            queue.close();
            written
        });
        assert_eq!(written, 1);
    }

    #[test]
    fn a_snapshot_is_a_gap_unless_the_log_had_reached_it() {
        let queue = Queue::new();
        queue.skip_to(10, at(10), vec![]);
        queue.record(11, at(11), vec![], vec![]);
        queue.skip_to(11, at(11), vec![]);
        let batch = queue.take().unwrap();
        assert_eq!((batch.began, batch.gap), (Some(Progress { index: 10, at: at(10) }), None));
        let note = OperatorNote { who: "ada".to_owned(), why: "a test".to_owned() };
        let missed = AuditRecord { index: 15, at: at(15), note, action: "forgot it".to_owned() };
        queue.skip_to(20, at(20), vec![missed.clone()]);
        let batch = queue.take().unwrap();
        assert_eq!((batch.gap, batch.actions), (Some((at(11), at(20))), vec![missed]));
    }
}
