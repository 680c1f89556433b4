//! A branch in an application's session: a connection with an XA branch.
//!
//! ```text
//!   Open ── prepare: its row, XA END, XA PREPARE ──▶ Prepared ── XA COMMIT or XA ROLLBACK ──▶ Detached ──▶ to the pool
//!     └──────────────── no answer ──▶ Unknown ──▶ close the connection, settle the branch on another one
//! ```
//!
//! A read-only branch has nothing to prepare. It keeps its locks after XA END, and ends in one phase with the outcome.

use std::{
    fmt,
    ops::{Deref, DerefMut},
    sync::Arc,
};

use bytes::Bytes;
use mysql_async::{Conn, DriverError, Error, prelude::Queryable};
use tokio::{
    sync::{Mutex, MutexGuard},
    time::Instant,
};
use verdict_client::{LocalBranch, Transaction, with_causes};
use verdict_types::{BranchId, Outcome, Reason};

use super::{
    super::{MAX_DEAD_CONNECTIONS, xa::BranchName},
    Mysql, MysqlError,
    errors::{OUT_OF_RANGE, READ_ONLY_TRANSACTION, error_code, is_not_prepared, refusal, unavailable},
    location::locate_after,
    name::XaName,
    procedures,
    statements::last_rows,
};
use crate::{NotAnswered, Settled, Voted};

/// A session in which the application works on its branch. Once the session and its transaction are both dropped, the
/// connection returns to the pool, or is closed if it may not be clean.
#[derive(Clone, Debug)]
pub struct XaSession(Arc<SessionBranch>);

/// A session's connection, in its branch. Commit and rollback are refused until it is dropped.
pub struct XaConnection<'a>(MutexGuard<'a, BranchState>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AccessMode {
    ReadWrite,
    ReadOnly,
}

struct SessionBranch {
    database: Mysql,
    name: BranchName,
    xa_name: XaName,
    access: AccessMode,
    /// The connection's number on the server, from the handshake.
    connection: u32,
    begun: Instant,
    state: Mutex<BranchState>,
}

struct BranchState {
    /// `None` after it was closed.
    connection: Option<Conn>,
    stage: BranchStage,
    /// The session's count at the start of the branch.
    rollbacks_before: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BranchStage {
    /// The application works in the branch.
    Open,
    /// The connection can do nothing but end the branch.
    Prepared,
    /// It has voted READ_ONLY, and waits for the outcome.
    ReadOnly,
    /// The state of the connection is unknown.
    Unknown,
    /// The connection is no longer in the branch.
    Detached,
}

impl XaSession {
    pub(super) async fn begin(
        database: &Mysql,
        transaction: &mut Transaction,
        access: AccessMode,
    ) -> Result<Self, MysqlError> {
        let branch = transaction.next_branch();
        let name = BranchName { cluster: database.cluster, branch };
        let xa_name = XaName::new(database.resource(), name);
        let begin = match access {
            AccessMode::ReadWrite => format!("XA START {xa_name}; "),
            AccessMode::ReadOnly => format!("SET TRANSACTION READ ONLY; XA START {xa_name}; "),
        };
        let state = BranchState::begin(database, &begin).await?;
        // Add the branch only now: if beginning failed, the transaction can continue without it, or try again.
        transaction.add(database.resource().clone(), Bytes::new()).map_err(MysqlError::Enlist)?;
        let (connection, begun) = (state.connection.as_ref().map_or(0, Conn::id), Instant::now());
        let branch_session = Arc::new(SessionBranch {
            database: database.clone(),
            name,
            xa_name,
            access,
            connection,
            begun,
            state: Mutex::new(state),
        });
        transaction
            .drive_locally(branch.number, Arc::clone(&branch_session) as Arc<dyn LocalBranch>)
            .map_err(MysqlError::Enlist)?;
        Ok(Self(branch_session))
    }

    /// Locks the connection for one user at a time. Leave its branch open: commit ends it.
    ///
    /// # Errors
    /// [`MysqlError::SessionEnded`] after commit or rollback was requested.
    pub async fn connection(&self) -> Result<XaConnection<'_>, MysqlError> {
        let state = self.0.state.lock().await;
        if state.stage == BranchStage::Open && state.connection.is_some() {
            return Ok(XaConnection(state));
        }
        Err(MysqlError::SessionEnded { resource: self.0.database.resource().clone() })
    }
}

impl BranchState {
    /// Takes a connection from the pool and runs the statements on it. The same packet reads where it leads.
    async fn begin(database: &Mysql, statements: &str) -> Result<Self, MysqlError> {
        let mut dead = 0;
        loop {
            let mut state = Self { connection: None, stage: BranchStage::Unknown, rollbacks_before: 0 };
            let connection = state.connection.insert(database.connect().await?);
            let count = database.rollbacks.first_read(connection);
            match locate_after(connection, &format!("{statements}{count}")).await {
                Ok((location, rows)) => {
                    database.check_location(&location).await?;
                    state.rollbacks_before = procedures::count(&rows);
                    state.stage = BranchStage::Open;
                    return Ok(state);
                }
                // The connection has died in the pool.
                Err(error) if error.is_fatal() && dead < MAX_DEAD_CONNECTIONS => dead += 1,
                Err(source) => {
                    return Err(MysqlError::Database { resource: database.resource().clone(), source });
                }
            }
        }
    }

    async fn run(&mut self, statement: &str) -> Result<(), Error> {
        self.connection()?.query_drop(statement).await
    }

    fn connection(&mut self) -> Result<&mut Conn, Error> {
        self.connection.as_mut().ok_or_else(|| DriverError::ConnectionClosed.into())
    }

