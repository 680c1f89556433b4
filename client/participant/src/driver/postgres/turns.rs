//! The branches of a transaction run their deferred triggers in the order of their numbers.
//!
//! A trigger may lock rows. In any other order two transactions could wait for each other in two databases, and neither
//! database would see a deadlock.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::watch;
use verdict_types::{BranchId, BranchNumber, Xid};

/// The branches of this process whose turn has not ended.
static PENDING: Mutex<BTreeMap<(Xid, BranchNumber), watch::Sender<()>>> = Mutex::new(BTreeMap::new());

/// It ends when it is dropped.
pub(crate) struct Turn(Xid, BranchNumber);

impl Turn {
    pub(crate) fn of(BranchId { xid, number }: BranchId) -> Self {
        PENDING.lock().insert((xid, number), watch::channel(()).0);
        Self(xid, number)
    }

    pub(crate) async fn wait(&self) {
        while let Some(mut earlier) = self.earlier() {
            let _ended = earlier.changed().await;
        }
    }

    /// Whether no branch waits for this turn.
    pub(crate) fn is_last(&self) -> bool {
        PENDING.lock().range((self.0, self.1)..=(self.0, BranchNumber::MAX)).nth(1).is_none()
    }

    fn earlier(&self) -> Option<watch::Receiver<()>> {
        PENDING.lock().range((self.0, 0)..(self.0, self.1)).next_back().map(|(_, turn)| turn.subscribe())
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        PENDING.lock().remove(&(self.0, self.1));
    }
}
