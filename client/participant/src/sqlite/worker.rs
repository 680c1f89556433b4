//! The thread that owns the connection. It takes the waiting calls, runs them in one transaction, commits and replies.

use std::{
    error::Error,
    fmt, io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::Instant,
};

use rusqlite::{Connection, DropBehavior, ErrorCode, Transaction, TransactionBehavior};
use tokio::sync::{mpsc, oneshot};
use verdict_types::{BranchId, Conclusion, LogTime, Outcome, Reason};

use super::{Handler, TableOptions, store, store::Store};
use crate::{
    Fence, NotAnswered, OnePhase, Prepare, Reservation, Settle, Settled, Voted,
    call::{Call, Finish, Plan, ReserveResult, Row, SettleCall},
    records::{Page, Query},
    table::{BRANCH_BLOCKED, PURGE_BATCH, PURGE_INTERVAL_MS, TRANSACTION_ENDED, VOTE_TOO_LATE},
};

/// A call in the queue.
trait QueuedCall: Send {
    /// Runs the call in the batch's transaction, and returns the SQLite error that it met.
    fn run(
        &mut self,
        transaction: &mut Transaction<'_>,
        fence: &mut Fence,
        handler: &mut dyn Handler,
    ) -> Option<BatchError>;

    /// Sends the answer after the commit, or `failure` if there was none. The caller may be gone; then the answer is
    /// dropped.
    fn reply(self: Box<Self>, failure: Option<&str>);
}

struct PendingAnswer<T, F> {
    work: F,
    answer: Option<Result<T, NotAnswered>>,
    reply: oneshot::Sender<Result<T, NotAnswered>>,
}

impl<T, F> QueuedCall for PendingAnswer<T, F>
where
    T: Send,
    F: Fn(&mut Transaction<'_>, &mut Fence, &mut dyn Handler) -> Result<T, NotAnswered> + Send,
{
    fn run(
        &mut self,
        transaction: &mut Transaction<'_>,
        fence: &mut Fence,
        handler: &mut dyn Handler,
    ) -> Option<BatchError> {
        match self.answer.insert((self.work)(transaction, fence, handler)) {
            Err(NotAnswered::Unavailable { source: Some(source), .. }) => source.downcast_ref().map(BatchError::of),
            _ => None,
        }
    }

    fn reply(self: Box<Self>, failure: Option<&str>) {
        let failure = failure.map(|what| Err(NotAnswered::unavailable(what)));
        if let Some(answer) = failure.or(self.answer) {
            drop(self.reply.send(answer));
        }
    }
}

pub(super) struct Worker {
    calls: mpsc::Sender<Box<dyn QueuedCall>>,
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").finish_non_exhaustive()
    }
}

impl Worker {
    pub(super) fn start(store: Store, handler: Box<dyn Handler>, options: TableOptions) -> io::Result<Self> {
        let (calls, queue) = mpsc::channel(options.queue.max(1));
        let mut table =
            TableThread { store, handler, seen: Fence::default(), purge_at: LogTime::default(), broken: None };
        thread::Builder::new()
            .name("verdict-branches".to_owned())
            .spawn(move || table.run(queue, options.batch.max(1)))?;
        Ok(Self { calls })
    }

    pub(super) async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        let vote_deadline = Some(request.vote_timeout).filter(|left| !left.is_zero()).map(|left| Instant::now() + left);
        self.run(request, vote_deadline).await
    }

    pub(super) async fn settle(&self, request: Settle, outcome: Outcome) -> Result<Settled, NotAnswered> {
        self.run(SettleCall { request, outcome }, None).await
    }

    pub(super) async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        let query = Query::of(&request)?;
        let conclusion = self.run(request, None).await?;
        let Some(query) = query else { return Ok(conclusion) };
        let page =
            self.send(move |transaction, fence, _| store::records(transaction, query, fence).map_err(unavailable));
        page.await?.map(Page::encode).ok_or_else(|| NotAnswered::unavailable("the branch table is damaged: restore it"))
    }

    pub(super) async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        self.send(move |transaction, _, _| store::in_doubt(transaction, limit).map_err(unavailable)).await
    }

    async fn run<C: Call + 'static>(&self, call: C, vote_deadline: Option<Instant>) -> Result<C::Answer, NotAnswered> {
        self.send(move |transaction, fence, handler| run_call(transaction, fence, handler, &call, vote_deadline)).await
    }

    async fn send<T: Send + 'static>(
        &self,
        work: impl Fn(&mut Transaction<'_>, &mut Fence, &mut dyn Handler) -> Result<T, NotAnswered> + Send + 'static,
    ) -> Result<T, NotAnswered> {
        let (reply, answer) = oneshot::channel();
        let gone = || NotAnswered::unavailable("the branch table's thread has ended: restart the service");
        self.calls.send(Box::new(PendingAnswer { work, answer: None, reply })).await.map_err(|_| gone())?;
        answer.await.map_err(|_| gone())?
    }
}

