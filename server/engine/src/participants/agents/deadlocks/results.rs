//! What the search for deadlocks shares with the calls of this node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::AtomicU64,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};
use verdict_participant::xa::sessions::Session;
use verdict_protocol::{ResourceName, Xid};

const REPORTED_FOR: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct LockWaits {
    /// The last reading of each database, or why it has failed.
    pub(crate) readings: Mutex<BTreeMap<ResourceName, Result<Vec<Session>, String>>>,
    pub(crate) victims: AtomicU64,
    problems: Mutex<BTreeMap<ResourceName, (String, Instant)>>,
    /// The transactions that the running round may abort or interrupt.
    judged: Mutex<BTreeSet<Xid>>,
    round_ended: Notify,
}

impl LockWaits {
    /// Delays a reply about this transaction. Afterwards no cancel is under way that could hit the next user of its
    /// connections, and it becomes a victim only if it still waits. Java relies on that before a commit without the log.
    pub(crate) async fn wait_for_round(&self, xid: Xid) {
        let ended = self.round_ended.notified();
        if self.judged.lock().contains(&xid) {
            ended.await;
        }
    }

    pub(super) fn judge(&self, xids: impl Iterator<Item = Xid>) {
        self.judged.lock().extend(xids);
    }

    pub(super) fn end_round(&self) {
        self.judged.lock().clear();
        self.round_ended.notify_waiters();
    }

    /// Why sessions of the database could not be seen or interrupted lately.
    pub(crate) fn problem(&self, resource: &ResourceName) -> Option<String> {
        self.problems.lock().get(resource).filter(|(_, at)| at.elapsed() < REPORTED_FOR).map(|(text, _)| text.clone())
    }

    pub(super) fn record_problem(&self, resource: &ResourceName, problem: String) {
        if self.problem(resource).is_none() {
            tracing::warn!(%resource, problem, "only the database's timeouts free the locks of some sessions");
        }
        self.problems.lock().insert(resource.clone(), (problem, Instant::now()));
    }
}
