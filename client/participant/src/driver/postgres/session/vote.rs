//! The checks at the end of a branch's work, and its PREPARE TRANSACTION.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use verdict_client::with_causes;
use verdict_types::Reason;

use super::{BranchStage, BranchState, ENDED, SessionBranch};
use crate::{
    NotAnswered, Voted,
    driver::{
        Connection as _, DriverError, Row,
        postgres::{
            Driver, Pooled as _,
            errors::{INVALID_CURSOR_NAME, NO_ACTIVE_TRANSACTION, has_rolled_back, has_state, is_lost, unavailable},
            evidence::Evidence,
            mark::{self, MARK},
            roles::{self, IS_LOGIN_ROLE},
            server::{STARTED, Server, UNDO, is_wrong_assumption},
            statements::POSITION,
            turns::Turn,
        },
    },
    xa::LocationError,
};

/// A write to a foreign table takes no transaction number. This assigns one then, so that the branch is prepared, which
/// PostgreSQL refuses. Reading `pg_locks` is costly.
const NUMBER_OF_FOREIGN_WRITER: &str = "SELECT pg_current_xact_id() WHERE EXISTS (SELECT FROM pg_foreign_table) \
    AND EXISTS (SELECT FROM pg_locks JOIN pg_foreign_table ON ftrelid = relation \
    WHERE pid = pg_backend_pid() AND mode NOT IN ('AccessShareLock', 'RowShareLock'))";
/// Fails outside a block and in a failed one. PREPARE TRANSACTION would succeed there, and prepare nothing.
const IN_SOUND_BLOCK: &str = "SAVEPOINT verdict";

/// The agent reads this in `pg_stat_activity`, which cuts a long message.
const ANNOUNCEMENT: &str = "/* ends with PREPARE TRANSACTION */ ";
const MAY_HAVE_TRIGGERS: &str =
    "pg_current_xact_id_if_assigned() IS NOT NULL AND EXISTS (SELECT FROM pg_trigger WHERE tgdeferrable)";

/// A branch that has to be prepared.
struct Writer {
    evidence: Evidence,
    /// Whether its PREPARE may run deferred triggers, for which later branches have to wait.
    keeps_turn: bool,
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
    pub(super) async fn vote(&self, state: &mut BranchState<D>) -> Result<Voted, NotAnswered> {
        let turn = state.turn.take();
        state.set_stage(BranchStage::Unknown);
        if let Some(turn) = &turn {
            turn.wait().await;
        }
        let is_last = turn.as_ref().is_some_and(Turn::is_last);
        if state.connection.has_written()
            && is_last
            && let Some(server) = self.trusted_server()
            && let Some(voted) = self.check_and_prepare(state, &server).await?
        {
            return Ok(voted);
        }
        let checked = self.check(&mut state.connection, is_last).await;
        let _turn = turn.filter(|_| matches!(checked, Ok(Some(Writer { keeps_turn: true, .. }))));
        match checked {
            Ok(Some(Writer { evidence, .. })) => {
                self.evidence.get_or_init(|| evidence);
                let prepare = format!("{IN_SOUND_BLOCK}; PREPARE TRANSACTION '{}'", self.gid);
                let prepared = state.connection.run(&prepare).await;
                self.judge_prepare(state, prepared).await
            }
            Ok(None) => {
                state.set_stage(BranchStage::ReadOnly);
                Ok(Voted::READ_ONLY)
            }
            Err(obstacle) => Ok(self.refuse_for(state, obstacle).await),
        }
    }

    fn trusted_server(&self) -> Option<Arc<Server>> {
        self.database.server.lock().clone().filter(|server| self.database.locations.is_trusted(&server.location))
    }

    fn close_guard(&self, connection: &D::Pooled) -> String {
        connection.deferred_guard().unwrap_or(self.guard).close()
    }

    /// The guard is missing after CLOSE ALL, or in another transaction block. The mark shows which it is.
    async fn close_guard_before(&self, connection: &mut D::Pooled, query: &str) -> Result<Vec<Row>, D::Error> {
        let close = self.close_guard(connection);
        if close.is_empty() {
            return connection.rows(query).await;
        }
        match connection.rows(&format!("SAVEPOINT verdict_checks; {close}{query}")).await {
            Err(error) if has_state(&error, INVALID_CURSOR_NAME) => connection.rows(&format!("{UNDO}; {query}")).await,
            rows => rows,
        }
    }

