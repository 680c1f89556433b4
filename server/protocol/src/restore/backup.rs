//! The file of a backup.
//!
//! ```text
//!   "verdict backup\n" · format (1 byte) · postcard(group, nodes, retired nodes, sections) · SHA-256 of all before
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    io, iter,
    sync::Arc,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use sha2::{Digest as _, Sha256};
use thiserror::Error;

use crate::{
    ClusterVersion, DecodedSnapshot, Ledger, Pieces, SnapshotError,
    formats::pieces::Measured,
    sealed::{Source, is_table},
};

const MAGIC: &[u8] = b"verdict backup\n";
const FORMAT: u8 = 1;
const CHECKSUM_BYTES: usize = 32;
/// Read at a time. No list of nodes is longer.
const PIECE_BYTES: usize = 1 << 20;
/// More than the name and the length of a section take.
const LABEL_BYTES: usize = 256;

/// A ledger, and the nodes of its cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Backup {
    pub ledger: Ledger,
    /// The members with their addresses.
    pub nodes: BTreeMap<u64, String>,
    /// The numbers of former members.
    pub retired: BTreeSet<u64>,
}

/// What a check of a backup keeps of it.
#[derive(Debug)]
#[non_exhaustive]
pub struct BackupSummary {
    /// Its ledger lacks the tables and the open transactions, so look up nothing.
    pub backup: Backup,
    pub open_transactions: usize,
}

#[derive(Serialize, Deserialize)]
struct Head {
    /// Always 0: a cluster has one group.
    group: u16,
    nodes: BTreeMap<u64, String>,
    retired: BTreeSet<u64>,
    /// How many follow, each as its name, its length and its bytes.
    sections: usize,
}

/// Why a file cannot be restored.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum BackupError {
    #[error("it is not a file that `verdict backup` wrote")]
    NoBackup,
    #[error("it is damaged or incomplete: use another copy")]
    Damaged,
    #[error("it has backup format {0}, and this program reads {FORMAT}: run a newer program")]
    Format(u8),
    #[error("it holds no formed cluster of version 4 or later")]
    NoCluster,
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
}

impl Backup {
    #[must_use]
    pub fn new(ledger: Ledger, nodes: BTreeMap<u64, String>, retired: BTreeSet<u64>) -> Self {
        Self { ledger, nodes, retired }
    }

    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        write_backup(self).flat_map(|piece| piece.expect("its tables are in memory")).collect()
    }

    /// # Errors
    /// A [`BackupError`] unless the file is whole, and this program can read all of it.
    pub fn decode(file: &[u8]) -> Result<Self, BackupError> {
        let file: Arc<dyn Source> = Arc::new(Bytes::copy_from_slice(file));
        read(&file, |_| false).map_err(|error| error.downcast().unwrap_or(BackupError::Damaged))
    }
}

/// The file, one piece at a time. Use nothing after an error.
pub fn write_backup(backup: Backup) -> impl Iterator<Item = io::Result<Vec<u8>>> + Send {
    let snapshot = backup.ledger.snapshot();
    let tables = snapshot.tables();
    let others = snapshot.without_tables();
    let count = others.len() + tables.len();
    let others = others.into_iter().map(|(name, encoder)| Ok((name, encoder.measure())));
    let tables = tables.into_iter().map(|(name, table)| Ok((name, Measured::of(table.read_whole()?))));
    write_file(count, others.chain(tables), backup)
}

/// The tables that are not `known`, each with its name. Then, without a name, the pieces of a file whose tables are empty.
pub fn write_split_backup(
    backup: Backup,
    known: BTreeSet<String>,
) -> impl Iterator<Item = io::Result<(String, Bytes)>> + Send {
    let snapshot = backup.ledger.snapshot();
    let tables = snapshot.tables();
    let others = snapshot.without_tables();
    let count = others.len() + tables.len();
    let others = others.into_iter().map(|(name, encoder)| (name, encoder.measure()));
    let empty: Vec<_> = tables.iter().map(|(name, _)| (name.clone(), Measured::of(Bytes::new()))).collect();
    let file = write_file(count, others.chain(empty).map(Ok), backup);
    let tables = tables.into_iter().filter(move |(name, _)| !known.contains(name));
    let tables = tables.map(|(name, table)| Ok((name, table.read_whole()?)));
    tables.chain(file.map(|piece| Ok((String::new(), piece?.into()))))
}

