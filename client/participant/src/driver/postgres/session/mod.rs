//! A branch in an application's session: a connection with an open PostgreSQL transaction.
//!
//! ```text
//!   Open ── prepare ──▶ Unknown ── confirmed, and its transaction is prepared ──▶ Detached ── settle on this connection
//!     │                    └── no answer ── settle on another connection
//!     ├── prepare, nothing written ──▶ ReadOnly ── COMMIT or ROLLBACK, with the outcome
//!     └── rollback ── ROLLBACK, or close the connection
//! ```

mod vote;

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use tokio::{
    sync::{MappedMutexGuard, Mutex, MutexGuard},
    time::timeout,
};
use verdict_client::{LocalBranch, Transaction, with_causes};
use verdict_types::{BranchId, Outcome, ResourceName, Xid};

use super::{
    Driver, Pooled, Problem, ProblemOf, Resource,
    errors::{ACTIVE_TRANSACTION, QUERY_CANCELED, ends_session, is_lost, unavailable},
    evidence::Evidence,
    gid::Gid,
    guard::{self, Guard},
    mark, roles, session_name,
    statements::{CALL_TIMEOUT, finish_failed, finish_prepared, read_outcome},
    turns::Turn,
};
use crate::{
    MAX_DEAD_CONNECTIONS, NotAnswered, Settled, Voted,
    driver::{Connection, Row},
    xa::{BranchName, Finished, XaOutcome, settlement_after_finish, settlement_from_evidence, sql_verb},
};

pub struct SessionBranch<D: Driver> {
    database: Resource<D>,
    gid: Gid,
    /// Set when the branch prepares, if it has written anything.
    evidence: OnceLock<Evidence>,
    /// Whether the application has left the transaction open. Not set until the session has shown it.
    is_intact: OnceLock<bool>,
    /// Unless it is deferred.
    guard: Guard,
    state: Mutex<BranchState<D>>,
}

struct BranchState<D: Driver> {
    connection: D::Pooled,
    stage: BranchStage,
    /// Only while it is open.
    turn: Option<Turn>,
}

/// A transaction block that has just begun.
struct Block<D: Driver> {
    connection: D::Pooled,
    guard: Guard,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BranchStage {
    /// In a transaction block.
    Open,
    /// It has voted READ_ONLY, and is still in its transaction block. The block's end releases advisory locks, and a
    /// commit sends notifications.
    ReadOnly,
    /// The state of the connection is unknown; it may be broken.
    Unknown,
    /// The branch is prepared or has ended, and no longer needs this connection.
    Detached,
}

const ENDED: &str = "the application ended the transaction itself: its work may be committed";
const UNCHECKED: &str =
    "its session did not answer: its work is rolled back, unless the application ran COMMIT or ROLLBACK as a statement";

impl<D: Driver> SessionBranch<D> {
    /// `setup` has the application's statements that come before the guard, or is empty.
    pub async fn begin(
        database: &Resource<D>,
        transaction: &mut Transaction,
        setup: &str,
    ) -> Result<Arc<Self>, ProblemOf<D>> {
        if let Some(shared) = transaction.shared_session::<Self>(&database.resource) {
            if !setup.is_empty()
                && let Some(mut connection) = shared.connection().await
            {
                connection.run(setup).await.map_err(Problem::Database)?;
            }
            return Ok(shared);
        }
        let declare = if database.guards_commit { guard::DECLARE } else { "" };
        let is_at_start = setup.is_empty() && !D::Pooled::DEFERS_GUARD;
        let xid = database.locations.name_for(transaction);
        let begin = Self::begin_block(database, xid, if is_at_start { declare } else { "" });
        let Block { mut connection, mut guard } = transaction.wait_for_pool(begin).await.map_err(Problem::Enlist)??;
        guard.notice(setup);
        if !setup.is_empty() {
            // Not with BEGIN, whose time limit is too short for a LOCK.
            connection.run(&format!("{setup}\n; {declare}")).await.map_err(Problem::Database)?;
        } else if database.guards_commit {
            connection.defer_guard(guard);
        }
        guard.is_declared = database.guards_commit;
        let branch = transaction.add(database.resource.clone(), Bytes::new()).map_err(Problem::Enlist)?;
        let gid = Gid(BranchName { cluster: database.cluster, branch });
        let state = Mutex::new(BranchState { connection, stage: BranchStage::Open, turn: Some(Turn::of(branch)) });
        let branch_session = Arc::new(SessionBranch {
            database: database.clone(),
            gid,
            evidence: OnceLock::new(),
            is_intact: OnceLock::new(),
            guard,
            state,
        });
        transaction
            .drive_locally(branch.number, Arc::clone(&branch_session) as Arc<dyn LocalBranch>)
            .map_err(Problem::Enlist)?;
        transaction.share_session(&database.resource, &branch_session);
        Ok(branch_session)
    }

