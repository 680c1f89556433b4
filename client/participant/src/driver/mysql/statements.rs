//! Statements about prepared branches and their sessions.

use verdict_client::NotAnswered;
use verdict_types::Outcome;

use super::{
    MysqlConnection,
    errors::{NO_SUCH_THREAD, error_code, is_not_prepared, unavailable},
    name::XaName,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum XaReply {
    Done,
    /// This session can't end such a branch, or the database has rolled it back.
    NotFound,
}

/// `NotFound` includes a branch that was rolled back before: its row shows that.
pub(crate) async fn end_branch<C: MysqlConnection>(
    connection: &mut C,
    name: &XaName,
    outcome: Outcome,
) -> Result<XaReply, NotAnswered> {
    let statement = name.end_statement(outcome);
    match connection.run(&statement).await {
        Ok(()) => Ok(XaReply::Done),
        Err(error) if error_code(&error).is_some_and(is_not_prepared) => Ok(XaReply::NotFound),
        Err(error) => Err(unavailable(format!("{statement} failed"), error)),
    }
}

/// The settings that decide whether another session may end a prepared branch.
pub(crate) struct EndingSettings {
    /// Whether the server releases a branch from its session when it is prepared. A server without the setting does not.
    pub(crate) detaches: bool,
    pub(crate) is_read_only: bool,
}

pub(crate) async fn ending_settings<C: MysqlConnection>(connection: &mut C) -> Result<EndingSettings, NotAnswered> {
    let rows =
        connection.rows("SHOW GLOBAL VARIABLES WHERE Variable_name IN ('xa_detach_on_prepare', 'read_only')").await;
    let rows = rows.map_err(|error| unavailable("can't read the server's settings", error))?;
    let is_on = |name| rows.iter().any(|row| row.get(0) == Some(name) && row.get(1) != Some("OFF"));
    Ok(EndingSettings { detaches: is_on("xa_detach_on_prepare"), is_read_only: is_on("read_only") })
}

/// Whether the server lists a session. It does until the session has released everything. Sessions of other users are
/// listed only for a user with the privilege `PROCESS`.
pub(crate) async fn is_connected<C: MysqlConnection>(connection: &mut C, id: u64) -> Result<bool, C::Error> {
    let look = format!("SELECT 1 FROM information_schema.PROCESSLIST WHERE ID = {id}");
    Ok(!connection.rows(&look).await?.is_empty())
}

/// Whether a session runs a statement, or has run one within the last second.
pub(crate) async fn is_active<C: MysqlConnection>(connection: &mut C, id: u64) -> Result<bool, C::Error> {
    let look =
        format!("SELECT 1 FROM information_schema.PROCESSLIST WHERE ID = {id} AND (COMMAND != 'Sleep' OR TIME < 1)");
    Ok(!connection.rows(&look).await?.is_empty())
}

/// The state of a session that prepares or ends the branch, if the server lists one. Drivers differ in how they
/// write hexadecimal literals.
pub(crate) async fn ending_state<C: MysqlConnection>(
    connection: &mut C,
    XaName { gtrid, bqual }: &XaName,
) -> Result<Option<String>, NotAnswered> {
    let look = format!(
        "SELECT COALESCE(STATE, '') FROM information_schema.PROCESSLIST WHERE ID != CONNECTION_ID() \
         AND UPPER(INFO) REGEXP 'XA (PREPARE|COMMIT|ROLLBACK) ..{gtrid}.{{3,5}}{bqual}'"
    );
    let rows = connection.rows(&look).await.map_err(|error| unavailable("can't list the server's sessions", error))?;
    Ok(rows.first().map(|row| row.parse(0).unwrap_or_default()))
}

/// Kills another session. Returns whether there was one: it may take some milliseconds to disappear.
pub(crate) async fn kill_session<C: MysqlConnection>(connection: &mut C, id: u64) -> Result<bool, NotAnswered> {
    match connection.run(&format!("KILL {id}")).await {
        Ok(()) => Ok(true),
        Err(error) if error_code(&error) == Some(NO_SUCH_THREAD) => Ok(false),
        Err(error) => Err(unavailable(format!("can't kill the hung connection {id}"), error)),
    }
}
