//! [`LosesReplies`]: a participant whose connection breaks.

use std::fmt;

use verdict_client::{BranchId, Conclusion};
use verdict_participant::{NotAnswered, OnePhase, Prepare, ResourceManager, Settle, Settled, Voted};

/// Does what `manager` does, and then loses the reply to a call if `is_lost` returns true for its name: `prepare`, `commit`,
/// `rollback` or `commit_one_phase`.
pub struct LosesReplies<M, F> {
    manager: M,
    is_lost: F,
}

impl<M: ResourceManager, F: Fn(&str) -> bool> LosesReplies<M, F> {
    pub fn new(manager: M, is_lost: F) -> Self {
        Self { manager, is_lost }
    }

    fn pass<T>(&self, call: &str, reply: T) -> Result<T, NotAnswered> {
        if (self.is_lost)(call) { Err(NotAnswered::unavailable("the connection broke")) } else { Ok(reply) }
    }
}

impl<M: fmt::Debug, F> fmt::Debug for LosesReplies<M, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LosesReplies").field(&self.manager).finish()
    }
}

#[tonic::async_trait]
impl<M: ResourceManager, F: Fn(&str) -> bool + Send + Sync + 'static> ResourceManager for LosesReplies<M, F> {
    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        self.pass("prepare", self.manager.prepare(request).await?)
    }

    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.pass("commit", self.manager.commit(request).await?)
    }

    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.pass("rollback", self.manager.rollback(request).await?)
    }

    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        self.pass("commit_one_phase", self.manager.commit_one_phase(request).await?)
    }

    async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        self.manager.recover(limit).await
    }
}
