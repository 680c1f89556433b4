//! A database that nodes reach through bounded pools, and that keeps a blocked session after its client has left.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{sleep, timeout},
};
use verdict_participant::{
    NotAnswered,
    xa::{BranchName, CheckResult, Finished, Identity, PreparedBranch, XaDatabase, XaOutcome, sessions},
};
use verdict_protocol::{BranchId, ClusterId, Outcome};

use super::row_locks::RowLocks;
use crate::history::now;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) type Server = Arc<Mutex<State>>;

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) prepared: BTreeSet<BranchId>,
    pub(super) ended: BTreeMap<BranchId, Outcome>,
    pub(super) locks: RowLocks,
    pub(super) timeline: u32,
    pub(super) blocks_commits: bool,
    /// The sessions that have had to wait for that, each with its branch.
    pub(super) blocked: Vec<BranchId>,
    /// Whether a listing makes all calls of its node hang for a while. The others then look better than the leader.
    pub(super) stalls_sweepers: bool,
    stalled_until: BTreeMap<u64, Duration>,
    /// The nodes that have a connection.
    pub(super) connected: BTreeSet<u64>,
}

/// The connections of one node.
#[derive(Debug)]
pub(super) struct Pool {
    node: u64,
    pub(super) server: Server,
    size: usize,
    free: Semaphore,
}

impl Pool {
    pub(super) fn new(node: u64, server: &Server, size: usize) -> Self {
        Self { node, server: Arc::clone(server), size, free: Semaphore::new(size) }
    }

    pub(super) async fn send(&self) -> Result<SemaphorePermit<'_>, NotAnswered> {
        let sent = timeout(CALL_TIMEOUT, async {
            let connection = self.free.acquire().await.expect("the pool stays open");
            let stalled_until = self.server.lock().stalled_until.get(&self.node).copied().unwrap_or_default();
            sleep(stalled_until.saturating_sub(now()) + Duration::from_millis(1)).await;
            self.server.lock().connected.insert(self.node);
            connection
        });
        sent.await.map_err(|_| NotAnswered::unavailable("the database does not answer"))
    }

    async fn read<T>(&self, read: impl FnOnce(&State) -> T) -> Result<T, NotAnswered> {
        let _connection = self.send().await?;
        Ok(read(&self.server.lock()))
    }
}

#[tonic::async_trait]
impl XaDatabase for Pool {
    async fn probe(&self) -> Result<Identity, NotAnswered> {
        self.read(|state| Identity { system: "7".to_owned(), timeline: state.timeline.to_string() }).await
    }

    async fn check(&self) -> Result<Vec<CheckResult>, NotAnswered> {
        self.read(|_| Vec::new()).await
    }

    async fn list_prepared(&self, _: ClusterId, limit: usize) -> Result<Vec<PreparedBranch>, NotAnswered> {
        if self.server.lock().stalls_sweepers {
            self.server.lock().stalled_until.insert(self.node, now() + CALL_TIMEOUT * 3 / 2);
        }
        let listed = |branch: &BranchId| PreparedBranch { branch: *branch, evidence: "listed".into() };
        self.read(|state| state.prepared.iter().take(limit).map(listed).collect()).await
    }

    async fn is_prepared(&self, name: BranchName) -> Result<bool, NotAnswered> {
        self.read(|state| state.prepared.contains(&name.branch)).await
    }

    async fn finish(&self, name: BranchName, outcome: Outcome, _: &[u8]) -> Result<Finished, NotAnswered> {
        let _connection = self.send().await?;
        if self.server.lock().blocks_commits {
            self.server.lock().blocked.push(name.branch);
        }
        while self.server.lock().blocks_commits {
            sleep(Duration::from_millis(100)).await;
        }
        let mut state = self.server.lock();
        if !state.prepared.remove(&name.branch) {
            return Ok(Finished::NotPrepared);
        }
        state.ended.insert(name.branch, outcome);
        Ok(Finished::Done)
    }

    async fn xa_outcome(&self, name: BranchName, _: &[u8]) -> Result<XaOutcome, NotAnswered> {
        self.read(|state| match state.ended.get(&name.branch) {
            Some(Outcome::Committed) => XaOutcome::Committed,
            Some(Outcome::Aborted) => XaOutcome::Aborted,
            None => XaOutcome::Unknown,
        })
        .await
    }

    fn sessions(&self) -> Option<&dyn sessions::Sessions> {
        Some(self)
    }

    fn connections(&self) -> Option<usize> {
        Some(self.size)
    }

    fn close_idle_connections(&self, keep: usize) {
        if keep == 0 {
            self.server.lock().connected.remove(&self.node);
        }
    }
}
