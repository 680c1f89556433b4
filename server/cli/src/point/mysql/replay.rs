//! Replays one database's part of the binary log after its dump.

use std::{ops::Range, path::Path};

use mysql_async::prelude::Queryable as _;
use tokio::process::Command;
use verdict_protocol::ClusterId;

use super::{
    Program, Server, dump_text,
    feed::{Branching, Feed, Source},
    log_files::{LogFiles, Place},
    seam::{Branch, Seam, Search},
};
use crate::point::{
    error::{Context as _, Result, failed, invalid},
    manifest::{Entry, Product},
    report,
    restore::Branches,
};

#[derive(Clone, Copy, Debug)]
pub(in crate::point) struct ReplayRequest<'a> {
    pub(in crate::point) cluster: ClusterId,
    /// The folder with the files of the log.
    pub(in crate::point) logs: &'a Path,
    /// Where the replay starts, and the folder that has its dump.
    pub(in crate::point) base: &'a Entry,
    pub(in crate::point) base_folder: &'a Path,
    /// Where it stops. None stands for the end of the files.
    pub(in crate::point) point: Option<&'a Entry>,
    pub(in crate::point) allows_differences: bool,
}

#[derive(Debug)]
pub(in crate::point) struct Replay {
    cluster: ClusterId,
    files: LogFiles,
    seam: Seam,
    /// The part of the log of which the dump has no commit.
    later: Range<Place>,
    ends_at_point: bool,
    allows_differences: bool,
}

impl Replay {
    pub(in crate::point) async fn plan(server: &Server, request: ReplayRequest<'_>) -> Result<Self> {
        let ReplayRequest { cluster, logs, base, base_folder, point, allows_differences } = request;
        let dump = base.find_dump(base_folder)?;
        let log = base.binary_log().ok_or_else(|| invalid("the server had no binary log at the time of the dump"))?;
        // Statements in the log may name the database.
        if server.schema != base.database || server.is_mariadb != matches!(base.product, Product::Mariadb { .. }) {
            return Err(invalid(format!("a replay needs the same product, and a database named {:?}", base.database)));
        }
        let files = LogFiles::list(server.find(Program::Binlog).await?, logs, &log.at)?;
        let snapshot = files.find(&log.snapshot_between[0])?..files.find(&log.snapshot_between[1])?;
        let end = match point.map(Entry::binary_log) {
            None => files.end(),
            Some(Some(later)) if later.server_id == log.server_id => files.find(&later.at)?,
            Some(_) => return Err(invalid("the dump and the point are from different servers: use a later dump")),
        };
        if end < snapshot.end {
            return Err(invalid("the dump is later than the point: use an earlier one"));
        }
        let (name, later) = (&server.database.name, snapshot.end..end);
        report(&format!("{name}: reading the binary log from {}", log.at));
        let replayed = files.find(&log.at)?..end;
        let search = Search { files: &files, schema: &server.schema, server_id: log.server_id, snapshot, replayed };
        let seam = search.run().await?;
        if point.is_none() {
            report(&format!("{name}: {}", describe_end(&files.path(end.file), &seam)));
        }

        let doubts = find_doubts(&search, &seam, &dump, request).await?;
        for doubt in &doubts {
            report(&format!("{name}: warning: {doubt}"));
        }
        if !doubts.is_empty() && !allows_differences {
            return Err(failed(
                "the replay might give other rows than the original had, so nothing is changed. Start from another \
                 dump, or add --allow-differences and check the changes that the warnings name",
            ));
        }
        Ok(Self { cluster, files, seam, later, ends_at_point: point.is_some(), allows_differences })
    }

