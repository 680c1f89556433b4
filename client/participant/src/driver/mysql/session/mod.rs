//! A branch in an application's session: a connection with an XA branch.
//!
//! ```text
//!   Open ── prepare: its row, XA END, XA PREPARE ──▶ Prepared ── XA COMMIT or XA ROLLBACK ──▶ Detached ──▶ to the pool
//!     └──────────────── no answer ──▶ Unknown ──▶ close the connection, settle the branch on another one
//! ```
//!
//! A branch that names itself for deadlock detection writes its row at the start.
//!
//! A read-only branch has nothing to prepare. It keeps its locks after XA END, and ends in one phase with the outcome.

mod state;

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use tokio::{
    sync::{MappedMutexGuard, Mutex, MutexGuard},
    time::Instant,
};
use verdict_client::{LocalBranch, Transaction, with_causes};
use verdict_types::{BranchId, Outcome, Reason, ResourceName};

use self::state::{BranchStage, BranchState};
use super::{
    Driver, Problem, Resource,
    errors::{
        OUT_OF_RANGE, QUERY_INTERRUPTED, READ_ONLY_TRANSACTION, conflict_code, error_code, is_not_prepared, refusal,
        unavailable,
    },
    evidence::DETACHED,
    kept_writes,
    name::XaName,
    procedures,
    release::Release,
};
use crate::{NotAnswered, Settled, Voted, driver::DriverError as _, xa::BranchName};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessMode {
    ReadWrite,
    ReadOnly,
}

pub struct SessionBranch<D: Driver> {
    database: Resource<D>,
    name: BranchName,
    xa_name: XaName,
    access: AccessMode,
    /// The connection's number on the server.
    connection: u32,
    /// The server, which the vote names.
    server: String,
    begun: Instant,
    /// How the branch leaves its session at PREPARE, if it should and can.
    release: Option<Release>,
    /// Set if its rollback has left changes.
    damage: OnceLock<&'static str>,
    /// Whether the application may have run a statement with a ROLLBACK inside.
    may_hide_rollback: AtomicBool,
    state: Mutex<BranchState<D>>,
}

impl<D: Driver> SessionBranch<D> {
    pub async fn begin(
        database: &Resource<D>,
        transaction: &mut Transaction,
        access: AccessMode,
    ) -> Result<Arc<Self>, Problem<D::Error>> {
        let shared = transaction.shared_session::<Self>(&database.resource);
        if let Some(shared) = shared.filter(|it| it.access == AccessMode::ReadWrite || access == AccessMode::ReadOnly) {
            return Ok(shared);
        }
        if access == AccessMode::ReadWrite {
            database.create_table().await?;
        }
        let branch = transaction.next_branch();
        let name = BranchName { cluster: database.cluster, branch };
        let xa_name = XaName::new(&database.resource, name);
        let begin = match access {
            AccessMode::ReadWrite => format!("XA START {xa_name}; "),
            AccessMode::ReadOnly => format!("SET TRANSACTION READ ONLY; XA START {xa_name}; "),
        };
        let is_named = access == AccessMode::ReadWrite && database.locations.name_for(transaction).is_some();
        let row = if is_named { format!("{}; ", database.table.insert(&xa_name, true)) } else { String::new() };
        let (state, connection, server) =
            transaction.wait_for_pool(BranchState::begin(database, &begin, &row)).await.map_err(Problem::Enlist)??;
        // Add the branch only now: if beginning failed, the transaction can continue without it, or try again.
        transaction.add(database.resource.clone(), Bytes::new()).map_err(Problem::Enlist)?;
        let begun = Instant::now();
        let branch_session = Arc::new(SessionBranch {
            database: database.clone(),
            name,
            xa_name,
            access,
            connection,
            server,
            begun,
            release: database.release.filter(|_| transaction.is_called()),
            damage: OnceLock::new(),
            may_hide_rollback: AtomicBool::new(false),
            state: Mutex::new(state),
        });
        transaction
            .drive_locally(branch.number, Arc::clone(&branch_session) as Arc<dyn LocalBranch>)
            .map_err(Problem::Enlist)?;
        transaction.share_session(&database.resource, &branch_session);
        Ok(branch_session)
    }

    pub fn resource(&self) -> &ResourceName {
        &self.database.resource
    }

