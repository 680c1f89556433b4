//! Follows the replicated log as the nodes write it to their disks, without the product's code.
//!
//! ```text
//!   written to the log of a node ── the node reports "applied up to INDEX of TERM" ─▶ applied, the same on all nodes
//! ```
//!
//! This is a second, independent reader of the file format. An entry that was not committed may be overwritten. Once a
//! node has applied an entry, no node may ever apply another one at its index.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use verdict_raft_log::{Position, files::testing::SimDisk};

use crate::{history::now, randomness::Fnv};

/// An entry that some node has applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedEntry {
    pub term: u64,
    /// None for an entry that Raft itself wrote.
    pub command: Option<Bytes>,
}

/// The log that all nodes agree on, by index.
pub type AppliedLog = BTreeMap<u64, AppliedEntry>;

/// What the nodes have written. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct LogObserver(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    /// The entries of each node that it has not applied yet.
    written: BTreeMap<u64, BTreeMap<u64, Bytes>>,
    /// The node that first wrote an entry, and a hash of it, by index, term and leader. One term can have two
    /// leaders, one after the other; only one of them can commit entries.
    bodies: BTreeMap<(u64, u64, u64), (u64, Fnv)>,
    /// The index and term of the entries that each node has written to each file and not synced.
    unsynced: BTreeMap<(u64, String), Vec<(u64, u64)>>,
    /// Which nodes have synced an entry since when, by its index and term.
    synced: BTreeMap<(u64, u64), BTreeMap<u64, Duration>>,
    /// The last index in each snapshot of a node, and when the snapshot appeared.
    snapshots: BTreeMap<u64, Vec<(u64, Duration)>>,
    /// The highest index that each node has ever applied.
    last_applied: BTreeMap<u64, u64>,
    /// The last entry that any node has applied.
    highest: Option<Position>,
    applied: BTreeMap<u64, (u64, Bytes)>,
    /// When the first node had applied each entry.
    applied_at: BTreeMap<u64, Duration>,
    wrong: Vec<String>,
}

/// The header of a batch: `"vbat" │ version 2 │ kind 1 │ 0 │ log 8 │ number 8 │ first 8 │ count 4 │ payload 4 │
/// synced 8 │ mask 8 │ …`
const BATCH: usize = 64;
/// The header of a record: `checksum 4 │ version 2 │ 0 2 │ index 8 │ length 4`
const RECORD: usize = 20;
/// The header of an entry: `version 1 │ kind 1 │ term 8 │ leader 8`
const ENTRY: usize = 18;
const RECORDS: u8 = 1;
const COMMAND: u8 = 1;

/// Whether this is a file of the log. While it is being created it has a longer name.
#[must_use]
pub fn is_segment(name: &str) -> bool {
    name.starts_with("log-") && name.contains(".seg")
}

impl LogObserver {
    /// A node wrote these bytes to a file of its log.
    pub fn record_write(&self, node: u64, file: &str, bytes: &[u8]) {
        let Some((first, bodies)) = read_batch(bytes) else { return };
        let mut inner = self.0.lock();
        inner.record_entries(node, file, first, &bodies);
        let log = inner.written.entry(node).or_default();
        drop(log.split_off(&first));
        // The log continues after a snapshot. Earlier entries of this node were never committed.
        if log.last_key_value().is_some_and(|(last, _)| last + 1 < first) {
            log.clear();
        }
        log.extend((first..).zip(bodies));
    }

    /// A node has applied everything up to here, or received it in a snapshot.
    pub fn record_applied(&self, node: u64, up_to: Position) {
        let mut inner = self.0.lock();
        inner.highest = inner.highest.filter(|highest| highest.index > up_to.index).or(Some(up_to));
        let last_applied = inner.last_applied.entry(node).or_default();
        *last_applied = up_to.index.max(*last_applied);
        let Inner { written, applied, applied_at, wrong, .. } = &mut *inner;
        let Some(log) = written.get_mut(&node) else { return };
        let has = log.get(&up_to.index).and_then(term);
        let rest = log.split_off(&(up_to.index + 1));
        if has != Some(up_to.term) {
            // It received a snapshot. The entries that it had written before may never have been committed.
            *log = rest;
            return;
        }
        for (index, body) in std::mem::replace(log, rest) {
            match applied.get(&index) {
                Some((other, known)) if *known != body => {
                    let (one, two) = (describe(known), describe(&body));
                    wrong.push(format!("at {index} node {other} applied {one}, node {node} applied {two}"));
                }
                Some(_) => {}
                None => {
                    applied.insert(index, (node, body));
                    applied_at.insert(index, now());
                }
            }
        }
    }