    /// The database has the dump.
    pub(super) async fn run(self, server: &mut Server, client: &mut Command) -> Result<Branches> {
        self.seam.overlap.apply(server, &self.files).await?;
        let mut earlier = self.find_missing(server).await?;
        earlier.extend(self.seam.prepared.iter().cloned());

        let filter = format!("--database={}", server.schema);
        // MySQL would skip the transactions whose GTIDs it has seen before.
        let options: &[&str] = if server.is_mariadb { &[&filter] } else { &[&filter, "--skip-gtids"] };
        let branching = Branching::Ended { uncommitted: &self.seam.uncommitted };
        let source = Source { files: &self.files, options, branching };
        let name = &server.database.name;
        Feed::run(client, name, source, async |feed| {
            for events in &earlier {
                feed.send_events(events).await?;
            }
            for part in self.files.split(&self.later)? {
                report(&format!("{name}: replaying {}", self.files.path(part.start.file).display()));
                feed.send_events(&part).await?;
            }
            Ok(())
        })
        .await?;

        if self.ends_at_point {
            return Ok(Branches { rolled_back: self.seam.open.len(), left_prepared: 0 });
        }
        let source = Source { branching: Branching::LeftPrepared, ..source };
        Ok(Branches { rolled_back: 0, left_prepared: self.prepare_open(server, client, source).await? })
    }

    /// MariaDB logs XA COMMIT a moment before its snapshots show it. That matters for Java's commits without the cluster.
    async fn find_missing(&self, server: &mut Server) -> Result<Vec<Range<Place>>> {
        let mut missing = Vec::new();
        for Branch { name, events, .. } in &self.seam.maybe_missing {
            if name.belongs_to(self.cluster, &server.database.name) {
                let find = "SELECT 1 FROM verdict_branches WHERE gtrid = ? AND bqual = ?";
                let row = server.session.exec_first::<u8, _, _>(find, (&name.gtrid, &name.bqual)).await;
                missing.extend(row.context("cannot read verdict_branches")?.is_none().then(|| events.clone()));
            }
        }
        Ok(missing)
    }

    /// Returns the number of those that are prepared. They come last, so that their locks block no commit.
    async fn prepare_open(&self, server: &mut Server, client: &mut Command, source: Source<'_>) -> Result<usize> {
        server.reconnect().await?;
        let mut settings = "SET SESSION innodb_lock_wait_timeout = 1;".to_owned();
        // Otherwise a branch would lock more rows than it did at first.
        if server.binlog_format().await? != "STATEMENT" {
            settings += " SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED;";
        }
        let (resource, mut prepared) = (&server.database.name, 0);
        for Branch { name, events, .. } in &self.seam.open {
            let send = async |feed: &mut Feed<'_>| {
                feed.send_line(settings.as_bytes()).await?;
                feed.send_events(events).await
            };
            match Feed::run(client, resource, source, send).await {
                Ok(()) => prepared += 1,
                Err(error) if self.allows_differences => {
                    report(&format!("{resource}: warning: the prepared branch {name} is left out: {error}"));
                }
                Err(error) => return Err(error.at(format!("cannot prepare the branch {name} again"))),
            }
        }
        Ok(prepared)
    }
}

/// Why the replay might give other rows than the original had.
async fn find_doubts(search: &Search<'_>, seam: &Seam, dump: &Path, request: ReplayRequest<'_>) -> Result<Vec<String>> {
    let mut doubts = Vec::new();
    let keyed = dump_text::list_keyed_tables(dump, search.schema)?;
    for change in seam.overlap.find_unrepeatable(&keyed) {
        let Place { file, offset } = search.replayed.start;
        let file = search.files.path(file);
        doubts.push(format!(
            "just after {}:{offset}, the log has {change}, and the dump may have that too",
            file.display()
        ));
    }
    for Place { file, offset } in search.find_dropped_statements(seam).await? {
        doubts.push(format!(
            "the statement at {}:{offset} names this database, and is left out because its session used another one",
            search.files.path(file).display()
        ));
    }
    if request.point.is_none() {
        for table in seam.find_contested_tables(&keyed) {
            doubts.push(format!(
                "several branches that are prepared at the log's end change {table}, which has no primary key, so they \
                 would block each other"
            ));
        }
    }
    Ok(doubts)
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
