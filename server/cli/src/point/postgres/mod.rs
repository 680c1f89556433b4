//! Points in PostgreSQL: exported snapshots and restore points.

mod archive;
mod capture;
mod restore;

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _, path::Path, str::FromStr};

use tokio::process::Command;
use tokio_postgres::{Client, SimpleQueryMessage};
use verdict_connect::postgres::Connector;
use verdict_participant::postgres;

pub(super) use self::{
    capture::Capture,
    restore::{plan_load, plan_recovery},
};
use super::{
    database::Database,
    error::{Context as _, Result, failed, invalid},
    programs,
};

const CONNECTION_OPTIONS: [&str; 10] =
    ["--dbname", "-d", "--host", "-h", "--port", "-p", "--username", "-U", "--file", "-f"];

/// It sends only simple queries, which a pooler passes on.
#[derive(Debug)]
struct Session(Client);

impl Session {
    async fn open(connector: &Connector) -> Result<Self> {
        Ok(Self(connector.connect().await.context("cannot connect")?))
    }

    /// NULL becomes an empty text.
    async fn rows<const N: usize>(&self, sql: &str) -> Result<Vec<[String; N]>> {
        let messages = self.0.simple_query(sql).await.context("a statement has failed")?;
        let read = |message: &SimpleQueryMessage| match message {
            SimpleQueryMessage::Row(row) => Some(std::array::from_fn(|at| row.get(at).unwrap_or_default().to_owned())),
            _ => None,
        };
        Ok(messages.iter().filter_map(read).collect())
    }

    async fn row<const N: usize>(&self, sql: &str) -> Result<[String; N]> {
        self.rows(sql).await?.pop().ok_or_else(|| failed(format!("no row for {sql}")))
    }

    async fn run(&self, sql: &str) -> Result<()> {
        self.rows::<0>(sql).await.map(drop)
    }

    async fn is_true(&self, condition: &str) -> Result<bool> {
        Ok(self.row(&format!("SELECT {condition}")).await? == ["t"])
    }
}

/// The client programs change settings of their session, which a pooler would hand to the applications.
async fn refuse_pooler(database: &Database, connector: &Connector) -> Result<()> {
    let agent = postgres::Database::with_connector(database.name.clone(), connector.clone(), 1).map_err(invalid)?;
    if agent.is_behind_pooler().await.context("cannot connect")? {
        return Err(invalid(format!(
            "the connection leads through a pooler, whose other clients would fail with the settings that pg_dump and \
             pg_restore leave behind: name the server itself in --dsn-file {}=FILE",
            database.name
        )));
    }
    Ok(())
}

fn number<T: FromStr>(text: &str) -> Result<T> {
    text.parse().map_err(|_| failed(format!("the server has sent {text:?} for a number")))
}

/// The SQL for a time in microseconds since the epoch.
fn microseconds(time: &str) -> String {
    format!("(extract(epoch FROM {time}) * 1000000)::bigint")
}

/// The password is in the environment, which other users cannot read.
fn client_command(program: &Path, connector: &Connector) -> Result<Command> {
    let (connection, password) = connector.for_libpq().map_err(invalid)?;
    let mut command = programs::command(program, |name| name.starts_with("PG") && name != "PGOPTIONS");
    command.arg(format!("--dbname={connection}")).arg("--no-password");
    command.envs(password.map(|password| ("PGPASSWORD", OsString::from_vec(password))));
    Ok(command)
}

/// From the output of `--version`, such as `pg_dump (PostgreSQL) 15.4`.
fn major_version(printed: &str) -> Option<u32> {
    printed.split(|it: char| !it.is_ascii_digit()).find(|it| !it.is_empty())?.parse().ok()
}
