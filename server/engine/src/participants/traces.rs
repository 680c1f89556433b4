//! The traces that callers have sent with their transactions. They are only in the memory of the leader that was called.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use verdict_client::wire::CallerTrace;
use verdict_protocol::Xid;

/// Each has less than a kilobyte. Further transactions run without their caller's trace.
const MAX_TRACES: usize = 100_000;
/// Each new trace checks this many older ones, so ended ones leave faster than new ones arrive.
const CHECKED_AT_ONCE: usize = 4;

#[derive(Debug, Default)]
pub(crate) struct Traces {
    by_xid: BTreeMap<Xid, Arc<CallerTrace>>,
    to_check: VecDeque<Xid>,
}

impl Traces {
    pub(crate) fn insert(&mut self, xid: Xid, trace: Arc<CallerTrace>, is_open: impl Fn(Xid) -> bool) {
        for _ in 0..CHECKED_AT_ONCE {
            let Some(old) = self.to_check.pop_front() else { break };
            // A call in progress shares its trace. Its transaction may not be in the ledger yet.
            if self.by_xid.get(&old).is_some_and(|trace| Arc::strong_count(trace) > 1) || is_open(old) {
                self.to_check.push_back(old);
            } else {
                self.by_xid.remove(&old);
            }
        }
        if self.by_xid.len() < MAX_TRACES && self.by_xid.insert(xid, trace).is_none() {
            self.to_check.push_back(xid);
        }
    }

    pub(super) fn get(&self, xid: Xid) -> Option<Arc<CallerTrace>> {
        self.by_xid.get(&xid).cloned()
    }
}