    fn leave_role(&self) -> &'static str {
        if self.database.changes_roles.load(Relaxed) { roles::BEFORE_PREPARE } else { "" }
    }

    /// Takes one message. Returns `None` if an assumption was wrong, and nothing is prepared.
    async fn check_and_prepare(
        &self,
        state: &mut BranchState<D>,
        server: &Server,
    ) -> Result<Option<Voted>, NotAnswered> {
        let (leave_role, select) = (self.leave_role(), server.select_evidence());
        let close_guard = self.close_guard(&state.connection);
        let message = format!("{ANNOUNCEMENT}{leave_role}{select}; {close_guard}PREPARE TRANSACTION '{}'", self.gid);
        let (rows, prepared) = state.connection.rows_up_to_error(&message).await;
        let has_lost_guard = prepared.as_ref().is_err_and(|error| has_state(error, INVALID_CURSOR_NAME));
        if let Some(evidence) = rows.first().and_then(|row| row.parse(0)).filter(|_| !has_lost_guard) {
            self.is_intact.get_or_init(|| true);
            self.evidence.get_or_init(|| evidence);
            return self.judge_prepare(state, prepared).await.map(Some);
        }
        match prepared {
            Err(error) if has_state(&error, NO_ACTIVE_TRANSACTION) => Ok(None),
            Err(error) if has_lost_guard || is_wrong_assumption(&error) => match state.connection.run(UNDO).await {
                Ok(()) => Ok(None),
                Err(error) => Ok(Some(self.refuse(state, error).await)),
            },
            Err(error) if !is_lost(&error) => Ok(Some(self.refuse(state, error).await)),
            Err(error) => Err(self.doubt_prepare(error)),
            Ok(()) => {
                Err(NotAnswered::unavailable(format!("{}: can't read the evidence of {}", self.resource(), self.gid)))
            }
        }
    }

    async fn judge_prepare(
        &self,
        state: &mut BranchState<D>,
        reply: Result<(), D::Error>,
    ) -> Result<Voted, NotAnswered> {
        match reply {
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
            Err(error) => Err(self.doubt_prepare(error)),
        }
    }

    fn doubt_prepare(&self, error: D::Error) -> NotAnswered {
        unavailable(format!("{}: it is unknown whether {} is prepared", self.resource(), self.gid), error)
    }

    /// Ends the application's work. Returns `None` if it has written nothing.
    async fn check(&self, connection: &mut D::Pooled, is_last: bool) -> Result<Option<Writer>, Obstacle<D::Error>> {
        let keeps_turn = if is_last { "false" } else { MAY_HAVE_TRIGGERS };
        let query = format!(
            "{}SELECT {MARK}, pg_current_xact_id_if_assigned(), {STARTED}, current_database(), {POSITION}, \
             {IS_LOGIN_ROLE}, {keeps_turn}",
            self.leave_role()
        );
        // Fails in a block in which a statement has failed.
        let reply = self.close_guard_before(connection, &query).await?;
        let column = |at| reply.first().and_then(|row| row.get(at));
        let is_intact = mark::is_same_block(connection, column(0).unwrap_or_default()).await?;
        if !self.is_intact.get_or_init(|| is_intact) {
            return Err(Obstacle::EndedByApplication);
        }
        if column(5) != Some("t") {
            self.database.changes_roles.store(true, Relaxed);
            connection.run(roles::BEFORE_PREPARE).await?;
        }
        let started = column(2).ok_or(Obstacle::Unreadable)?;
        let server = self.identify(connection, started, column(3).unwrap_or_default()).await?;
        self.database.locations.check(&server.location).await.map_err(Obstacle::Location)?;
        let number = match column(1) {
            Some(number) => Some(number.parse()),
            None => connection.rows(NUMBER_OF_FOREIGN_WRITER).await?.first().and_then(|row| row.get(0)).map(str::parse),
        };
        let number = number.transpose().map_err(|_| Obstacle::Unreadable)?;
        let stage = column(4).and_then(|stage| stage.parse().ok());
        let evidence =
            number.map(|xid8| Evidence { xid8, system: Some(server.system), timeline: server.timeline, stage });
        Ok(evidence.map(|evidence| Writer { evidence, keeps_turn: column(6) == Some("t") }))
    }

    /// The server of this connection, which started at `started`.
    async fn identify(
        &self,
        connection: &mut D::Pooled,
        started: &str,
        database: &str,
    ) -> Result<Arc<Server>, Obstacle<D::Error>> {
        let is_same = |known: &Arc<Server>| known.started == started && known.location.database == database;
        if let Some(known) = self.database.server.lock().clone().filter(is_same) {
            return Ok(known);
        }
        let server = Server::read(connection).await?;
        self.database.server.lock().clone_from(&server);
        server.ok_or(Obstacle::Unreadable)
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
}
