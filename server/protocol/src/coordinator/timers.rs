//! The coordinator's timers. A call and a transaction have at most one timer each, and store its time.

use std::collections::BTreeSet;

use super::scheduler::Scheduler;
use crate::{BranchNumber, LogTime, Xid};

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Timers {
    /// The branch number is `None` for a transaction's own timer.
    due: BTreeSet<(LogTime, Xid, Option<BranchNumber>)>,
    /// Calls without a timer of their own, because they wait for a participant.
    pub(crate) scheduler: Scheduler,
}

impl Timers {
    /// Sets a timer to `at`, and cancels the one in `slot`.
    pub(super) fn set(&mut self, xid: Xid, number: Option<BranchNumber>, slot: &mut Option<LogTime>, at: LogTime) {
        self.clear(xid, number, slot);
        *slot = Some(at);
        self.due.insert((at, xid, number));
    }

    pub(super) fn clear(&mut self, xid: Xid, number: Option<BranchNumber>, slot: &mut Option<LogTime>) {
        if let Some(at) = slot.take() {
            self.due.remove(&(at, xid, number));
        }
    }

    pub(super) fn clear_all(&mut self) {
        *self = Self::default();
    }

    pub(super) fn first(&self, now: LogTime) -> Option<LogTime> {
        let due = self.due.first().map(|(at, _, _)| *at);
        due.into_iter().chain(self.scheduler.next_start(now)).min()
    }

    /// Removes and returns the first timer that is due.
    pub(super) fn pop_due(&mut self, now: LogTime) -> Option<(LogTime, Xid, Option<BranchNumber>)> {
        if self.due.first()?.0 <= now { self.due.pop_first() } else { None }
    }

    pub(super) fn len(&self) -> usize {
        self.due.len() + self.scheduler.len()
    }
}
