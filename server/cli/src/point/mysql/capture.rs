//! Starts a dump, and reads where it is in the binary log.
//!
//! MariaDB writes the position of its snapshot into the dump. MySQL has one only under a global lock, so its snapshot lies
//! between two positions, and a replay applies the events between them so that a repeat does no harm.

use std::{
    fs::File,
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
};

use mysql_async::{Row, prelude::Queryable as _};
use tokio::process::Command;
use verdict_connect::mysql::Connector;

use super::{CONNECTION_OPTIONS, Program, Server, has_code, privileges};
use crate::point::{
    database::Database,
    error::{Context as _, Result, failed, invalid},
    folder,
    manifest::{BinaryLog, Position, Product},
    pause::Source,
    programs::Running,
    report,
    take::Purpose,
};

/// They take a lock, leave the snapshot, or write another database's name or another file.
const REFUSED_OPTIONS: &str = "--all-databases -A --databases -B --result-file -r --tab -T --dir --xml -X \
    --lock-all-tables -x --lock-tables -l --skip-single-transaction --flush-logs -F --master-data --source-data \
    --delete-master-logs --delete-source-logs --dump-slave --dump-replica --set-gtid-purged";
const NO_SUCH_TABLE: u16 = 1146;

#[derive(Debug)]
pub(in crate::point) struct Capture {
    server: Server,
    /// None if it has no binary log.
    server_id: Option<u64>,
    dump: Option<Dump>,
    running: Option<Running>,
}

#[derive(Debug)]
struct Dump {
    program: PathBuf,
    file: PathBuf,
}

impl Capture {
    /// Tries all that it does during the pause, with a dump that has no data.
    pub(in crate::point) async fn open(
        database: &Database,
        connector: &Connector,
        purpose: Purpose<'_>,
    ) -> Result<Self> {
        let server = Server::connect(database, connector).await?;
        let mut capture = Self { server, server_id: None, dump: None, running: None };
        capture.read_server_id().await?;
        let has_log = capture.read_position().await?.is_some();
        match purpose {
            Purpose::Snapshots => return Err(invalid("only PostgreSQL can share a snapshot with another program")),
            Purpose::Logs if !has_log => return Err(failed("it has no binary log: start the server with log_bin")),
            Purpose::Logs => {}
            Purpose::Dumps { folder } => {
                database.refuse_options(&REFUSED_OPTIONS.split(' ').chain(CONNECTION_OPTIONS).collect::<Vec<_>>())?;
                let program = capture.server.find(Program::Dump).await?;
                let dump = Dump { program, file: folder.join(format!("{}.sql", database.name)) };
                privileges::check(&mut capture.server).await?;
                capture.wait_for_logged_commits().await?;
                let mut command = capture.dump_command(&dump, &["--where=0"]);
                Running::start(&mut command)?.wait_for_snapshot().await?.wait().await?;
                capture.dump = Some(dump);
            }
        }
        if has_log && capture.server.binlog_format().await? != "ROW" {
            report(&format!(
                "{}: note: set binlog_format = ROW if statements use several databases of this server",
                database.name
            ));
        }
        Ok(capture)
    }

    fn dump_command(&self, dump: &Dump, options: &[&str]) -> Command {
        // A view or a logged statement may call a routine.
        let mut command = self.server.client_command(&dump.program, &["--routines"]);
        command.args(options).args(["--single-transaction", "--no-tablespaces", "--verbose"]);
        command.args(if self.server.is_mariadb {
            self.server_id.map(|_| "--master-data=2")
        } else {
            Some("--set-gtid-purged=OFF")
        });
        command.arg("--result-file").arg(&dump.file).args(["--", &self.server.schema]);
        command
    }

    async fn read_server_id(&mut self) -> Result<()> {
        let read = self.server.session.query_first("SELECT @@server_id FROM DUAL WHERE @@log_bin").await;
        self.server_id = read.context("cannot read its settings")?;
        Ok(())
    }

