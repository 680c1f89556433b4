//! Reads the text of a dump, and loads it under another name than its database had. No statement may reach that database.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{BufRead as _, BufReader},
    path::Path,
    process::Stdio,
};

use mysql_async::prelude::Queryable as _;
use tokio::{
    io::{AsyncWriteExt as _, BufWriter},
    process::{ChildStdin, Command},
};
use verdict_protocol::{ResourceName, shorten};

use super::{Server, names_table_of};
use crate::point::{
    error::{Context as _, Result, invalid},
    programs::Running,
    report,
};

/// How a line with rows starts. The dump escapes line breaks in values. A line of a trigger may start so too.
const ROWS: [&str; 4] = ["INSERT INTO `", "INSERT  IGNORE INTO `", "INSERT IGNORE INTO `", "REPLACE INTO `"];
const SHOWN_BYTES: usize = 200;

/// Triggers, routines and views keep the names that their authors wrote.
pub(super) async fn check_other_name(server: &mut Server, dump: &Path, former: &str) -> Result<()> {
    let Some(line) = find_mention(read_lines(dump)?, former)? else { return Ok(()) };
    let problem = format!("a trigger, routine or view names the database {former:?}: {}", shorten(&line, SHOWN_BYTES));
    let find = "SELECT 1 FROM information_schema.SCHEMATA WHERE SCHEMA_NAME = ?";
    if server.session.exec_first::<u8, _, _>(find, (former,)).await.context("cannot list the databases")?.is_some() {
        return Err(invalid(format!(
            "the copy would use the original, so restore it on another server, under the same name: {problem}"
        )));
    }
    report(&format!("{}: warning: this server lacks what the copy refers to: {problem}", server.database.name));
    Ok(())
}

fn read_lines(dump: &Path) -> Result<impl Iterator<Item = Result<Vec<u8>>>> {
    let unreadable = format!("cannot read {}", dump.display());
    let file = File::open(dump).context(&unreadable)?;
    Ok(BufReader::new(file).split(b'\n').map(move |line| line.context(&unreadable)))
}

/// The bytes that follow the first `start` in the rows of a table. MySQL writes the rows of a statement on one line.
pub(super) fn find_in_rows(dump: &Path, table: &str, start: &str, length: usize) -> Result<Option<String>> {
    let heads = ROWS.map(|verb| format!("{verb}{table}`"));
    for line in read_lines(dump)? {
        let line = line?;
        if heads.iter().any(|head| line.starts_with(head.as_bytes()))
            && let Some((_, rest)) = String::from_utf8_lossy(&line).split_once(start)
        {
            return Ok(rest.get(..length).map(str::to_owned));
        }
    }
    Ok(None)
}

/// The tables that have a primary key and transactions, named as in the binary log.
pub(super) fn list_keyed_tables(dump: &Path, schema: &str) -> Result<BTreeSet<String>> {
    let mut is_keyed = BTreeMap::new();
    let (mut table, mut has_key) = (None, false);
    for line in read_lines(dump)? {
        let line = line?;
        if let Some(name) = line.strip_prefix(b"CREATE TABLE ").and_then(|rest| rest.strip_suffix(b" (")) {
            (table, has_key) = (Some(String::from_utf8_lossy(name).into_owned()), false);
        } else if line.starts_with(b"  PRIMARY KEY (") {
            has_key = true;
        } else if let Some(name) = table.take_if(|_| line.starts_with(b")")) {
            // The text of a routine, which follows the tables, may create one of the same name.
            is_keyed.entry(name).or_insert(has_key && String::from_utf8_lossy(&line).contains(" ENGINE=InnoDB"));
        }
    }
    let keyed = is_keyed.into_iter().filter_map(|(name, is_keyed)| is_keyed.then_some(name));
    Ok(keyed.map(|name| format!("`{}`.{name}", schema.replace('`', "``"))).collect())
}

fn find_mention(lines: impl Iterator<Item = Result<Vec<u8>>>, former: &str) -> Result<Option<String>> {
    let mut is_in_rows = false;
    for line in lines {
        let line = line?;
        // MariaDB gives each row a line of its own.
        if is_in_rows && line.starts_with(b"(") || line.starts_with(b"--") {
            continue;
        }
        let line = String::from_utf8_lossy(&line);
        is_in_rows = ROWS.iter().any(|start| line.starts_with(start));
        let code = line.split_once(" VALUES").filter(|_| is_in_rows).map_or(&*line, |(code, _)| code);
        if names_table_of(code, former) {
            return Ok(Some(code.trim().to_owned()));
        }
    }
    Ok(None)
}

/// Around a trigger or routine that is older than its database's collation, the dump changes the database by name.
pub(super) async fn load_under_other_name(
    client: &mut Command,
    dump: &Path,
    former: &str,
    resource: &ResourceName,
) -> Result<()> {
    let mut running = Running::start(client.stdin(Stdio::piped()))?;
    let input = BufWriter::with_capacity(1 << 16, running.child.stdin.take().expect("it is a pipe"));
    let sent = send_lines(input, dump, former).await;
    // If the client has failed, its error says more than the broken pipe.
    running.finish(resource).await?;
    sent
}

async fn send_lines(mut input: BufWriter<ChildStdin>, dump: &Path, former: &str) -> Result<()> {
    let named = format!("ALTER DATABASE `{}` ", former.replace('`', "``"));
    for line in read_lines(dump)? {
        let mut line = line?;
        if let Some(rest) = line.strip_prefix(named.as_bytes()) {
            line = [b"ALTER DATABASE ".as_slice(), rest].concat();
        }
        line.push(b'\n');
        input.write_all(&line).await.context("cannot write to the client")?;
    }
    input.flush().await.context("cannot write to the client")
}
