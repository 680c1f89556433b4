//! A branch in an application's session: a connection with an open PostgreSQL transaction.
//!
//! ```text
//!   Open ── prepare ──▶ Unknown ── confirmed, and its transaction is prepared ──▶ Detached ── settle on this connection
//!     │                    └── no answer ── settle on another connection
//!     ├── prepare, nothing written ──▶ ReadOnly ── COMMIT or ROLLBACK, with the outcome
//!     └── rollback ── ROLLBACK, or close the connection
//! ```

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
use verdict_types::{BranchId, Outcome, Reason, ResourceName, Xid};

use super::{
    Driver, Pooled, Problem, ProblemOf, Resource,
    errors::{QUERY_CANCELED, ends_session, has_rolled_back, is_lost, unavailable},
    evidence::Evidence,
    gid::Gid,
    mark::{self, MARK},
    roles, session_name,
    statements::{CALL_TIMEOUT, POSITION, SERVER, SYSTEM, TIMELINE, finish_failed, finish_prepared, read_outcome},
    turns::Turn,
};
use crate::{
    MAX_DEAD_CONNECTIONS, NotAnswered, Settled, Voted,
    driver::{Connection, DriverError},
    xa::{
        BranchName, Finished, Location, LocationError, XaOutcome, settlement_after_finish, settlement_from_evidence,
        sql_verb,
    },
};

pub struct SessionBranch<D: Driver> {
    database: Resource<D>,
    gid: Gid,
    /// Set when the branch prepares, if it has written anything.
    evidence: OnceLock<Evidence>,
    /// Whether the cluster reads the position in the evidence.
    names_position: bool,
    /// Whether the application has left the transaction open. Not set until the session has shown it.
    is_intact: OnceLock<bool>,
    state: Mutex<BranchState<D>>,
}

struct BranchState<D: Driver> {
    connection: D::Pooled,
    stage: BranchStage,
    /// Only while it is open.
    turn: Option<Turn>,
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
/// COMMIT runs the query of this cursor, which fails.
const GUARD: &str =
    "DECLARE verdict_guard CURSOR WITH HOLD FOR SELECT current_setting('the application must not end the transaction')";
/// A write to a foreign table takes no transaction number. This assigns one then, so that the branch is prepared, which
/// PostgreSQL refuses. Reading `pg_locks` is costly.
const NUMBER_OF_FOREIGN_WRITER: &str = "SELECT pg_current_xact_id() WHERE EXISTS (SELECT FROM pg_foreign_table) \
    AND EXISTS (SELECT FROM pg_locks JOIN pg_foreign_table ON ftrelid = relation \
    WHERE pid = pg_backend_pid() AND mode NOT IN ('AccessShareLock', 'RowShareLock'))";
/// Fails outside a block and in a failed one. PREPARE TRANSACTION would succeed there, and prepare nothing.
const IN_SOUND_BLOCK: &str = "SAVEPOINT verdict";
/// When the server process started, in microseconds.
const STARTED: &str = "(extract(epoch FROM pg_postmaster_start_time()) * 1000000)::int8";

/// A server process that accepts writes. Its system and timeline never change, and cost more to read than its start.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    started: i64,
    system: i64,
    timeline: u32,
    location: Arc<Location>,
}

/// Why a branch is refused before PREPARE TRANSACTION.
enum Obstacle<E> {
    Database(E),
    EndedByApplication,
    Location(LocationError),
    Unreadable,
}

impl<E: DriverError> From<E> for Obstacle<E> {
    fn from(error: E) -> Self {
        Self::Database(error)
    }
}

impl<D: Driver> SessionBranch<D> {
    pub async fn begin(database: &Resource<D>, transaction: &mut Transaction) -> Result<Arc<Self>, ProblemOf<D>> {
        let connection = Self::begin_block(database, database.locations.name_for(transaction)).await?;
        let branch = transaction.add(database.resource.clone(), Bytes::new()).map_err(Problem::Enlist)?;
        let gid = Gid(BranchName { cluster: database.cluster, branch });
        let state = Mutex::new(BranchState { connection, stage: BranchStage::Open, turn: Some(Turn::of(branch)) });
        let branch_session = Arc::new(SessionBranch {
            database: database.clone(),
            gid,
            evidence: OnceLock::new(),
            names_position: transaction.sends_origins(),
            is_intact: OnceLock::new(),
            state,
        });
        transaction
            .drive_locally(branch.number, Arc::clone(&branch_session) as Arc<dyn LocalBranch>)
            .map_err(Problem::Enlist)?;
        Ok(branch_session)
    }