    async fn read_position(&mut self) -> Result<Option<Position>> {
        if self.server_id.is_none() {
            return Ok(None);
        }
        let Server { session, is_mariadb, .. } = &mut self.server;
        let is_renamed = !*is_mariadb && session.server_version() >= (8, 2, 0);
        let read = session.query_first(if is_renamed { "SHOW BINARY LOG STATUS" } else { "SHOW MASTER STATUS" }).await;
        let row: Option<Row> = read.context("cannot read the position of the binary log")?;
        let position =
            row.and_then(|row| Some(Position { file: row.get_opt(0)?.ok()?, position: row.get_opt(1)?.ok()? }));
        position.map(Some).ok_or_else(|| failed("the server shows no position of its binary log"))
    }

    /// MySQL shows a position before the commits up to it are visible. They become visible in order, so this commits too.
    async fn wait_for_logged_commits(&mut self) -> Result<()> {
        if self.server.is_mariadb || self.server_id.is_none() {
            return Ok(());
        }
        let key = format!("X'{:064X}'", self.server.session.id());
        let insert = format!("INSERT INTO verdict_branches (gtrid, bqual, connection_id) VALUES ({key}, '', 0)");
        let delete = format!("DELETE FROM verdict_branches WHERE gtrid = {key} AND bqual = ''");
        for statement in ["BEGIN", &insert, &delete, "COMMIT"] {
            match self.server.session.query_drop(statement).await {
                // The database is still empty.
                Err(error) if has_code(&error, NO_SUCH_TABLE) => {}
                result => result.context("cannot insert and delete a row of verdict_branches")?,
            }
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Source for Capture {
    async fn connect(&mut self) -> Result<()> {
        // The program of an earlier attempt may still have the file open.
        self.dump_file().filter(|file| file.exists()).map(folder::remove).transpose()?;
        self.server.reconnect().await?;
        self.read_server_id().await
    }

    async fn capture(&mut self, _: &str) -> Result<Product> {
        let before = self.read_position().await?;
        let mut after = before.clone();
        if let Some(mut command) = self.dump.as_ref().map(|dump| self.dump_command(dump, &[])) {
            self.wait_for_logged_commits().await?;
            self.running = Some(Running::start(&mut command)?.wait_for_snapshot().await?);
            after = self.read_position().await?;
        }
        let binary_log = self.server_id.zip(before.zip(after)).map(|(server_id, (before, after))| BinaryLog {
            server_id,
            at: before.clone(),
            snapshot_between: [before, after],
        });
        Ok(if self.server.is_mariadb { Product::Mariadb { binary_log } } else { Product::Mysql { binary_log } })
    }

    fn discard(&mut self) {
        self.running = None;
    }

    async fn finish(&mut self, product: &mut Product) -> Result<()> {
        let Some((running, dump)) = self.running.take().zip(self.dump.as_ref()) else { return Ok(()) };
        running.finish(&self.server.database.name).await?;
        if let Product::Mariadb { binary_log: Some(log) } = product {
            log.at = position_in(&dump.file)?;
            log.snapshot_between[1] = log.at.clone();
        }
        Ok(())
    }

    fn dump_file(&self) -> Option<&Path> {
        self.dump.as_ref().map(|dump| dump.file.as_path())
    }
}

fn position_in(dump: &Path) -> Result<Position> {
    let parse = |line: String| {
        let (file, rest) =
            line.strip_prefix("-- CHANGE MASTER TO MASTER_LOG_FILE='")?.split_once("', MASTER_LOG_POS=")?;
        Some(Position { file: file.to_owned(), position: rest.strip_suffix(';')?.parse().ok()? })
    };
    let lines = BufReader::new(File::open(dump).context("cannot read the dump")?).lines();
    lines
        .map_while(std::io::Result::ok)
        .find_map(parse)
        .ok_or_else(|| failed("the dump has no position of the binary log"))
}