    /// Takes a connection from the pool and begins a transaction block, with the name of `xid` if there is one.
    async fn begin_block(database: &Resource<D>, xid: Option<Xid>, declare: &str) -> Result<Block<D>, ProblemOf<D>> {
        /// Each costs a timeout.
        const MAX_HUNG_CONNECTIONS: usize = 8;
        let (mut dead, mut hung) = (0, 0);
        let begin = &format!("{}; SHOW transaction_isolation; {declare}", mark::BEGIN);
        loop {
            let mut connection = database.driver.take_for_application().await.map_err(Problem::Connect)?;
            let begun = async {
                let rows = Self::send_begin(database, &mut connection, begin, xid).await?;
                let level = rows.first().and_then(|row| row.get(0)).unwrap_or_default();
                connection.enter_branch().await.map(|()| Guard::at_level(level))
            };
            match timeout(CALL_TIMEOUT / 5, begun).await {
                Ok(Ok(guard)) => return Ok(Block { connection, guard }),
                // The connection has died in the pool.
                Ok(Err(error)) if is_lost(&error) && dead < MAX_DEAD_CONNECTIONS => dead += 1,
                Ok(Err(source)) => return Err(Problem::Database(source)),
                Err(_) if hung < MAX_HUNG_CONNECTIONS => hung += 1,
                Err(_) => return Err(Problem::Timeout),
            }
        }
    }

    /// The driver does not show a session's own name. So the packet assumes that of the last branch, and checks it.
    /// The rows of `begin` come first in the result.
    async fn send_begin(
        database: &Resource<D>,
        connection: &mut D::Pooled,
        begin: &str,
        xid: Option<Xid>,
    ) -> Result<Vec<Row>, D::Error> {
        let Some(xid) = xid else { return connection.rows(begin).await };
        let set = |own: &str| session_name::set_statement(&session_name::compose(own, database.cluster, xid));
        let assumed = database.own_name.lock().clone();
        let rows = connection.rows(&format!("{begin}; SHOW application_name; {}", set(&assumed))).await?;
        let own = rows.last().and_then(|row| row.get(0)).unwrap_or_default();
        if own != assumed {
            own.clone_into(&mut database.own_name.lock());
            connection.run(&set(own)).await?;
        }
        Ok(rows)
    }

    pub fn resource(&self) -> &ResourceName {
        &self.database.resource
    }

    /// `None` after commit or rollback was requested.
    pub async fn connection(&self) -> Option<MappedMutexGuard<'_, D::Pooled>> {
        let state = self.state.lock().await;
        (state.stage == BranchStage::Open).then(|| MutexGuard::map(state, |state| &mut state.connection))
    }
}

impl<D: Driver> BranchState<D> {
    fn set_stage(&mut self, stage: BranchStage) {
        (self.stage, self.turn) = (stage, None);
        self.connection.set_reusable(stage == BranchStage::Detached);
    }
}

impl<D: Driver> SessionBranch<D> {
    /// If it fails, the connection is closed, which also rolls back.
    async fn roll_back(&self, state: &mut BranchState<D>) {
        if let Ok(is_intact) = mark::roll_back(&mut state.connection).await {
            self.is_intact.get_or_init(|| is_intact);
            state.set_stage(BranchStage::Detached);
        } else {
            state.connection.give_up();
        }
    }

    /// Judges the reply to COMMIT PREPARED or ROLLBACK PREPARED. Sets `is_broken` if the connection is lost.
    async fn settlement<C: Connection>(
        &self,
        connection: &mut C,
        finished: Result<Finished, C::Error>,
        outcome: Outcome,
        is_broken: &mut bool,
    ) -> Result<Settled, NotAnswered> {
        let mut failed = |what, error: C::Error| {
            *is_broken = is_lost(&error);
            unavailable(format!("{}: {what}", self.database.resource), error)
        };
        let finished = finished.map_err(|error| failed(finish_failed(self.gid, outcome), error))?;
        if let Some(settled) = settlement_after_finish(self.gid.0, outcome, finished) {
            return settled;
        }
        let ended = match self.evidence.get() {
            Some(&evidence) => {
                let ended = read_outcome(connection, evidence).await;
                ended.map_err(|error| failed(format!("can't read how {} ended", self.gid), error))?
            }
            None => XaOutcome::Unknown,
        };
        if (ended, outcome) == (XaOutcome::Unknown, Outcome::Committed) {
            // After a failover the agent has more evidence.
            return Err(NotAnswered::unavailable(format!("{} is no longer prepared: its agent settles it", self.gid)));
        }
        settlement_from_evidence(self.gid.0, outcome, ended)
    }
}

