//! Where a dump and the binary log meet.
//!
//! The log has a branch's changes at its XA PREPARE, and a dump has them only after its XA COMMIT. So a branch that was
//! prepared at the dump's position is neither in the dump nor in the rest of the log, and has to be found further back.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    ops::Range,
};

use super::{
    log_files::{LogFiles, Place},
    log_text::{Event, LogText, XaName},
    names_table_of,
};
use crate::point::error::{Result, failed};

/// The tables whose rows a transaction changes. None stands for a statement.
pub(super) type Changes = BTreeSet<Option<String>>;

#[derive(Debug, Default)]
pub(super) struct Seam {
    /// The events of the branches that are prepared where the replay starts.
    pub(super) prepared: Vec<Range<Place>>,
    /// The branches that committed before that place, but possibly after the snapshot.
    pub(super) maybe_missing: Vec<(XaName, Range<Place>)>,
    /// What committed after that place, but possibly before the snapshot.
    pub(super) maybe_repeated: Changes,
    /// Statements after that place which name the database.
    mentions: BTreeSet<Place>,
    /// The date and time of the last event that was read, in this machine's zone.
    pub(super) last_time: String,
    /// The file in which the server went on after that event.
    pub(super) next_file: Option<String>,
}

#[derive(Debug)]
pub(super) struct Search<'a> {
    pub(super) files: &'a LogFiles,
    pub(super) schema: &'a str,
    pub(super) server_id: u64,
    pub(super) snapshot: Range<Place>,
    pub(super) replayed: Range<Place>,
}

/// One pass over the log.
#[derive(Debug, Default)]
struct Pass {
    seam: Seam,
    group_start: Place,
    changes: Changes,
    open: BTreeMap<XaName, (Range<Place>, Changes)>,
    /// A branch that commits during the replay, and was prepared before the start of this pass.
    unknown: Option<XaName>,
}

impl Search<'_> {
    /// Reads all that the replay will, so a damaged or missing file is found before anything is loaded.
    pub(super) async fn run(&self) -> Result<Seam> {
        // A branch of the file before may still be prepared at the end, where no event would show that it is missing.
        let first_file = self.snapshot.start.file;
        let before = |file: u64| self.files.start_of(file.checked_sub(1)?);
        let mut from = before(first_file).or(self.files.start_of(first_file)).unwrap_or_default();
        loop {
            let mut pass = self.read(from, &[&format!("--database={}", self.schema)]).await?;
            let Some(name) = pass.unknown else {
                let open = pass.open.into_values().map(|(events, _)| events);
                pass.seam.prepared.extend(open.filter(|events| events.start < self.replayed.start));
                pass.seam.prepared.sort_by_key(|events| events.start);
                return Ok(pass.seam);
            };
            let path = self.files.path(from.file);
            let missing = format!("the branch {name} was prepared before {}: add the file before it", path.display());
            from = before(from.file).ok_or_else(|| failed(missing))?;
        }
    }

    /// The filter for one database drops the statements of sessions that use another one, even if they name this one.
    pub(super) async fn find_dropped_statements(&self, seam: &Seam) -> Result<BTreeSet<Place>> {
        Ok(&self.read(self.replayed.start, &[]).await?.seam.mentions - &seam.mentions)
    }

    async fn read(&self, from: Place, filter: &[&str]) -> Result<Pass> {
        let mut pass = Pass::default();
        for part in self.files.split(&(from..self.replayed.end))? {
            let mut printed = self.files.print(&part, &[filter, &["--base64-output=decode-rows"]].concat())?;
            let (mut text, file) = (LogText::default(), part.start.file);
            while let Some(line) = printed.next_line().await? {
                let line = String::from_utf8_lossy(&line);
                let event = text.read(&line);
                let at = Place { file, offset: text.start }..Place { file, offset: text.end };
                let is_replayed_statement = text.is_in_statement() && at.start >= self.replayed.start;
                if is_replayed_statement && names_table_of(&line, self.schema) {
                    pass.seam.mentions.insert(at.start);
                }
                match event {
                    Some(Event::File { server_id })
                        if server_id != self.server_id && file == self.replayed.start.file =>
                    {
                        let (path, dumped) = (self.files.path(file), self.server_id);
                        return Err(failed(format!(
                            "{} is from server {server_id}, and the dump from {dumped}",
                            path.display()
                        )));
                    }
                    Some(event) => self.observe(&mut pass, event, at),
                    None => {}
                }
            }
            (pass.seam.last_time, pass.seam.next_file) = (text.time, text.next_file);
        }
        Ok(pass)
    }

    fn observe(&self, pass: &mut Pass, event: Event, at: Range<Place>) {
        let is_replayed = at.start >= self.replayed.start;
        let is_unsure_commit = self.snapshot.contains(&at.start) && matches!(event, Event::Commit | Event::XaCommit(_));
        match event {
            Event::Group => (pass.group_start, pass.changes) = (at.start, Changes::new()),
            Event::Rows(table) => pass.changes.extend([Some(table)]),
            Event::Statement => pass.changes.extend([None]),
            Event::Commit if is_unsure_commit && is_replayed => pass.seam.maybe_repeated.append(&mut pass.changes),
            Event::XaPrepare(name) => {
                pass.open.insert(name, (pass.group_start..at.end, mem::take(&mut pass.changes)));
            }
            // The replay does not need what is rolled back.
            Event::XaRollback(name) => drop(pass.open.remove(&name)),
            Event::XaCommit(name) => match pass.open.remove(&name) {
                Some((events, changes)) if is_replayed => {
                    pass.seam.prepared.extend((events.start < self.replayed.start).then_some(events));
                    pass.seam.maybe_repeated.extend(changes.into_iter().filter(|_| is_unsure_commit));
                }
                Some((events, _)) if is_unsure_commit => pass.seam.maybe_missing.push((name, events)),
                None if is_replayed => pass.unknown = Some(name),
                Some(_) | None => {}
            },
            Event::File { .. } | Event::OldGtid | Event::Commit | Event::XaStart => {}
        }
    }
}