    /// `None` after commit or rollback was requested.
    pub async fn connection(&self) -> Option<MappedMutexGuard<'_, D::Connection>> {
        self.demand_rollback_check();
        self.watched_connection().await
    }

    pub(crate) fn demand_rollback_check(&self) {
        self.may_hide_rollback.store(true, Relaxed);
    }

    /// As [`Self::connection`], for a caller that calls [`Self::demand_rollback_check`] where it is due.
    pub(crate) async fn watched_connection(&self) -> Option<MappedMutexGuard<'_, D::Connection>> {
        let state = self.state.lock().await;
        MutexGuard::try_map(state, |state| state.connection.as_mut().filter(|_| state.stage == BranchStage::Open)).ok()
    }
}

impl<D: Driver> SessionBranch<D> {
    /// For a branch that may have written, the check of its rollbacks, its row, XA END and XA PREPARE go in one packet;
    /// the server runs it up to the first statement that fails.
    async fn prepare_xa(&self, state: &mut BranchState<D>) -> Result<Voted, NotAnswered> {
        let Self { xa_name: name, .. } = self;
        if self.access == AccessMode::ReadWrite {
            let check = if self.may_hide_rollback.load(Relaxed) {
                self.database.rollbacks.check(state.rollbacks_before)
            } else {
                String::new()
            };
            let insert = if state.has_row { String::new() } else { self.database.table.insert(name, false) + "; " };
            let end = match self.release {
                Some(release) => release.statements(&self.database.table, name),
                None => format!("XA END {name}; XA PREPARE {name}"),
            };
            let rows = state.query_all(&format!("{check}{insert}{end}")).await;
            if let (Some(_), Ok(Some(rows))) = (self.release, &rows) {
                return self.vote_released(state, Release::has_happened(rows)).await;
            }
            let prepared = rows.map(|rows| rows.is_some());
            match prepared.as_ref().err().and_then(error_code) {
                Some(READ_ONLY_TRANSACTION) => {}
                Some(OUT_OF_RANGE) => {
                    self.roll_back(state).await;
                    self.database.rollbacks.distrust_resets();
                    let text = format!("{}: {}", self.resource(), procedures::REASON);
                    return Ok(Voted::refused(Reason::refused(text, "25000", false)));
                }
                _ => return self.vote(state, prepared, BranchStage::Prepared).await,
            }
        }
        let ended = state.run_all(&format!("XA END {name}")).await;
        self.vote(state, ended, BranchStage::ReadOnly).await
    }

    /// A branch that has stayed with its session must not reach the pool: a reset would lose its commit.
    async fn vote_released(&self, state: &mut BranchState<D>, is_released: bool) -> Result<Voted, NotAnswered> {
        if is_released {
            state.stage = BranchStage::Detached;
            return Ok(Voted::PREPARED);
        }
        if !self.finish(state, Outcome::Aborted).await? {
            return Err(NotAnswered::unavailable(format!("{}: {} may be prepared", self.resource(), self.name)));
        }
        let text = format!("{}: the server has not released a prepared branch from its session", self.resource());
        Ok(Voted::refused(Reason::refused(text, "", false)))
    }

    /// `next` is the stage if the statements have succeeded.
    async fn vote(
        &self,
        state: &mut BranchState<D>,
        result: Result<bool, D::Error>,
        next: BranchStage,
    ) -> Result<Voted, NotAnswered> {
        match result {
            Ok(true) => {
                state.stage = next;
                Ok(if next == BranchStage::Prepared { Voted::PREPARED } else { Voted::READ_ONLY })
            }
            Ok(false) => {
                state.close().await;
                let what = format!("{}: the connection returned the answer of another statement", self.resource());
                Err(NotAnswered::unavailable(what))
            }
            Err(error) => {
                if let Some(error) = error.server_error()
                    && self.roll_back(state).await
                {
                    return Ok(refusal(self.resource(), error));
                }
                state.close().await;
                let what = format!("{}: it is unknown whether {} is prepared", self.resource(), self.name);
                Err(unavailable(what, error))
            }
        }
    }

    /// Rolls back. If that fails, closes the connection, which also rolls back unless the branch is prepared, and
    /// returns false.
    async fn roll_back(&self, state: &mut BranchState<D>) -> bool {
        let name = &self.xa_name;
        // The rollback of a deadlock's victim has its warning at the statement that failed.
        let was_warned = state.has_rollback_warning().await;
        // Fails in a branch that a deadlock has ended.
        drop(state.run(&format!("XA END {name}")).await);
        let Ok(Some(warnings)) = state.query_all(&format!("XA ROLLBACK {name}; SHOW WARNINGS")).await else {
            state.close().await;
            return false;
        };
        if was_warned || kept_writes::is_among(&warnings) {
            self.record_kept_writes(state).await;
        }
        state.stage = BranchStage::Detached;
        true
    }