#[tonic::async_trait]
impl<D: Driver> LocalBranch for SessionBranch<D> {
    async fn prepare(&self, _: BranchId) -> Result<Voted, NotAnswered> {
        self.vote(&mut *self.state.lock().await).await
    }

    fn payload(&self) -> Option<Bytes> {
        self.evidence.get().copied().map(Evidence::to_bytes)
    }

    fn is_in_use(&self) -> bool {
        self.state.try_lock().is_err()
    }

    async fn abandon(&self, _: BranchId) -> bool {
        let state = &mut *self.state.lock().await;
        let was_open = state.stage == BranchStage::Open;
        if was_open {
            state.set_stage(BranchStage::Unknown);
            self.roll_back(state).await;
        }
        was_open
    }

    async fn end_read_only(&self, outcome: Outcome) {
        let state = &mut *self.state.lock().await;
        if state.stage != BranchStage::ReadOnly {
            return;
        }
        state.set_stage(BranchStage::Unknown);
        match state.connection.run(sql_verb(outcome)).await {
            Ok(()) => state.set_stage(BranchStage::Detached),
            Err(error) => tracing::warn!(
                branch = %self.gid, %outcome, error = with_causes(&error),
                "lost a branch that had written nothing, and its notifications with it"
            ),
        }
    }

    fn conflict_code(&self, error: &(dyn std::error::Error + 'static)) -> Option<String> {
        let code = D::downcast(error)?.state;
        (["40001", "40P01", "55P03"].contains(&code.as_str()) || ends_session(&code)).then_some(code)
    }

    fn is_cancel(&self, error: &(dyn std::error::Error + 'static)) -> bool {
        D::downcast(error).is_some_and(|error| error.state == QUERY_CANCELED)
    }

    fn remedy(&self, error: &(dyn std::error::Error + 'static)) -> Option<&'static str> {
        let is_late = D::downcast(error)?.state == ACTIVE_TRANSACTION;
        (is_late && self.database.guards_commit).then_some(guard::LATE_SETTING)
    }

    fn frees_connection_at_prepare(&self) -> bool {
        true
    }

    async fn discard_connection(&self) {
        let connection = &mut self.state.lock().await.connection;
        connection.set_reusable(false);
        connection.give_up();
    }

    fn may_be_committed(&self) -> bool {
        self.is_intact.get() == Some(&false)
    }

    fn doubt(&self) -> Option<&'static str> {
        self.is_intact.get().map_or(Some(UNCHECKED), |is_intact| (!is_intact).then_some(ENDED))
    }

    /// Settles a branch that is no longer prepared as the resource's agent does.
    async fn settle(&self, branch: BranchId, outcome: Outcome) -> Result<Settled, NotAnswered> {
        if outcome == Outcome::Aborted && self.abandon(branch).await {
            return Ok(Settled::DONE);
        }
        let state = &mut *self.state.lock().await;
        let own = &mut state.connection;
        let mut is_broken = false;
        if own.is_reusable() {
            let finished = roles::finish(own, self.gid, outcome, &self.database.has_roles).await;
            let settled = self.settlement(own, finished, outcome, &mut is_broken).await;
            if is_broken {
                own.set_reusable(false);
            }
            match settled {
                // The connection broke: use another one at once.
                Err(_) if !own.is_reusable() => {}
                settled => return settled,
            }
        }
        if state.stage == BranchStage::Unknown {
            // PREPARE may still wait for a lock there. `pg_xact_status` will show the result.
            drop(timeout(CALL_TIMEOUT / 5, own.cancel()).await);
        }
        own.give_up();
        // Not from the pool: it counts the broken connection as long as the session exists, and may have no other if
        // all of them broke at once.
        let unreachable = |source: Option<D::Error>| NotAnswered::Unavailable {
            what: format!("{}: no connection to settle {}", self.database.resource, self.gid),
            source: source.map(Into::into),
        };
        let another =
            timeout(CALL_TIMEOUT, self.database.driver.connect_spare()).await.map_err(|_| unreachable(None))?;
        let mut another = another.map_err(|error| unreachable(Some(error)))?;
        let finished = finish_prepared(&mut another, self.gid, outcome).await;
        self.settlement(&mut another, finished, outcome, &mut is_broken).await
    }
}

impl<D: Driver> fmt::Debug for SessionBranch<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionBranch")
            .field("gid", &self.gid)
            .field("evidence", &self.evidence)
            .finish_non_exhaustive()
    }
}