    /// Takes a connection from the pool and begins a transaction block, with the name of `xid` if there is one.
    async fn begin_block(database: &Resource<D>, xid: Option<Xid>) -> Result<D::Pooled, ProblemOf<D>> {
        /// Each costs a timeout.
        const MAX_HUNG_CONNECTIONS: usize = 8;
        let (mut dead, mut hung) = (0, 0);
        let begin = &format!("{}; {}", mark::BEGIN, if database.guards_commit { GUARD } else { "" });
        loop {
            let mut connection = database.driver.take_for_application().await.map_err(Problem::Connect)?;
            let begun = async {
                Self::send_begin(database, &mut connection, begin, xid).await?;
                connection.enter_branch().await
            };
            match timeout(CALL_TIMEOUT / 5, begun).await {
                Ok(Ok(())) => return Ok(connection),
                // The connection has died in the pool.
                Ok(Err(error)) if is_lost(&error) && dead < MAX_DEAD_CONNECTIONS => dead += 1,
                Ok(Err(source)) => return Err(Problem::Database(source)),
                Err(_) if hung < MAX_HUNG_CONNECTIONS => hung += 1,
                Err(_) => return Err(Problem::Timeout),
            }
        }
    }

    /// The driver does not show a session's own name. So the packet assumes that of the last branch, and checks it.
    async fn send_begin(
        database: &Resource<D>,
        connection: &mut D::Pooled,
        begin: &str,
        xid: Option<Xid>,
    ) -> Result<(), D::Error> {
        let Some(xid) = xid else { return connection.run(begin).await };
        let set = |own: &str| session_name::set_statement(&session_name::compose(own, database.cluster, xid));
        let assumed = database.own_name.lock().clone();
        let rows = connection.rows(&format!("{begin}; SHOW application_name; {}", set(&assumed))).await?;
        let own = rows.first().and_then(|row| row.get(0)).unwrap_or_default();
        if own == assumed {
            return Ok(());
        }
        own.clone_into(&mut database.own_name.lock());
        connection.run(&set(own)).await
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

    fn refused(&self, text: &str, code: impl Into<String>, retryable: bool) -> Voted {
        Voted::refused(Reason::refused(format!("{}: {text}", self.database.resource), code, retryable))
    }

    /// The database has rejected PREPARE TRANSACTION, or a statement before it.
    async fn refuse(&self, state: &mut BranchState<D>, error: D::Error) -> Voted {
        self.roll_back(state).await;
        self.refusal(&error)
    }

    fn refusal(&self, error: &D::Error) -> Voted {
        if self.is_intact.get() == Some(&false) {
            return self.refused(ENDED, "25000", false);
        }
        let (code, text) =
            error.server_error().map_or_else(|| (String::new(), error.to_string()), |it| (it.state, it.message));
        // Deadlocks, lack of resources, and shutdowns: the same work may succeed in another transaction.
        let retryable =
            code.is_empty() || ["08", "25P03", "40", "53", "55P03", "57"].iter().any(|it| code.starts_with(it));
        self.refused(&text, code, retryable)
    }

    /// The server of this connection, which started at `started`.
    async fn identify(
        &self,
        connection: &mut D::Pooled,
        started: i64,
        database: &str,
    ) -> Result<Server, Obstacle<D::Error>> {
        let is_same = |known: &Server| known.started == started && known.location.database == database;
        if let Some(known) = self.database.server.lock().clone().filter(is_same) {
            return Ok(known);
        }
        let rows = connection.rows(&format!("SELECT {SYSTEM}, {TIMELINE}, {SERVER}")).await?;
        let server = rows.first().and_then(|row| {
            let (database, server) = (database.to_owned(), row.get(2)?.to_owned());
            let location = Arc::new(Location { database, server, ignores_case: false });
            Some(Server { started, system: row.get(0)?.parse().ok()?, timeline: row.get(1)?.parse().ok()?, location })
        });
        self.database.server.lock().clone_from(&server);
        server.ok_or(Obstacle::Unreadable)
    }

    /// Ends the application's work. Returns the evidence, if it has written anything.
    async fn finish_work(
        &self,
        connection: &mut D::Pooled,
        turn: Option<Turn>,
    ) -> Result<Option<Evidence>, Obstacle<D::Error>> {
        if let Some(turn) = &turn {
            turn.wait().await;
        }
        let own_role = roles::before_prepare::<D::Pooled>();
        let query = format!(
            "{own_role}; SELECT {MARK}, pg_current_xact_id_if_assigned(), {STARTED}, current_database(), {POSITION}"
        );
        // Fails in a block in which a statement has failed.
        let reply = connection.rows(&query).await?;
        let column = |at| reply.first().and_then(|row| row.get(at));
        let is_intact = mark::is_same_block(connection, column(0).unwrap_or_default()).await?;
        if !self.is_intact.get_or_init(|| is_intact) {
            return Err(Obstacle::EndedByApplication);
        }
        let started = column(2).and_then(|started| started.parse().ok()).ok_or(Obstacle::Unreadable)?;
        let server = self.identify(connection, started, column(3).unwrap_or_default()).await?;
        self.database.locations.check(&server.location).await.map_err(Obstacle::Location)?;
        if self.database.guards_commit {
            connection.run("CLOSE verdict_guard").await?;
        }
        let number = match column(1) {
            Some(number) => Some(number.parse()),
            None => connection.rows(NUMBER_OF_FOREIGN_WRITER).await?.first().and_then(|row| row.get(0)).map(str::parse),
        };
        let number = number.transpose().map_err(|_| Obstacle::Unreadable)?;
        let stage = column(4).filter(|_| self.names_position).and_then(|stage| stage.parse().ok());
        Ok(number.map(|xid8| Evidence { xid8, system: Some(server.system), timeline: server.timeline, stage }))
    }

    async fn refuse_for(&self, state: &mut BranchState<D>, obstacle: Obstacle<D::Error>) -> Voted {
        let voted = match obstacle {
            Obstacle::Database(error) => return self.refuse(state, error).await,
            Obstacle::EndedByApplication => self.refused(ENDED, "25000", false),
            Obstacle::Location(LocationError::Mismatch(text)) => self.refused(&text, "", false),
            Obstacle::Location(LocationError::Cluster(error)) => {
                self.refused(&format!("can't check the connection's database: {}", with_causes(&error)), "", true)
            }
            Obstacle::Unreadable => self.refused("can't read its transaction number", "", false),
        };
        self.roll_back(state).await;
        voted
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
        let state = &mut *self.state.lock().await;
        let turn = state.turn.take();
        state.set_stage(BranchStage::Unknown);
        let evidence = match self.finish_work(&mut state.connection, turn).await {
            Ok(Some(evidence)) => evidence,
            Ok(None) => {
                state.set_stage(BranchStage::ReadOnly);
                return Ok(Voted::READ_ONLY);
            }
            Err(obstacle) => return Ok(self.refuse_for(state, obstacle).await),
        };
        self.evidence.get_or_init(|| evidence);

        match state.connection.run(&format!("{IN_SOUND_BLOCK}; PREPARE TRANSACTION '{}'", self.gid)).await {
            Ok(()) => {
                state.set_stage(BranchStage::Detached);
                state.connection.mark_prepared();
                Ok(Voted::PREPARED)
            }
            Err(error) if has_rolled_back(&error) => {
                state.set_stage(BranchStage::Detached);
                Ok(self.refusal(&error))
            }
            Err(error) if !is_lost(&error) => Ok(self.refuse(state, error).await),
            Err(error) => Err(unavailable(
                format!("{}: it is unknown whether {} is prepared", self.database.resource, self.gid),
                error,
            )),
        }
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