    /// Runs the statements in one packet, up to the first that fails. Returns false if the last answer is missing: if
    /// the application cancelled a statement, the driver is one answer behind and has read that of an earlier
    /// statement.
    async fn run_all(&mut self, statements: &str) -> Result<bool, Error> {
        const DONE: &str = "verdict: done";
        let mut rows = last_rows(self.connection()?, format!("{statements}; SELECT '{DONE}'")).await?;
        let last = rows.pop().and_then(|mut row| row.take_opt::<String, _>(0)?.ok());
        Ok(last.is_some_and(|text| text == DONE))
    }

    /// Closes the connection. The server then rolls back a branch that is not prepared.
    async fn close(&mut self) {
        self.stage = BranchStage::Unknown;
        if let Some(connection) = self.connection.take() {
            close(connection).await;
        }
    }
}

/// An error means that it is broken already.
async fn close(connection: Conn) {
    drop(connection.disconnect().await);
}

impl SessionBranch {
    /// For a branch that may have written, the check of its rollbacks, its row, XA END and XA PREPARE go in one packet;
    /// the server runs it up to the first statement that fails.
    async fn prepare_xa(&self, state: &mut BranchState) -> Result<Voted, NotAnswered> {
        let Self { xa_name: name, .. } = self;
        if self.access == AccessMode::ReadWrite {
            let (check, insert) = (procedures::check(state.rollbacks_before), self.database.table.insert(name));
            let prepared = state.run_all(&format!("{check}; {insert}; XA END {name}; XA PREPARE {name}")).await;
            match prepared.as_ref().err().and_then(error_code) {
                Some(READ_ONLY_TRANSACTION) => {}
                Some(OUT_OF_RANGE) => {
                    self.roll_back(state).await;
                    self.database.rollbacks.distrust_resets();
                    let text = format!("{}: {}", self.database.resource(), procedures::REASON);
                    return Ok(Voted::refused(Reason::refused(text, "25000", false)));
                }
                _ => return self.vote(state, prepared, BranchStage::Prepared).await,
            }
        }
        let ended = state.run_all(&format!("XA END {name}")).await;
        self.vote(state, ended, BranchStage::ReadOnly).await
    }

    /// `next` is the stage if the statements have succeeded.
    async fn vote(
        &self,
        state: &mut BranchState,
        result: Result<bool, Error>,
        next: BranchStage,
    ) -> Result<Voted, NotAnswered> {
        match result {
            Ok(true) => {
                state.stage = next;
                Ok(if next == BranchStage::Prepared { Voted::PREPARED } else { Voted::READ_ONLY })
            }
            Ok(false) => {
                state.close().await;
                let what =
                    format!("{}: the connection returned the answer of another statement", self.database.resource());
                Err(NotAnswered::unavailable(what))
            }
            Err(Error::Server(error)) if self.roll_back(state).await => Ok(refusal(self.database.resource(), error)),
            Err(error) => {
                state.close().await;
                let what = format!("{}: it is unknown whether {} is prepared", self.database.resource(), self.name);
                Err(unavailable(what, error))
            }
        }
    }

    /// Rolls back. If that fails, closes the connection, which also rolls back unless the branch is prepared, and
    /// returns false.
    async fn roll_back(&self, state: &mut BranchState) -> bool {
        let name = &self.xa_name;
        // Fails in a branch that a deadlock has ended.
        drop(state.run(&format!("XA END {name}")).await);
        let result = state.run_all(&format!("XA ROLLBACK {name}")).await;
        let is_rolled_back = result.is_ok_and(|is_complete| is_complete);
        if is_rolled_back {
            state.stage = BranchStage::Detached;
        } else {
            state.close().await;
        }
        is_rolled_back
    }

    /// Commits or rolls back a prepared branch in its own session. Returns false if this did not work: the caller must
    /// use another connection.
    async fn finish(&self, state: &mut BranchState, outcome: Outcome) -> Result<bool, NotAnswered> {
        let statement = self.xa_name.end_statement(outcome);
        state.stage = BranchStage::Unknown;
        match state.run(&statement).await {
            Ok(()) => {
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
impl LocalBranch for SessionBranch {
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

    /// The connection's number, for operators. The agent reads it from the branch's row.
    fn payload(&self) -> Option<Bytes> {
        (self.access == AccessMode::ReadWrite).then(|| self.connection.to_string().into())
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
                self.database.server().kill_own_session(self.connection, self.begun).await?;
            }
            // The branch was settled before, but the answer got lost.
            (BranchStage::Detached, _) => {}
        }
        drop(state);
        self.database.settle(self.name, outcome).await
    }
}

/// A connection that may not be clean does not return to the pool.
impl Drop for BranchState {
    fn drop(&mut self) {
        if self.stage != BranchStage::Detached
            && let Some(connection) = self.connection.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            // The server rolls back the branch unless it is prepared.
            drop(runtime.spawn(close(connection)));
        }
    }
}

impl Deref for XaConnection<'_> {
    type Target = Conn;

    fn deref(&self) -> &Conn {
        self.0.connection.as_ref().expect("there is a connection as long as the session works")
    }
}

impl DerefMut for XaConnection<'_> {
    fn deref_mut(&mut self) -> &mut Conn {
        self.0.connection.as_mut().expect("there is a connection as long as the session works")
    }
}

/// `Conn` would show its password.
impl fmt::Debug for XaConnection<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("XaConnection").finish_non_exhaustive()
    }
}

impl fmt::Debug for SessionBranch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, access, connection, .. } = self;
        f.debug_struct("SessionBranch")
            .field("name", name)
            .field("access", access)
            .field("connection", connection)
            .finish_non_exhaustive()
    }
}