fn write_file(
    count: usize,
    sections: impl Iterator<Item = io::Result<(String, Measured)>> + Send,
    backup: Backup,
) -> impl Iterator<Item = io::Result<Vec<u8>>> + Send {
    let head = Head { group: 0, nodes: backup.nodes, retired: backup.retired, sections: count };
    let head = [MAGIC, &[FORMAT], &postcard::to_vec(&head).expect("it has only plain values")].concat();
    let sections = sections.flat_map(write_section);
    let mut pieces = iter::once(Ok(head)).chain(sections);
    let mut checksum = Some(Sha256::new());
    iter::from_fn(move || match pieces.next() {
        Some(piece) => Some(piece.inspect(|piece| checksum.iter_mut().for_each(|checksum| checksum.update(piece)))),
        None => Some(Ok(checksum.take()?.finalize().to_vec())),
    })
}

/// Its name, its length and its bytes.
fn write_section(section: io::Result<(String, Measured)>) -> Box<dyn Iterator<Item = io::Result<Vec<u8>>> + Send> {
    match section {
        Ok((name, Measured { length, pieces })) => {
            let label = postcard::to_vec(&(name, length)).expect("it has only plain values");
            let pieces = pieces.filter(|piece| !piece.is_empty()).map(Vec::from);
            Box::new(iter::once(label).chain(pieces).map(Ok))
        }
        Err(error) => Box::new(iter::once(Err(error))),
    }
}

/// Checks a file, and leaves its tables in it. They get no index, so looking up keys is slow.
///
/// # Errors
/// That of the source, or one with a [`BackupError`].
pub fn open_backup(file: &Arc<dyn Source>) -> io::Result<Backup> {
    read(file, is_table)
}

/// Opens what [`write_split_backup`] wrote, and checks each table. Entries can be applied to its ledger.
///
/// # Errors
/// Those of [`open_backup`] and of `open_table`.
pub fn open_split_backup(
    file: &Arc<dyn Source>,
    open_table: impl Fn(&str) -> io::Result<Arc<dyn Source>>,
) -> io::Result<Backup> {
    let mut backup = read_with(read_labels(file)?, is_table, |name, _| open_table(name))?;
    backup.ledger.snapshot().tables().iter().try_for_each(|(_, table)| table.read_whole().map(drop))?;
    backup.ledger.keys.sealed.build_index()?;
    Ok(backup)
}

/// Checks a file as [`open_backup`] does, in little memory: each open transaction is decoded, counted and dropped. Empty
/// tables, as [`write_split_backup`] writes them, are skipped.
///
/// # Errors
/// Those of [`open_backup`].
pub fn check_backup(file: &Arc<dyn Source>) -> io::Result<BackupSummary> {
    let (head, all) = read_labels(file)?;
    let (tables, others): (Vec<_>, Vec<_>) = all.into_iter().partition(|(name, _)| is_table(name));
    for (name, body) in tables.into_iter().filter(|(_, body)| body.length > 0) {
        Ledger::new().open_table(&name, &(Arc::new(body) as _))?;
    }
    let mut open_transactions = 0;
    let decoded = DecodedSnapshot::decode_with(in_pieces(others), &mut |_, _, _| open_transactions += 1);
    Ok(BackupSummary { backup: head.into_backup(into_ledger(decoded)?)?, open_transactions })
}

/// Whether these bytes are the whole table of that name.
#[must_use]
pub fn is_whole_table(name: &str, source: &Arc<dyn Source>) -> bool {
    let mut ledger = Ledger::new();
    ledger.open_table(name, source).is_ok() && ledger.snapshot().tables().iter().any(|(_, it)| it.read_whole().is_ok())
}

/// # Errors
/// Those of [`open_backup`].
pub fn table_names(file: &Arc<dyn Source>) -> io::Result<BTreeSet<String>> {
    Ok(read_labels(file)?.1.into_iter().map(|(name, _)| name).filter(|name| is_table(name)).collect())
}

fn read(file: &Arc<dyn Source>, stays_in_file: fn(&str) -> bool) -> io::Result<Backup> {
    read_with(read_labels(file)?, stays_in_file, |_, body| Ok(Arc::new(body)))
}

