//! Points in MariaDB and MySQL: dumps, positions in the binary log, and its replay.
//!
//! Nothing here locks a table or the server. Such a lock would wait for a statement that waits for a paused commit.

mod capture;
mod dump_text;
mod feed;
mod log_files;
mod log_text;
mod marks;
mod overlap;
mod privileges;
mod replay;
mod restore;
mod seam;

use std::path::{Path, PathBuf};

use mysql_async::{Conn, Row, prelude::Queryable as _};
use tokio::process::Command;
use verdict_connect::mysql::Connector;

pub(super) use self::{
    capture::Capture,
    replay::{Replay, ReplayRequest},
    restore::{plan_load, plan_rollback},
};
use super::{
    database::Database,
    error::{Context as _, Result, failed},
    manifest::Position,
    programs,
};

const CONNECTION_OPTIONS: [&str; 12] =
    ["--host", "-h", "--port", "-P", "--socket", "-S", "--user", "-u", "--password", "-p", "--force", "-f"];

#[derive(Clone, Copy, Debug)]
enum Program {
    Client,
    Dump,
    Binlog,
}

/// A session, and what the client programs need to reach the same server.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) database: Database,
    connector: Connector,
    session: Conn,
    /// The server's name for the database.
    schema: String,
    is_mariadb: bool,
}

impl Server {
    pub(super) async fn connect(database: &Database, connector: &Connector) -> Result<Self> {
        let mut session = connector.connect().await.context("cannot connect")?;
        session.query_drop("SET autocommit = 1").await.context("cannot set up a session")?;
        let row =
            session.query_first("SELECT IFNULL(DATABASE(), ''), VERSION()").await.context("cannot read its version")?;
        let (schema, version): (String, String) = row.ok_or_else(|| failed("it has no version"))?;
        let is_mariadb = version.contains("MariaDB");
        Ok(Self { database: database.clone(), connector: connector.clone(), session, schema, is_mariadb })
    }

    /// The server may have closed a session that was idle while a program ran.
    async fn reconnect(&mut self) -> Result<()> {
        *self = Self::connect(&self.database, &self.connector).await?;
        Ok(())
    }

    async fn binlog_format(&mut self) -> Result<String> {
        let format = self.session.query_first("SELECT @@GLOBAL.binlog_format").await;
        Ok(format.context("cannot read binlog_format")?.unwrap_or_default())
    }

    async fn read_position(&mut self) -> Result<Position> {
        let is_renamed = !self.is_mariadb && self.session.server_version() >= (8, 2, 0);
        let show = if is_renamed { "SHOW BINARY LOG STATUS" } else { "SHOW MASTER STATUS" };
        let row: Option<Row> =
            self.session.query_first(show).await.context("cannot read the position of the binary log")?;
        let position =
            row.and_then(|row| Some(Position { file: row.get_opt(0)?.ok()?, position: row.get_opt(1)?.ok()? }));
        position.ok_or_else(|| failed("the server shows no position of its binary log"))
    }

    /// MariaDB also installs its programs under MySQL's names.
    async fn find(&self, program: Program) -> Result<PathBuf> {
        let names = match program {
            Program::Client => ["mariadb", "mysql"],
            Program::Dump => ["mariadb-dump", "mysqldump"],
            Program::Binlog => ["mariadb-binlog", "mysqlbinlog"],
        };
        let (product, names) = if self.is_mariadb { ("MariaDB", &names[..]) } else { ("MySQL", &names[1..]) };
        let fits = |version: &str| (version.contains("-MariaDB") || version.contains(" Ver 3.")) == self.is_mariadb;
        programs::find(&self.database, names, &format!("{product}'s {}", names[0]), fits).await
    }

    /// The user's options follow the `defaults`. The password is in the environment, which other users cannot read.
    fn client_command(&self, program: &Path, defaults: &[&str]) -> Command {
        let mut command = programs::command(program, |name| name.starts_with("MYSQL_") || name == "MARIADB_HOST");
        command.arg("--no-defaults").args(self.connector.client_options(self.session.opts(), self.is_mariadb));
        command
            .args(["--default-character-set=utf8mb4", "--max-allowed-packet=1G"])
            .args(defaults)
            .args(&self.database.options);
        command.envs(self.session.opts().pass().map(|password| ("MYSQL_PWD", password)));
        command
    }
}

fn has_code(error: &mysql_async::Error, code: u16) -> bool {
    matches!(error, mysql_async::Error::Server(error) if error.code == code)
}

/// Grants name `shop.*`, and are no data.
fn names_table_of(line: &str, schema: &str) -> bool {
    line.match_indices(schema).any(|(at, _)| {
        let table = line[at + schema.len()..].trim_start_matches('`').strip_prefix('.');
        !line[..at].ends_with(|it: char| it.is_alphanumeric() || "_@/.".contains(it))
            && table.is_some_and(|it| !it.starts_with('*'))
    })
}