struct TableThread {
    store: Store,
    handler: Box<dyn Handler>,
    /// The term and horizon that were seen. Cluster and incarnation are in the database.
    seen: Fence,
    purge_at: LogTime,
    /// The error after which no call is answered any more.
    broken: Option<String>,
}

impl TableThread {
    fn run(&mut self, mut queue: mpsc::Receiver<Box<dyn QueuedCall>>, batch: usize) {
        while let Some(first) = queue.blocking_recv() {
            let mut calls = vec![first];
            while calls.len() < batch
                && let Ok(call) = queue.try_recv()
            {
                calls.push(call);
            }
            let failure = self.transact(&mut calls).err();
            calls.into_iter().for_each(|call| call.reply(failure.as_deref()));
        }
    }

    /// Runs calls in one transaction. If it is not committed, returns what to answer to all of them.
    fn transact(&mut self, calls: &mut [Box<dyn QueuedCall>]) -> Result<(), String> {
        if let Some(broken) = &self.broken {
            return Err(format!("stopped after an earlier error, restart the service: {broken}"));
        }
        self.try_transact(calls).map_err(|BatchError { what, fatal }| {
            tracing::error!("{what}");
            if fatal {
                self.broken = Some(what.clone());
            }
            what
        })
    }

    fn try_transact(&mut self, calls: &mut [Box<dyn QueuedCall>]) -> Result<(), BatchError> {
        // The hook turns a handler's commit into a rollback, also that of a single statement after its ROLLBACK.
        let may_commit = Arc::new(AtomicBool::new(false));
        let allowed = Arc::clone(&may_commit);
        self.store.connection.commit_hook(Some(move || !allowed.load(Relaxed)))?;
        let mut transaction = self.store.connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let mut fence = store::load_fence(&transaction)?;
        fence.recall(&self.seen);
        let durable = fence;
        for call in calls {
            transaction.prepare_cached("SAVEPOINT verdict_call")?.execute([])?;
            let error = call.run(&mut transaction, &mut fence, &mut *self.handler);
            if transaction.is_autocommit() {
                // SQLite has ended it because of an error, or a handler has broken its contract.
                transaction.set_drop_behavior(DropBehavior::Ignore);
                return Err(error.unwrap_or(BatchError { what: TRANSACTION_ENDED.to_owned(), fatal: false }));
            }
            if let Some(error) = error.filter(|error| error.fatal) {
                return Err(error);
            }
            // The savepoint is gone if a handler has begun another transaction, which must not commit.
            transaction.prepare_cached("RELEASE verdict_call")?.execute([]).map_err(|error| {
                match error.sqlite_error_code() {
                    Some(ErrorCode::Unknown) => BatchError { what: TRANSACTION_ENDED.to_owned(), fatal: false },
                    _ => error.into(),
                }
            })?;
        }
        let mut purge_at = self.purge_at;
        let mut purged = 0;
        if fence.horizon >= purge_at {
            purged = store::purge(&transaction, fence.horizon)?;
            purge_at = if purged < PURGE_BATCH { fence.horizon.plus(PURGE_INTERVAL_MS) } else { fence.horizon };
        }
        if purged > 0 || (fence.cluster, fence.incarnation) != (durable.cluster, durable.incarnation) {
            store::save_fence(&transaction, &fence)?;
        }
        may_commit.store(true, Relaxed);
        transaction.commit()?;
        (self.seen, self.purge_at) = (fence, purge_at);
        Ok(())
    }
}

/// Why a whole transaction failed.
struct BatchError {
    what: String,
    /// Whether the data on the disk can't be trusted any more.
    fatal: bool,
}

impl BatchError {
    fn of(error: &rusqlite::Error) -> Self {
        let fatal = matches!(
            error.sqlite_error_code(),
            Some(ErrorCode::SystemIoFailure | ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase)
        );
        Self { what: format!("{}: {error}", describe(error)), fatal }
    }
}

impl From<rusqlite::Error> for BatchError {
    fn from(error: rusqlite::Error) -> Self {
        Self::of(&error)
    }
}

