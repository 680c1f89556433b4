//! Narrows down where the snapshot of a MySQL dump lies in the binary log.
//!
//! While the dump starts, one session commits numbered marks, each of which replaces the one before. Commits become
//! visible in the order of the log, so the snapshot lies between the mark that the dump has and the next one.

use std::path::Path;

use mysql_async::prelude::Queryable as _;
use rand::{TryRng as _, rngs::SysRng};

use super::{Server, dump_text, has_code};
use crate::point::{
    error::{Context as _, Result},
    manifest::Position,
};

const NO_SUCH_TABLE: u16 = 1146;
/// With them, a key has the 32 bytes of the column `gtrid`.
const DIGITS: usize = 11;

#[derive(Debug)]
pub(super) struct Marks {
    /// The start of each key. Another command may write marks at the same time.
    prefix: String,
    /// The position before each mark, and at last the one after all of them.
    positions: Vec<Position>,
}

impl Marks {
    pub(super) fn new() -> Result<Self> {
        let run = SysRng.try_next_u64().context("cannot draw a random number")?;
        Ok(Self { prefix: format!("point{:016x}", run), positions: Vec::new() })
    }

    /// MySQL shows a position before the commits up to it are visible. They are when this returns.
    pub(super) async fn add(&mut self, server: &mut Server) -> Result<()> {
        let key = self.key(self.positions.len());
        let insert = format!("INSERT INTO verdict_branches (gtrid, bqual, connection_id) VALUES ('{key}', '', 0)");
        self.replace_last(server, Some(insert)).await
    }

    /// Call it once the dump has its snapshot.
    pub(super) async fn end(&mut self, server: &mut Server) -> Result<()> {
        self.replace_last(server, None).await
    }

    async fn replace_last(&mut self, server: &mut Server, insert: Option<String>) -> Result<()> {
        let last = self.positions.len().checked_sub(1).map(|number| self.key(number));
        let delete = last.map(|key| format!("DELETE FROM verdict_branches WHERE gtrid = '{key}' AND bqual = ''"));
        self.positions.push(server.read_position().await?);
        let changes = [delete, insert].into_iter().flatten();
        for statement in ["BEGIN".to_owned()].into_iter().chain(changes).chain(["COMMIT".to_owned()]) {
            match server.session.query_drop(statement).await {
                // The database is still empty.
                Err(error) if has_code(&error, NO_SUCH_TABLE) => {}
                result => result.context("cannot insert and delete a row of verdict_branches")?,
            }
        }
        Ok(())
    }

    fn key(&self, number: usize) -> String {
        format!("{}{number:0DIGITS$}", self.prefix)
    }

    /// The positions around the snapshot. None if options have kept the mark out of the dump, or have encoded it.
    pub(super) fn locate_snapshot(&self, dump: &Path) -> Result<Option<[Position; 2]>> {
        let found = dump_text::find_in_rows(dump, "verdict_branches", &self.prefix, DIGITS)?;
        let Some(number) = found.and_then(|digits| digits.parse::<usize>().ok()) else { return Ok(None) };
        let after_next = self.positions.get(number + 2).or(self.positions.last());
        Ok(self.positions.get(number).zip(after_next).map(|(before, after)| [before.clone(), after.clone()]))
    }
}