fn read_labels(file: &Arc<dyn Source>) -> io::Result<(Head, Vec<(String, Range)>)> {
    let mut rest = checked_contents(file)?;
    rest.split(MAGIC.len() as u64)?;
    let format = rest.decode(1)?;
    if format != FORMAT {
        return Err(io::Error::other(BackupError::Format(format)));
    }
    let head: Head = rest.decode(PIECE_BYTES)?;
    let mut sections = Vec::new();
    for _ in 0..head.sections {
        let (name, length): (String, usize) = rest.decode(LABEL_BYTES)?;
        sections.push((name, rest.split(length as u64)?));
    }
    if rest.length > 0 { Err(damaged()) } else { Ok((head, sections)) }
}

fn read_with(
    (head, all): (Head, Vec<(String, Range)>),
    stays_in_file: fn(&str) -> bool,
    open_table: impl Fn(&str, Range) -> io::Result<Arc<dyn Source>>,
) -> io::Result<Backup> {
    let (tables, others): (Vec<_>, Vec<_>) = all.into_iter().partition(|(name, _)| stays_in_file(name));
    let mut ledger = into_ledger(DecodedSnapshot::decode_pieces(in_pieces(others)))?;
    tables.into_iter().try_for_each(|(name, body)| ledger.open_table(&name, &open_table(&name, body)?))?;
    ledger.keys.count_tenants();
    head.into_backup(ledger)
}

fn in_pieces(sections: Vec<(String, Range)>) -> Vec<(String, Pieces)> {
    sections.into_iter().map(|(name, body)| (name, body.into_pieces())).collect()
}

fn into_ledger(decoded: Result<DecodedSnapshot, SnapshotError>) -> io::Result<Ledger> {
    let mut ledger = Ledger::new();
    match decoded {
        Ok(snapshot) => ledger.restore(snapshot),
        Err(SnapshotError::Unreadable { source, .. }) => return Err(source),
        Err(error) => return Err(io::Error::other(BackupError::from(error))),
    }
    Ok(ledger)
}

impl Head {
    fn into_backup(self, ledger: Ledger) -> io::Result<Backup> {
        if ledger.cluster().is_none() || ledger.version() < ClusterVersion::V4 {
            return Err(io::Error::other(BackupError::NoCluster));
        }
        Ok(Backup::new(ledger, self.nodes, self.retired))
    }
}

/// All but the checksum.
fn checked_contents(file: &Arc<dyn Source>) -> io::Result<Range> {
    let mut rest = Range { file: Arc::clone(file), start: 0, length: file.size() };
    if rest.peek(MAGIC.len())? != MAGIC {
        return Err(io::Error::other(BackupError::NoBackup));
    }
    let contents = rest.split(rest.length.saturating_sub(CHECKSUM_BYTES as u64))?;
    let mut checksum = Sha256::new();
    for piece in contents.clone().into_pieces() {
        checksum.update(piece?);
    }
    if rest.peek(CHECKSUM_BYTES)? == checksum.finalize()[..] { Ok(contents) } else { Err(damaged()) }
}

fn damaged() -> io::Error {
    io::Error::other(BackupError::Damaged)
}

/// A part of the file.
#[derive(Clone, Debug)]
struct Range {
    file: Arc<dyn Source>,
    start: u64,
    length: u64,
}

impl Range {
    fn peek(&self, at_most: usize) -> io::Result<Bytes> {
        self.read(0, usize::try_from(self.length).unwrap_or(at_most).min(at_most))
    }

    fn into_pieces(mut self) -> Pieces {
        Box::new(iter::from_fn(move || {
            (self.length > 0).then(|| self.split(self.length.min(PIECE_BYTES as u64))?.peek(PIECE_BYTES))
        }))
    }

    /// Takes the first bytes away.
    fn split(&mut self, length: u64) -> io::Result<Self> {
        let first = Self { length, ..self.clone() };
        self.length = self.length.checked_sub(length).ok_or_else(damaged)?;
        self.start += length;
        Ok(first)
    }

    fn decode<T: DeserializeOwned>(&mut self, at_most: usize) -> io::Result<T> {
        let bytes = self.peek(at_most)?;
        let (value, rest) = postcard::take_from_bytes(&bytes).map_err(|_| damaged())?;
        self.split((bytes.len() - rest.len()) as u64)?;
        Ok(value)
    }
}

impl Source for Range {
    fn size(&self) -> u64 {
        self.length
    }

    fn read(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        self.file.read(self.start + offset, length)
    }
}