/// Runs one call in a savepoint.
fn run_call<C: Call>(
    transaction: &mut Transaction<'_>,
    fence: &mut Fence,
    handler: &mut dyn Handler,
    call: &C,
    vote_deadline: Option<Instant>,
) -> Result<C::Answer, NotAnswered> {
    fence.admit(call.stamp(), C::PURPOSE)?;
    let branch = call.branch();
    let known = store::load(transaction, branch).map_err(unavailable)?;
    let known = known.map_err(|store::Blocked| NotAnswered::unavailable(BRANCH_BLOCKED))?;
    call.require_owner(known.as_ref())?;
    let (savepoint, row, answer) = match call.plan(known, fence.expired(branch.xid)) {
        Plan::Answer(answer) => return Ok(answer),
        Plan::Finish { run, row, answer } => {
            let savepoint = transaction.savepoint().map_err(unavailable)?;
            if let Some((finish, Row { payload, result, .. })) = run {
                catch_panic(&savepoint, || match finish {
                    Finish::Confirm => handler.confirm_step(&savepoint, branch, &payload, &result),
                    Finish::Cancel => handler.undo_step(&savepoint, branch, &payload, &result),
                })?;
            }
            (savepoint, row, answer)
        }
        Plan::Reserve { .. } if vote_deadline.is_some_and(|at| at <= Instant::now()) => {
            return Err(NotAnswered::unavailable(VOTE_TOO_LATE));
        }
        Plan::Reserve { payload, results, then } => {
            let mut savepoint = transaction.savepoint().map_err(unavailable)?;
            let reserved = catch_panic(&savepoint, || handler.run_step(&savepoint, branch, &payload, &results));
            let reservation = reserved.or_else(|error| match violated_constraint(&error) {
                Some(reason) if call.refusable().allows(&reason) => Ok(Reservation::Refused(reason)),
                Some(_) | None => Err(error),
            })?;
            let ReserveResult { undo, confirm, row, answer } = then(payload.clone(), reservation)?;
            if undo {
                savepoint.rollback().map_err(unavailable)?;
            }
            if confirm {
                catch_panic(&savepoint, || handler.confirm_step(&savepoint, branch, &payload, &row.result))?;
            }
            (savepoint, row, answer)
        }
    };
    store::save(&savepoint, branch, &row.owned_by(call.resource()), fence.horizon).map_err(unavailable)?;
    savepoint.commit().map_err(unavailable)?;
    Ok(answer)
}

/// Runs a service's code. Its errors and panics don't affect the other calls of the batch.
fn catch_panic<T>(database: &Connection, code: impl FnOnce() -> rusqlite::Result<T>) -> Result<T, NotAnswered> {
    let result = catch_unwind(AssertUnwindSafe(code));
    match result {
        Ok(Err(rusqlite::Error::SqliteFailure(error, _)))
            if i32::from(error.extended_code) == rusqlite::ffi::SQLITE_CONSTRAINT_COMMITHOOK =>
        {
            Err(NotAnswered::unavailable(TRANSACTION_ENDED))
        }
        Ok(Ok(_)) if database.is_autocommit() => Err(NotAnswered::unavailable(TRANSACTION_ENDED)),
        Ok(Ok(done)) => Ok(done),
        Ok(Err(error)) => Err(unavailable(error)),
        Err(_) => Err(NotAnswered::unavailable("the service's code panicked: see its log")),
    }
}

/// The reason to refuse a branch whose work violates a constraint.
fn violated_constraint(error: &NotAnswered) -> Option<Reason> {
    let NotAnswered::Unavailable { source: Some(source), .. } = error else { return None };
    let error: &rusqlite::Error = source.downcast_ref()?;
    let code = error.sqlite_error().filter(|error| error.code == ErrorCode::ConstraintViolation)?.extended_code;
    Some(Reason::refused(error.to_string(), code.to_string(), false))
}

fn unavailable(error: rusqlite::Error) -> NotAnswered {
    NotAnswered::Unavailable {
        what: describe(&error).to_owned(),
        source: Some(Box::<dyn Error + Send + Sync>::from(error)),
    }
}

/// Describes the error and its remedy.
fn describe(error: &rusqlite::Error) -> &'static str {
    match error.sqlite_error_code() {
        Some(ErrorCode::DiskFull) => "the disk with the participant's database is full: make room",
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => {
            "the participant's database is locked by another connection: keep its write transactions short"
        }
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
            "the participant's database is damaged: restore it"
        }
        Some(ErrorCode::SystemIoFailure) => {
            "the participant's database can't be read or written: check its disk, then restart the service"
        }
        Some(ErrorCode::ReadOnly | ErrorCode::CannotOpen | ErrorCode::PermissionDenied) => {
            "the participant's database can't be written: check its owner and mode"
        }
        _ => "the participant's database reported an error",
    }
}
