//! Starts a dump, and reads where it is in the binary log.
//!
//! MariaDB writes the position of its snapshot into the dump. MySQL has one only under a global lock, so its snapshot lies
//! between two positions: see [`super::marks`] and [`super::overlap`].

use std::{
    fs::File,
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    time::Duration,
};

use mysql_async::prelude::Queryable as _;
use tokio::{process::Command, time::sleep};
use verdict_connect::mysql::Connector;

use super::{CONNECTION_OPTIONS, Program, Server, marks::Marks, privileges};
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
/// Each attempt has a new session, so the program of an earlier one has a lower number.
const FIND_LOG_READER: &str =
    "SELECT 1 FROM information_schema.PROCESSLIST WHERE ID > CONNECTION_ID() AND INFO LIKE 'SELECT BINLOG_GTID_POS(%'";
const LOOK_AGAIN: Duration = Duration::from_millis(3);

#[derive(Debug)]
pub(in crate::point) struct Capture {
    server: Server,
    /// None if it has no binary log.
    server_id: Option<u64>,
    dump: Option<Dump>,
    running: Option<Running>,
    marks: Option<Marks>,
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
        let mut capture = Self { server, server_id: None, dump: None, running: None, marks: None };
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
                if has_log && !capture.server.is_mariadb {
                    capture.check_order_of_commits().await?;
                }
                let mut command = capture.dump_command(&dump, &["--where=0"]);
                capture.start_dump(&mut command).await?.wait().await?;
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
        match self.server_id {
            Some(_) => self.server.read_position().await.map(Some),
            None => Ok(None),
        }
    }

    async fn check_order_of_commits(&mut self) -> Result<()> {
        let read = self.server.session.query_first("SELECT @@binlog_order_commits").await;
        if read.context("cannot read its settings")? == Some(false) {
            return Err(failed("no replay could follow this dump: set binlog_order_commits = ON"));
        }
        Ok(())
    }

    /// Returns when the program has its snapshot.
    async fn start_dump(&mut self, command: &mut Command) -> Result<Running> {
        if self.server_id.is_none() {
            return Running::start(command)?.wait_for_snapshot().await;
        }
        if self.server.is_mariadb {
            return self.start_and_watch(command).await;
        }
        let marks = self.marks.insert(Marks::new()?);
        marks.add(&mut self.server).await?;
        let running = Running::start(command)?;
        while running.is_starting() {
            marks.add(&mut self.server).await?;
        }
        marks.end(&mut self.server).await?;
        running.wait_for_snapshot().await
    }

    /// After its snapshot, the program has the server read the log's whole current file, and reports nothing until then.
    /// So that query counts as its report. If it was another program's, `finish` finds the snapshot too late.
    async fn start_and_watch(&mut self, command: &mut Command) -> Result<Running> {
        let running = Running::start(command)?;
        while running.is_starting() {
            let found = self.server.session.query_first::<u8, _>(FIND_LOG_READER).await;
            if found.context("cannot list the sessions")?.is_some() {
                return Ok(running);
            }
            sleep(LOOK_AGAIN).await;
        }
        running.wait_for_snapshot().await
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
            self.running = Some(self.start_dump(&mut command).await?);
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
            if log.at > log.snapshot_between[1] {
                return Err(failed("the dump has taken its snapshot after the pause: run the command again"));
            }
            log.snapshot_between[1] = log.at.clone();
        }
        if let (Product::Mysql { binary_log: Some(log) }, Some(marks)) = (product, &self.marks)
            && let Some(between) = marks.locate_snapshot(&dump.file)?
        {
            log.at = between[0].clone();
            log.snapshot_between = between;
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
