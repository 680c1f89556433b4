//! Calls about one branch take turns within a process. So an undo that waits for its step holds no connection.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use verdict_types::BranchId;

/// Has an entry for each branch with a running call.
#[derive(Debug, Default)]
pub(super) struct Turns(Mutex<BTreeMap<BranchId, Queue>>);

#[derive(Debug, Default)]
struct Queue {
    /// The running one and those that wait.
    calls: usize,
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Turns {
    /// Runs the call after the earlier ones about its branch have ended.
    pub(super) async fn run<T>(&self, branch: BranchId, call: impl Future<Output = T>) -> T {
        let turn = {
            let mut queues = self.0.lock();
            let queue = queues.entry(branch).or_default();
            queue.calls += 1;
            Arc::clone(&queue.turn)
        };
        let _queued = Queued { turns: self, branch };
        let _turn = turn.lock().await;
        call.await
    }
}

/// Leaves the queue when it is dropped, because the caller may be cancelled.
struct Queued<'a> {
    turns: &'a Turns,
    branch: BranchId,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let mut queues = self.turns.0.lock();
        if let Some(queue) = queues.get_mut(&self.branch) {
            queue.calls -= 1;
            if queue.calls == 0 {
                queues.remove(&self.branch);
            }
        }
    }
}
