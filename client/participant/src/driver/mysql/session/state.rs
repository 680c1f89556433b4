//! The connection of a branch, and how far the branch has come on it.

use crate::{
    MAX_DEAD_CONNECTIONS,
    driver::{
        Connection as _, Row,
        mysql::{
            Driver, MysqlConnection as _, Problem, Resource,
            errors::{error_code, is_refused_row},
            kept_writes,
            location::locate_after,
            procedures,
        },
    },
};

pub(super) struct BranchState<D: Driver> {
    /// `None` after it was closed.
    pub(super) connection: Option<D::Connection>,
    pub(super) stage: BranchStage,
    /// The session's count at the start of the branch.
    pub(super) rollbacks_before: u64,
    /// Whether the row was written at the start.
    pub(super) has_row: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BranchStage {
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

impl<D: Driver> BranchState<D> {
    /// Takes a connection from the pool and runs the statements on it. The same packet reads where it leads.
    /// Also returns the connection's number and its server.
    pub(super) async fn begin(
        database: &Resource<D>,
        statements: &str,
        row: &str,
    ) -> Result<(Self, u32, String), Problem<D::Error>> {
        let mut dead = 0;
        loop {
            let mut state =
                Self { connection: None, stage: BranchStage::Unknown, rollbacks_before: 0, has_row: !row.is_empty() };
            let connection = state.connection.insert(database.driver.take().await.map_err(Problem::Connect)?);
            let read_id = if connection.session_id().is_some() { "" } else { "SELECT CONNECTION_ID(); " };
            let reads = &format!("{}{read_id}", database.rollbacks.first_read(connection));
            let mut begun = locate_after(connection, &format!("{statements}{row}{reads}")).await;
            // The row may be refused, as in a read-only session. Then it is left to the prepare, which judges that.
            if state.has_row && begun.as_ref().is_err_and(is_refused_row) {
                state.has_row = false;
                begun = locate_after(connection, reads).await;
            }
            match begun {
                Ok((location, rows)) => {
                    database.locations.check(&location).await?;
                    connection.enter_branch().await.map_err(Problem::Database)?;
                    let id = connection.session_id().or_else(|| rows.last()?.parse(0)).unwrap_or(0);
                    state.rollbacks_before = procedures::count(&rows);
                    state.stage = BranchStage::Open;
                    return Ok((state, id, location.server));
                }
                // The connection has died in the pool.
                Err(error) if error_code(&error).is_none() && dead < MAX_DEAD_CONNECTIONS => dead += 1,
                Err(source) => return Err(Problem::Database(source)),
            }
        }
    }

    pub(super) async fn run(&mut self, statement: &str) -> Result<(), D::Error> {
        self.connection()?.run(statement).await
    }

    pub(super) async fn has_rollback_warning(&mut self) -> bool {
        let Some(connection) = &mut self.connection else { return false };
        kept_writes::has_warning(connection).await
    }

    fn connection(&mut self) -> Result<&mut D::Connection, D::Error> {
        self.connection.as_mut().ok_or_else(D::closed_error)
    }

    /// Runs the statements in one packet, up to the first that fails. Returns false if the last answer is missing: if
    /// the application cancelled a statement, the driver is one answer behind and has read that of an earlier
    /// statement.
    pub(super) async fn run_all(&mut self, statements: &str) -> Result<bool, D::Error> {
        Ok(self.query_all(statements).await?.is_some())
    }

    /// As [`Self::run_all`], and returns the rows.
    pub(super) async fn query_all(&mut self, statements: &str) -> Result<Option<Vec<Row>>, D::Error> {
        const DONE: &str = "verdict: done";
        let rows = self.connection()?.rows(&format!("{statements}; SELECT '{DONE}'")).await?;
        Ok((rows.last().and_then(|row| row.get(0)) == Some(DONE)).then_some(rows))
    }

    /// Closes the connection. The server then rolls back a branch that is not prepared.
    pub(super) async fn close(&mut self) {
        self.stage = BranchStage::Unknown;
        if let Some(connection) = self.connection.take() {
            connection.close_session().await;
        }
    }
}

/// A connection that may not be clean does not return to the pool.
impl<D: Driver> Drop for BranchState<D> {
    fn drop(&mut self) {
        let Some(connection) = self.connection.take() else { return };
        if self.stage == BranchStage::Detached {
            connection.release();
        } else if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            // The server rolls back the branch unless it is prepared.
            drop(runtime.spawn(connection.close_session()));
        }
    }
}
