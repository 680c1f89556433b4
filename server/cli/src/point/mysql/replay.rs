//! Replays one database's part of the binary log after its dump.

use std::{collections::BTreeMap, ops::Range, path::Path, process::Stdio};

use mysql_async::prelude::Queryable as _;
use tokio::{
    io::{AsyncWriteExt as _, BufWriter},
    process::{ChildStdin, Command},
};
use verdict_protocol::ClusterId;

use super::{
    Program, Server,
    log_files::{LogFiles, Place},
    log_text::{Event, LogText, XaName},
    seam::{Seam, Search},
};
use crate::point::{
    error::{Context as _, Result, failed, invalid},
    manifest::{Entry, Product},
    programs::Running,
    report,
    restore::Branches,
};

#[derive(Debug)]
pub(in crate::point) struct Replay {
    cluster: ClusterId,
    files: LogFiles,
    seam: Seam,
    range: Range<Place>,
    /// The dump has no commit after this place.
    snapshot_end: Place,
    ends_at_point: bool,
}

impl Replay {
    /// From the dump `base` up to `point`, or else to the end of the files in `folder`.
    pub(in crate::point) async fn plan(
        server: &Server,
        cluster: ClusterId,
        folder: &Path,
        base: &Entry,
        point: Option<&Entry>,
    ) -> Result<Self> {
        let log = base.binary_log().ok_or_else(|| invalid("the server had no binary log at the time of the dump"))?;
        // Statements in the log may name the database.
        if server.schema != base.database || server.is_mariadb != matches!(base.product, Product::Mariadb { .. }) {
            return Err(invalid(format!("a replay needs the same product, and a database named {:?}", base.database)));
        }
        let files = LogFiles::list(server.find(Program::Binlog).await?, folder, &log.at)?;
        let snapshot = files.find(&log.snapshot_between[0])?..files.find(&log.snapshot_between[1])?;
        let end = match point.map(Entry::binary_log) {
            None => files.end(),
            Some(Some(later)) if later.server_id == log.server_id => files.find(&later.at)?,
            Some(_) => return Err(invalid("the dump and the point are from different servers: use a later dump")),
        };
        if end < snapshot.end {
            return Err(invalid("the dump is later than the point: use an earlier one"));
        }
        let (name, range, snapshot_end) = (&server.database.name, files.find(&log.at)?..end, snapshot.end);
        report(&format!("{name}: reading the binary log from {}", log.at));
        let search = Search {
            files: &files,
            schema: &server.schema,
            server_id: log.server_id,
            snapshot,
            replayed: range.clone(),
        };
        let seam = search.run().await?;
        if point.is_none() {
            report(&format!("{name}: {}", describe_end(&files.path(end.file), &seam)));
        }
        for Place { file, offset } in search.find_dropped_statements(&seam).await? {
            report(&format!(
                "{name}: warning: the statement at {}:{offset} names this database, and is left out because its session \
                 used another one",
                files.path(file).display()
            ));
        }
        Ok(Self { cluster, files, seam, range, snapshot_end, ends_at_point: point.is_some() })
    }

    /// The database has the dump.
    pub(super) async fn run(mut self, server: &mut Server, client: &mut Command) -> Result<Branches> {
        self.keep_only_missing(server).await?;
        self.warn_of_repeats(server).await?;
        let mut running = Running::start(client.stdin(Stdio::piped()))?;
        let input = BufWriter::with_capacity(1 << 16, running.child.stdin.take().expect("it is a pipe"));
        let sent = self.send_all(server, Feed { input, has_changes: false, prepared: BTreeMap::new() }).await;
        // If the client has failed, its error says more than the broken pipe.
        running.finish(&server.database.name).await?;
        sent
    }

    async fn send_all(&self, server: &mut Server, mut feed: Feed) -> Result<Branches> {
        // Otherwise a prepared branch would lock more rows than it did at first, and the one session would wait for ever.
        if server.binlog_format().await? != "STATEMENT" {
            feed.send_line(b"SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED;").await?;
        }
        let filter = format!("--database={}", server.schema);
        // MySQL would skip the transactions whose GTIDs it has seen before.
        let (usual, repeatable): (&[&str], &[&str]) = match server.is_mariadb {
            true => (&[&filter], &[&filter]),
            false => (&[&filter, "--skip-gtids"], &[&filter, "--skip-gtids", "--idempotent"]),
        };
        for (name, events) in &self.seam.maybe_missing {
            feed.send_events(&self.files, events, usual).await?;
            feed.end_branch("COMMIT", name).await?;
        }
        for events in self.seam.prepared.iter().chain([&(self.range.start..self.snapshot_end)]) {
            feed.send_events(&self.files, events, repeatable).await?;
        }
        for part in self.files.split(&(self.snapshot_end..self.range.end))? {
            report(&format!("{}: replaying {}", server.database.name, self.files.path(part.start.file).display()));
            feed.send_events(&self.files, &part, usual).await?;
        }
        let names: Vec<XaName> =
            feed.prepared.iter().filter(|(_, is_sent)| **is_sent).map(|(it, _)| it.clone()).collect();
        let rolled_back = if self.ends_at_point { names.len() } else { 0 };
        for name in &names[..rolled_back] {
            feed.end_branch("ROLLBACK", name).await?;
        }
        feed.input.flush().await.context("cannot write to the client")?;
        Ok(Branches { rolled_back, left_prepared: names.len() - rolled_back })
    }