    /// Whether the node has ever applied an entry of a leader. Until then it has not joined the cluster.
    pub(crate) fn has_joined(&self, node: u64) -> bool {
        self.0.lock().last_applied.get(&node).is_some_and(|index| *index > 0)
    }

    /// All nodes are lost. A leader with a slow disk may have applied entries that only its followers have written.
    pub fn record_loss(&self) {
        let inner = self.0.lock();
        let Some(highest) = inner.highest else { return };
        let entries = inner.written.iter().filter_map(|(node, log)| Some((*node, log.get(&highest.index)?)));
        let of_term = entries.filter(|(_, entry)| term(entry) == Some(highest.term));
        let writer = of_term.max_by_key(|(_, entry)| number::<8>(entry, 10)).map(|(node, _)| node);
        let writer = writer.filter(|_| !inner.applied.contains_key(&highest.index));
        drop(inner);
        writer.into_iter().for_each(|node| self.record_applied(node, highest));
    }

    /// A node has synced this file.
    pub fn record_sync(&self, node: u64, file: &str) {
        let mut inner = self.0.lock();
        // Entries that a power loss tore off still count until they are overwritten. This errs in favour of the node.
        for position in inner.unsynced.remove(&(node, segment(file))).unwrap_or_default() {
            inner.synced.entry(position).or_default().entry(node).or_insert_with(now);
        }
    }

    /// A node has a snapshot up to here.
    pub fn record_snapshot(&self, node: u64, up_to: u64) {
        let mut inner = self.0.lock();
        let snapshots = inner.snapshots.entry(node).or_default();
        if snapshots.last().is_none_or(|(last, _)| *last < up_to) {
            snapshots.push((up_to, now()));
        }
    }

    /// Checks that a new leader has every entry that was committed in earlier terms. A candidate that was paused may
    /// still become leader of a term that is over; it lacks what was committed since then.
    pub fn check_leader(&self, node: u64, term: u64, last: u64) {
        let mut inner = self.0.lock();
        let Inner { written, applied, last_applied, wrong, .. } = &mut *inner;
        let from = last_applied.get(&node).map_or(0, |index| index + 1);
        let own = written.get(&node);
        let older = |(_, (_, body)): &(&u64, &(u64, Bytes))| self::term(body).is_some_and(|of| of < term);
        for (index, (_, body)) in applied.range(from..).filter(older) {
            if own.and_then(|own| own.get(index)) != Some(body) {
                wrong.push(format!("node {node} leads in term {term} without the committed entry at {index}"));
            }
        }
        let end = applied.iter().rev().find(older).map_or(0, |(index, _)| *index);
        if end > last {
            wrong.push(format!(
                "node {node} leads in term {term} with a log up to {last}, and entry {end} is committed"
            ));
        }
    }

    #[must_use]
    pub fn durability(&self) -> Durability {
        let inner = self.0.lock();
        let term = |(index, (_, body)): (&u64, &(u64, Bytes))| Some((*index, term(body)?));
        Durability {
            synced: inner.synced.clone(),
            snapshots: inner.snapshots.clone(),
            terms: inner.applied.iter().filter_map(term).collect(),
        }
    }

    /// When the first node had applied each entry.
    #[must_use]
    pub fn applied_at(&self) -> BTreeMap<u64, Duration> {
        self.0.lock().applied_at.clone()
    }

    /// The log that the nodes agree on, and where they disagree.
    #[must_use]
    pub fn applied_log(&self) -> (AppliedLog, Vec<String>) {
        let inner = self.0.lock();
        let mut wrong = inner.wrong.clone();
        let mut log = AppliedLog::new();
        let next = inner.applied.last_key_value().map_or(0, |(last, _)| last + 1);
        for index in 0..next {
            match inner.applied.get(&index).map(|(_, body)| parse_entry(body)) {
                Some(Some(entry)) => drop(log.insert(index, entry)),
                Some(None) => wrong.push(format!("the entry at {index} has no header")),
                None => wrong.push(format!("no node has written the entry at {index}")),
            }
        }
        (log, wrong)
    }
}

/// Which nodes had an entry on disk at which time.
#[derive(Clone, Debug, Default)]
pub struct Durability {
    synced: BTreeMap<(u64, u64), BTreeMap<u64, Duration>>,
    snapshots: BTreeMap<u64, Vec<(u64, Duration)>>,
    /// The terms of applied entries.
    terms: BTreeMap<u64, u64>,
}

