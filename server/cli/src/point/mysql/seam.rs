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
    log_text::{Change, Event, LogText, XaName},
    names_table_of,
    overlap::Overlap,
};
use crate::point::error::{Result, failed};

/// The events from XA START to XA PREPARE.
#[derive(Clone, Debug)]
pub(super) struct Branch {
    pub(super) name: XaName,
    pub(super) events: Range<Place>,
    /// Empty if it has worked only in other databases.
    changes: BTreeSet<Change>,
}

#[derive(Debug, Default)]
pub(super) struct Seam {
    /// The events of the branches that were prepared before the end of the snapshot's range, and commit after it.
    pub(super) prepared: Vec<Range<Place>>,
    /// The branches that committed before the replay's start, but possibly after the snapshot.
    pub(super) maybe_missing: Vec<Branch>,
    /// What committed after that place, but possibly before the snapshot.
    pub(super) overlap: Overlap,
    /// Where the XA PREPARE of each branch ends that does not commit during the replay.
    pub(super) uncommitted: BTreeSet<Place>,
    /// The branches of this database that are prepared at the replay's end.
    pub(super) open: Vec<Branch>,
    /// Replayed statements that name the database.
    mentions: BTreeSet<Place>,
    /// The date and time of the last event that was read, in this machine's zone.
    pub(super) last_time: String,
    /// The file in which the server went on after that event.
    pub(super) next_file: Option<String>,
}

impl Seam {
    /// The tables without a key in which several open branches search. The first would lock what the next has to pass.
    pub(super) fn find_contested_tables(&self, keyed: &BTreeSet<String>) -> BTreeSet<&String> {
        let (mut searched, mut contested) = (BTreeSet::new(), BTreeSet::new());
        for change in self.open.iter().flat_map(|branch| &branch.changes) {
            if let Change::Search(table) = change
                && !keyed.contains(table)
                && !searched.insert(table)
            {
                contested.insert(table);
            }
        }
        contested
    }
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
    changes: BTreeSet<Change>,
    open: BTreeMap<XaName, Branch>,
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
                pass.seam.uncommitted.extend(pass.open.values().map(|branch| branch.events.end));
                pass.seam.open.extend(pass.open.into_values().filter(|branch| !branch.changes.is_empty()));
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
        let is_in_overlap = (self.replayed.start..self.snapshot.end).contains(&at.start);
        match event {
            Event::Group => {
                pass.group_start = at.start;
                pass.changes.clear();
            }
            // A change of the schema has no commit.
            Event::Change(Change::Statement) if is_in_overlap => {
                pass.seam.overlap.changes.insert(Change::Statement);
                pass.changes.insert(Change::Statement);
            }
            Event::Change(change) => drop(pass.changes.insert(change)),
            Event::Commit if is_in_overlap => {
                pass.seam.overlap.add(pass.group_start..at.end, mem::take(&mut pass.changes));
            }
            Event::XaPrepare(name) => {
                let branch = Branch { name, events: pass.group_start..at.end, changes: mem::take(&mut pass.changes) };
                pass.open.insert(branch.name.clone(), branch);
            }
            Event::XaRollback(name) => pass.seam.uncommitted.extend(pass.open.remove(&name).map(|it| it.events.end)),
            Event::XaCommit(name) => match pass.open.remove(&name) {
                Some(branch) => self.observe_commit(&mut pass.seam, branch, at.start),
                None if at.start >= self.replayed.start => pass.unknown = Some(name),
                None => {}
            },
            Event::File { .. } | Event::OldGtid | Event::Commit | Event::XaStart | Event::XaEnd => {}
        }
    }

    fn observe_commit(&self, seam: &mut Seam, branch: Branch, at: Place) {
        if at >= self.snapshot.end {
            seam.prepared.extend((branch.events.start < self.snapshot.end).then_some(branch.events));
        } else if at >= self.replayed.start {
            seam.overlap.add(branch.events, branch.changes);
        } else if at >= self.snapshot.start {
            seam.maybe_missing.push(branch);
        }
    }
}