    /// MariaDB logs XA COMMIT a moment before its snapshots show it. That matters for Java's commits without the cluster.
    async fn keep_only_missing(&mut self, server: &mut Server) -> Result<()> {
        for (name, events) in std::mem::take(&mut self.seam.maybe_missing) {
            if name.belongs_to(self.cluster, &server.database.name) {
                let find = "SELECT 1 FROM verdict_branches WHERE gtrid = ? AND bqual = ?";
                let row = server.session.exec_first::<u8, _, _>(find, (&name.gtrid, &name.bqual)).await;
                self.seam
                    .maybe_missing
                    .extend(row.context("cannot read verdict_branches")?.is_none().then_some((name, events)));
            }
        }
        Ok(())
    }

    /// Only a change of a row with a key can be applied twice.
    async fn warn_of_repeats(&self, server: &mut Server) -> Result<()> {
        let with_keys = "SELECT DISTINCT TABLE_NAME FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = DATABASE() AND COLUMN_KEY = 'PRI'";
        let quote =
            |table: String| Some(format!("`{}`.`{}`", server.schema.replace('`', "``"), table.replace('`', "``")));
        let with_keys = server.session.query_map(with_keys, quote).await.context("cannot list the tables")?;
        for change in self.seam.maybe_repeated.iter().filter(|change| !with_keys.contains(change)) {
            let what = change
                .as_ref()
                .map_or("statements".to_owned(), |it| format!("changes of {it}, which has no primary key,"));
            report(&format!(
                "{}: warning: {what} may be applied twice: see {} from {} to {}",
                server.database.name,
                self.files.path(self.range.start.file).display(),
                self.range.start.offset,
                self.snapshot_end.offset
            ));
        }
        Ok(())
    }
}

/// The files cannot show that they are the last ones, so the operator must see where they end.
fn describe_end(last_file: &Path, Seam { last_time, next_file, .. }: &Seam) -> String {
    let end = format!("the log ends in {}", last_file.display());
    let end = match (last_time.get(..2), last_time.get(2..4), last_time.get(4..)) {
        (Some(year), Some(month), Some(rest)) => format!("{end} at 20{year}-{month}-{rest}, local time"),
        _ => end,
    };
    match next_file {
        Some(next) => {
            format!("{end}. The server went on in {next}, which is not in the folder: its commits are left out")
        }
        None => end,
    }
}

/// The input of the client program.
#[derive(Debug)]
struct Feed {
    input: BufWriter<ChildStdin>,
    /// Whether the current branch changes this database.
    has_changes: bool,
    /// The prepared branches, each with whether its XA PREPARE was sent.
    prepared: BTreeMap<XaName, bool>,
}

impl Feed {
    async fn send_line(&mut self, line: &[u8]) -> Result<()> {
        self.input.write_all(line).await.context("cannot write to the client")?;
        self.input.write_all(b"\n").await.context("cannot write to the client")
    }

    async fn end_branch(&mut self, verb: &str, name: &XaName) -> Result<()> {
        self.prepared.remove(name).ok_or_else(|| failed(format!("the branch {name} was not replayed")))?;
        self.send_line(format!("XA {verb} {name};").as_bytes()).await
    }

    async fn send_events(&mut self, files: &LogFiles, range: &Range<Place>, options: &[&str]) -> Result<()> {
        for part in files.split(range)? {
            let (mut printed, mut text) = (files.print(&part, options)?, LogText::default());
            while let Some(line) = printed.next_line().await? {
                let replacement = text.read(&String::from_utf8_lossy(&line)).and_then(|event| self.observe(event));
                self.send_line(replacement.as_ref().map_or(&line, String::as_bytes)).await?;
            }
        }
        Ok(())
    }

    /// Returns a statement to send instead. The filter leaves the branches of other databases empty, and MariaDB refuses
    /// to commit an empty branch. Old GTIDs would be out of order in the server's own log.
    fn observe(&mut self, event: Event) -> Option<String> {
        match event {
            Event::OldGtid => return Some(String::new()),
            Event::XaStart => self.has_changes = false,
            Event::Rows(_) | Event::Statement => self.has_changes = true,
            Event::XaPrepare(name) => {
                self.prepared.insert(name.clone(), self.has_changes);
                return (!self.has_changes).then(|| format!("XA ROLLBACK {name}"));
            }
            Event::XaCommit(name) => return (self.prepared.remove(&name) == Some(false)).then(|| "DO 0".to_owned()),
            Event::XaRollback(name) => return (self.prepared.remove(&name) != Some(true)).then(|| "DO 0".to_owned()),
            Event::File { .. } | Event::Group | Event::Commit => {}
        }
        None
    }
}
