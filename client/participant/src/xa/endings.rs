//! Bounds the statements with which an agent ends branches.
//!
//! A backup's lock or a missing standby can block them for minutes, and a database may keep a blocked session after its
//! client has left. So a statement is not given up with its caller. Until it ends, no other is sent for its branch, and it
//! counts against the pool.

use std::{collections::BTreeSet, pin::pin, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot, watch},
    time::timeout,
};
use verdict_types::BranchId;

use super::Finished;
use crate::NotAnswered;

/// Connections that stay free for the sweep and for a probe.
const RESERVED_CONNECTIONS: usize = 2;
const DEFAULT_CONNECTIONS: usize = 8;
/// How long a caller waits for a connection, and then for its statement.
const CALLER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it waits for another caller with the same branch. The coordinator gets the error within its attempt.
const REPEAT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Endings {
    connections: Arc<Semaphore>,
    branches: Arc<BusyBranches>,
    /// The statements are given up when this is dropped.
    owner: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct BusyBranches {
    all: Mutex<BTreeSet<BranchId>>,
    released: Notify,
}

/// The right to send statements about one branch, on one connection.
pub(super) struct Turn {
    branch: BranchId,
    branches: Arc<BusyBranches>,
    connection: Option<OwnedSemaphorePermit>,
}

impl Endings {
    pub(super) fn new(connections: Option<usize>) -> Self {
        let free = connections.unwrap_or(DEFAULT_CONNECTIONS).saturating_sub(RESERVED_CONNECTIONS);
        let connections = Arc::new(Semaphore::new(free.max(1)));
        Self { connections, branches: Arc::default(), owner: watch::channel(()).0 }
    }

    pub(super) async fn take_turn(&self, branch: BranchId) -> Result<Arc<Turn>, NotAnswered> {
        let mut turn = timeout(REPEAT_TIMEOUT, self.take_branch(branch)).await.map_err(|_| blocked())?;
        let connection = timeout(CALLER_TIMEOUT, Arc::clone(&self.connections).acquire_owned()).await;
        turn.connection = connection.map_err(|_| blocked())?.ok();
        Ok(Arc::new(turn))
    }

    async fn take_branch(&self, branch: BranchId) -> Turn {
        loop {
            let released = pin!(self.branches.released.notified());
            if self.branches.all.lock().insert(branch) {
                return Turn { branch, branches: Arc::clone(&self.branches), connection: None };
            }
            released.await;
        }
    }

    pub(super) async fn run(
        &self,
        turn: &Arc<Turn>,
        statement: BoxFuture<'static, Result<Finished, NotAnswered>>,
    ) -> Result<Finished, NotAnswered> {
        let turn = Arc::clone(turn);
        let mut owner = self.owner.subscribe();
        let (reply, replied) = oneshot::channel();
        drop(tokio::spawn(async move {
            tokio::select! {
                biased;
                finished = statement => drop(reply.send(finished)),
                _ = owner.changed() => {}
            }
            drop(turn);
        }));
        let replied = timeout(CALLER_TIMEOUT, replied).await.map_err(|_| blocked())?;
        replied.unwrap_or_else(|_| Err(NotAnswered::unavailable("its driver panicked: see the log")))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.branches.all.lock().remove(&self.branch);
        self.branches.released.notify_waiters();
    }
}

fn blocked() -> NotAnswered {
    NotAnswered::unavailable(
        "the database has not answered the statements that end branches: look for a backup's lock, or for a synchronous \
         standby that is missing",
    )
}

/// Waits for a statement as long as `is_running` finds it in the database. A connection to a lost server never answers.
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(crate) async fn while_running<T, F: Future<Output = Result<bool, NotAnswered>>>(
    statement: impl Future<Output = Result<T, NotAnswered>>,
    is_running: impl Fn() -> F,
) -> Result<T, NotAnswered> {
    let lost = async {
        loop {
            tokio::time::sleep(CALLER_TIMEOUT).await;
            if !matches!(timeout(REPEAT_TIMEOUT, is_running()).await, Ok(Ok(true))) {
                return NotAnswered::unavailable(format!("the database did not answer within {CALLER_TIMEOUT:?}"));
            }
        }
    };
    tokio::select! {
        biased;
        result = statement => result,
        error = lost => Err(error),
    }
}