    async fn record_kept_writes(&self, state: &mut BranchState<D>) {
        let Some(connection) = &mut state.connection else { return };
        if !kept_writes::is_only_temporary(connection).await {
            tracing::error!(branch = %self.name, resource = %self.resource(), "{}", kept_writes::REASON);
            self.damage.get_or_init(|| kept_writes::REASON);
        }
    }

    /// Commits or rolls back a prepared branch in its own session. Returns false if this did not work: the caller must
    /// use another connection.
    async fn finish(&self, state: &mut BranchState<D>, outcome: Outcome) -> Result<bool, NotAnswered> {
        let statement = self.xa_name.end_statement(outcome);
        state.stage = BranchStage::Unknown;
        match state.run(&statement).await {
            Ok(()) => {
                if outcome == Outcome::Aborted && state.has_rollback_warning().await {
                    self.record_kept_writes(state).await;
                }
                state.stage = BranchStage::Detached;
                Ok(true)
            }
            // The agent has ended the branch, or the driver has reconnected. Another connection can tell.
            Err(error) if error_code(&error).is_none_or(is_not_prepared) => {
                state.close().await;
                Ok(false)
            }
            Err(error) => {
                state.stage = BranchStage::Prepared;
                Err(unavailable(format!("{statement} failed"), error))
            }
        }
    }
}

#[tonic::async_trait]
impl<D: Driver> LocalBranch for SessionBranch<D> {
    async fn prepare(&self, _: BranchId) -> Result<Voted, NotAnswered> {
        let mut state = self.state.lock().await;
        state.stage = BranchStage::Unknown;
        self.prepare_xa(&mut state).await
    }

    async fn end_read_only(&self, outcome: Outcome) {
        let mut state = self.state.lock().await;
        if state.stage != BranchStage::ReadOnly {
            return;
        }
        state.stage = BranchStage::Unknown;
        let phase = if outcome == Outcome::Committed { " ONE PHASE" } else { "" };
        match state.run(&format!("{}{phase}", self.xa_name.end_statement(outcome))).await {
            Ok(()) => state.stage = BranchStage::Detached,
            Err(error) => {
                tracing::warn!(branch = %self.name, error = with_causes(&error), "lost a read-only branch");
                state.close().await;
            }
        }
    }

    /// The connection's number, for operators, and its server. The agent reads the number from the branch's row.
    fn payload(&self) -> Option<Bytes> {
        let session = if self.release.is_some() { DETACHED } else { self.connection.into() };
        (self.access == AccessMode::ReadWrite).then(|| format!("{session}@{}", self.server).into())
    }

    fn damage(&self) -> Option<&'static str> {
        self.damage.get().copied()
    }

    async fn discard_connection(&self) {
        self.state.lock().await.close().await;
    }

    fn conflict_code(&self, error: &(dyn std::error::Error + 'static)) -> Option<String> {
        conflict_code(&D::downcast(error)?)
    }

    fn is_cancel(&self, error: &(dyn std::error::Error + 'static)) -> bool {
        D::downcast(error).is_some_and(|error| error.code == QUERY_INTERRUPTED)
    }

    fn is_in_use(&self) -> bool {
        self.state.try_lock().is_err()
    }

    async fn abandon(&self, _: BranchId) -> bool {
        let mut state = self.state.lock().await;
        let was_open = state.stage == BranchStage::Open;
        if was_open {
            state.stage = BranchStage::Unknown;
            self.roll_back(&mut state).await;
        }
        was_open
    }

    async fn settle(&self, branch: BranchId, outcome: Outcome) -> Result<Settled, NotAnswered> {
        if outcome == Outcome::Aborted && self.abandon(branch).await {
            return Ok(Settled::DONE);
        }
        let mut state = self.state.lock().await;
        match (state.stage, outcome) {
            (BranchStage::Prepared, outcome) => {
                if self.finish(&mut state, outcome).await? {
                    return Ok(Settled::DONE);
                }
            }
            (BranchStage::Unknown | BranchStage::Open | BranchStage::ReadOnly, _) => {
                state.close().await;
                self.database.finisher().kill_own_session(self.connection, self.begun).await?;
            }
            // The branch was settled before, but the answer got lost.
            (BranchStage::Detached, _) => {}
        }
        drop(state);
        self.database.settle(self.name, outcome).await
    }
}

impl<D: Driver> fmt::Debug for SessionBranch<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, access, connection, .. } = self;
        f.debug_struct("SessionBranch")
            .field("name", name)
            .field("access", access)
            .field("connection", connection)
            .finish_non_exhaustive()
    }
}