impl Durability {
    /// The nodes that had synced the applied entry at this index, or had a snapshot with it, at this time.
    #[must_use]
    pub fn disks(&self, index: u64, at: Duration) -> BTreeSet<u64> {
        let position = self.terms.get(&index).map(|term| (index, *term));
        let synced = position.and_then(|position| self.synced.get(&position)).into_iter().flatten();
        let synced = synced.filter(|(_, since)| **since <= at).map(|(node, _)| *node);
        let behind = |all: &[(u64, Duration)]| all.iter().any(|(up_to, since)| *up_to >= index && *since <= at);
        synced.chain(self.snapshots.iter().filter(|(_, all)| behind(all)).map(|(node, _)| *node)).collect()
    }
}

impl Inner {
    fn record_entries(&mut self, node: u64, file: &str, first: u64, bodies: &[Bytes]) {
        for ((of, _), positions) in &mut self.unsynced {
            if *of == node {
                positions.retain(|(index, _)| *index < first);
            }
        }
        let unsynced = self.unsynced.entry((node, segment(file))).or_default();
        for (index, body) in (first..).zip(bodies) {
            let (Some(term), Some(leader)) = (term(body), number::<8>(body, 10)) else { continue };
            unsynced.push((index, term));
            let mut hash = Fnv::new();
            hash.feed(body);
            let (other, known) = self.bodies.entry((index, term, leader)).or_insert((node, hash));
            if *known != hash {
                self.wrong.push(format!(
                    "nodes {other} and {node} have different entries at {index} of term {term} by {leader}"
                ));
            }
        }
    }
}

/// The name of a log file without its suffix, which changes while the file is being created.
fn segment(name: &str) -> String {
    name.split_once(".seg").map_or(name, |(stem, _)| stem).to_owned()
}

fn number<const N: usize>(bytes: &[u8], at: usize) -> Option<u64> {
    let mut wide = [0; 8];
    wide[..N].copy_from_slice(bytes.get(at..at + N)?);
    Some(u64::from_le_bytes(wide))
}

/// The entries of a batch, and the index of the first. A batch without entries only says where the log continues.
fn read_batch(bytes: &[u8]) -> Option<(u64, Vec<Bytes>)> {
    if !bytes.starts_with(b"vbat") {
        return None;
    }
    let first = number::<8>(bytes, 24)?;
    if bytes.get(6) != Some(&RECORDS) {
        return Some((first, Vec::new()));
    }
    let (count, mask) = (number::<4>(bytes, 32)?, number::<8>(bytes, 48)?.to_le_bytes());
    let unmasked: Vec<u8> = bytes[BATCH..].iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask).collect();
    let mut rest = Bytes::from(unmasked);
    let mut bodies = Vec::new();
    for _ in 0..count {
        let length = usize::try_from(number::<4>(&rest, 16)?).ok()?;
        if rest.len() < RECORD + length {
            return None;
        }
        bodies.push(rest.slice(RECORD..RECORD + length));
        rest = rest.slice(RECORD + length..);
    }
    Some((first, bodies))
}

fn term(entry: &Bytes) -> Option<u64> {
    number::<8>(entry, 2)
}

fn describe(entry: &Bytes) -> String {
    format!("{} bytes of term {:?}", entry.len(), term(entry).unwrap_or_default())
}

fn parse_entry(entry: &Bytes) -> Option<AppliedEntry> {
    let term = term(entry)?;
    (entry.len() >= ENTRY).then(|| AppliedEntry { term, command: (entry[1] == COMMAND).then(|| entry.slice(ENTRY..)) })
}

/// Compares the snapshot sections on all disks: an id must stand for the same content on every node.
#[must_use]
pub fn section_differences(disks: &BTreeMap<u64, SimDisk>) -> Vec<String> {
    let mut known: BTreeMap<String, (u64, String)> = BTreeMap::new();
    let mut wrong = Vec::new();
    for (node, disk) in disks {
        for (name, _) in disk.sizes() {
            let section = name.strip_prefix("section-").and_then(|name| name.strip_suffix(".sec"));
            // <id>-<checksum>-<length>
            let Some((rest, length)) = section.and_then(|section| section.rsplit_once('-')) else { continue };
            let Some((id, checksum)) = rest.rsplit_once('-') else { continue };
            let content = format!("checksum {checksum}, length {length}");
            match known.get(id) {
                Some((other, there)) if *there != content => {
                    wrong.push(format!("section {id} differs between nodes {other} ({there}) and {node} ({content})"));
                }
                Some(_) => {}
                None => {
                    known.insert(id.to_owned(), (*node, content));
                }
            }
        }
    }
    wrong
}
