//! Runs the calls to a branch table concurrently, each in a transaction of its own.
//!
//! ```text
//!   call ─▶ Store::attempt: BEGIN, lock the branch, the service's code, write the row, COMMIT ─▶ answer
//!             ▲  ├─ deadlock or serialization failure: retried after a pause, up to ten times; then refused
//!             │  ├─ refused by the service or the database: rolled back, then the refusal is recorded
//!             └──┴─ first message of another cluster or incarnation: its stamp is made durable
//! ```
//!
//! Nothing is answered before the commit. If the result of a commit is unknown, the call is not answered: when it is
//! repeated, the recorded row answers it.

use std::{fmt, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use verdict_client::with_causes;
use verdict_types::{BranchId, Conclusion, LogTime, Outcome};

use super::{Attempt, PURGE_BATCH, PURGE_INTERVAL_MS, TxnError, TxnResult, time_limit::TimeLimit, turns::Turns};
use crate::{
    Fence, NotAnswered, OnePhase, Prepare, Reservation, Settle, Settled, Stamp, Voted,
    call::{Call, SettleCall},
    records::{Page, Query},
};

/// How often a transaction is retried after a deadlock or serialization failure.
const MAX_RETRIES: u32 = 10;
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// A database with a branch table.
#[tonic::async_trait]
pub(crate) trait Store: Send + Sync + 'static {
    /// Runs the call once, in one transaction, and commits it or rolls it back as the [`TxnResult`] says.
    async fn attempt<C: Call>(&self, call: &C, attempt: Attempt) -> Result<(TxnResult<C::Answer>, Fence), TxnError>;

    /// Makes a newer cluster and incarnation durable, after all transactions that have read the older ones.
    async fn save_stamp(&self, stamp: &Stamp) -> Result<(), TxnError>;

    /// Makes the horizon durable, then deletes up to [`PURGE_BATCH`] finished branches behind it. Returns how many.
    async fn purge(&self, horizon: LogTime) -> Result<usize, TxnError>;

    /// The prepared branches, oldest transaction first.
    async fn in_doubt(&self, limit: usize) -> Result<Vec<BranchId>, TxnError>;

    /// Reads the horizon after the rows.
    async fn records(&self, query: Query) -> Result<Page, TxnError>;
}

pub(crate) struct CallRunner<S> {
    store: S,
    call_timeout: Duration,
    turns: Turns,
    memory: Mutex<Memory>,
}

/// What may be lost in a restart.
#[derive(Debug, Default)]
struct Memory {
    seen: Fence,
    purge_at: LogTime,
}

impl<S: Store> CallRunner<S> {
    pub(crate) fn new(store: S, call_timeout: Duration) -> Self {
        Self { store, call_timeout, turns: Turns::default(), memory: Mutex::default() }
    }

    pub(crate) async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        let left = Some(request.vote_timeout).filter(|left| !left.is_zero());
        let vote_deadline = left.map(|left| Instant::now() + left);
        self.run(&request, vote_deadline).await
    }

    pub(crate) async fn settle(&self, request: Settle, outcome: Outcome) -> Result<Settled, NotAnswered> {
        self.run(&SettleCall { request, outcome }, None).await
    }

    pub(crate) async fn conclude(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        let conclusion = self.run(&request, None).await?;
        let Some(query) = Query::of(&request)? else { return Ok(conclusion) };
        self.with_timeout(async { Ok(self.store.records(query).await?.encode()) }).await
    }

    pub(crate) async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        self.with_timeout(async { Ok(self.store.in_doubt(limit).await?) }).await
    }

    /// After `vote_deadline` nothing needs to be reserved any more.
    async fn run<C: Call>(&self, call: &C, vote_deadline: Option<Instant>) -> Result<C::Answer, NotAnswered> {
        // The wait for its turn needs no limit: the calls before it have theirs.
        let in_turn = async {
            let limit = TimeLimit::start(self.call_timeout);
            limit.enforce(self.run_with_retries(call, vote_deadline, &limit)).await
        };
        let (answer, fence) = self.turns.run(call.branch(), in_turn).await?;
        self.record_fence(&fence).await;
        Ok(answer)
    }

    async fn with_timeout<T>(&self, call: impl Future<Output = Result<T, NotAnswered>>) -> Result<T, NotAnswered> {
        TimeLimit::start(self.call_timeout).enforce(call).await
    }

    async fn run_with_retries<C: Call>(
        &self,
        call: &C,
        vote_deadline: Option<Instant>,
        limit: &TimeLimit,
    ) -> Result<(C::Answer, Fence), NotAnswered> {
        let mut reservation = None;
        let mut retries = 0;
        loop {
            let seen = self.memory.lock().seen;
            // A message that is known to be stale doesn't reach the database.
            let mut fence = seen;
            fence.admit(call.stamp(), C::PURPOSE)?;
            let attempt = Attempt { seen, reservation: reservation.clone(), vote_deadline, limit: limit.clone() };
            let error = match self.store.attempt(call, attempt).await {
                Ok((TxnResult::Commit(answer) | TxnResult::Unchanged(answer), fence)) => return Ok((answer, fence)),
                Ok((TxnResult::Undo(undone), _)) => {
                    reservation = Some(undone);
                    continue;
                }
                Ok((TxnResult::SaveStamp, _)) => match self.store.save_stamp(call.stamp()).await {
                    Ok(()) => continue,
                    Err(error) => error.rejected_as_unavailable(),
                },
                Err(error) => error,
            };
            let in_time = vote_deadline.is_none_or(|at| Instant::now() < at);
            match error {
                TxnError::Conflict { .. } if retries < MAX_RETRIES && in_time => {
                    retries += 1;
                    sleep(pause(retries, call.branch())).await;
                }
                // The next attempt records this refusal if the branch is still unknown.
                TxnError::Conflict { reason, .. } | TxnError::Rejected { reason, .. }
                    if call.refusable().allows(&reason) && reservation.is_none() && in_time =>
                {
                    (reservation, retries) = (Some(Reservation::Refused(reason)), 0);
                }
                error => return Err(error.into()),
            }
        }
    }

    /// Records the fence of a call that was answered, and purges finished branches if it is time.
    async fn record_fence(&self, fence: &Fence) {
        let horizon = {
            let mut memory = self.memory.lock();
            memory.seen.learn(fence);
            let horizon = memory.seen.horizon;
            if horizon < memory.purge_at {
                return;
            }
            memory.purge_at = horizon.plus(PURGE_INTERVAL_MS);
            horizon
        };
        match self.with_timeout(async { Ok(self.store.purge(horizon).await?) }).await {
            Ok(PURGE_BATCH..) => self.memory.lock().purge_at = horizon,
            Ok(_) => {}
            // Harmless: the next purge deletes them.
            Err(error) => {
                tracing::warn!(error = with_causes(&error), "could not purge finished branches, will retry");
            }
        }
    }
}

/// Doubles with each retry, and differs between branches.
fn pause(retries: u32, branch: BranchId) -> Duration {
    let longest = (Duration::from_millis(2) * 2_u32.pow(retries)).min(MAX_PAUSE);
    let spread = u32::from(branch.xid.as_bytes()[15]) * 37 + retries * 101;
    longest * (50 + spread % 50) / 100
}

impl<S> fmt::Debug for CallRunner<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallRunner").field("memory", &self.memory).finish_non_exhaustive()
    }
}
