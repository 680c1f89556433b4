//! Snapshots: the ledger as named sections of bytes.
//!
//! ```text
//!   section = format version (1 byte) · postcard(...)
//!   "open-at-INDEX"       everything but the outcomes
//!   "bucket-N"            a sealed bucket of outcomes: it never changes, and is written and sent once
//!   "bucket-N-at-INDEX"   a bucket that may still grow
//!   "ahead-at-INDEX"      outcomes of xids from the future, if there are any
//!   "keys-N", "keys-N-at-INDEX"   the same buckets for the keys of committed transactions
//!   "sealed-outcomes-N-INDEX", "sealed-keys-N-INDEX"   from version 6, the tables of sealed buckets; they come last
//!   "settings-VERSION"    the settings: written and sent once for each change
//!   "audit-INDEX"         what operators and admins have done, up to this index
//!   "facts-INDEX"         from version 9, what programs need to know of that, up to this index
//!   "remarks-at-INDEX"    the remarks on open transactions, if there are any
//!   "open-part-HASH", "remarks-part-HASH"   a large part of an `XidMap`: written and sent once for each change
//!   "restore-at-INDEX"    the frozen window and the thawed transactions, if the cluster was restored
//!   "identities-at-INDEX"   from version 7, the identities of databases, if there are any
//!   "servers-at-INDEX", "losses-INDEX"   from version 8, their servers, and the commits that were lost up to this index
//!   "markers-at-INDEX", "services-at-INDEX"   from version 9, what shows whether a database or a service has gone back
//! ```
//!
//! The store never writes a known name again, so names end with the cluster version (".v5"). Those that the releases of
//! versions 1 and 4 wrote do not, and at version 4 this program writes the same names and bytes as that release.

use std::{collections::BTreeMap, io, iter, sync::Arc};

use bytes::Bytes;
use thiserror::Error;

use super::{
    codec::{self, advise, decode_whole},
    format1,
    losses::LossesSection,
    pieces::{Encoder, Pieces, ReadError, Reader, encode_map},
};
use crate::{
    BranchId, ClusterId, ClusterVersion, Ledger, LogTime, OpenTransaction, Outcome, Phase, Remark, Secret, Settings,
    Xid,
    ledger::{clocks::Clocks, failovers::Failovers, keys, sessions::Sessions},
    sealed::{AnyTable, Source, is_table},
};

const HIGHEST: ClusterVersion = ClusterVersion::HIGHEST;
const VERSION_SUFFIX: &str = ".v";
const OPEN: &str = "open-at-";
const BUCKET: &str = "bucket-";
const AHEAD: &str = "ahead-at-";
const KEYS: &str = "keys-";
const SETTINGS: &str = "settings-";
const AUDIT: &str = "audit-";
const FACTS: &str = "facts-";
const REMARKS: &str = "remarks-at-";
const OPEN_PART: &str = "open-part-";
const REMARKS_PART: &str = "remarks-part-";
const IDENTITIES: &str = "identities-at-";
const SERVERS: &str = "servers-at-";
const LOSSES: &str = "losses-";
const MARKERS: &str = "markers-at-";
const SERVICES: &str = "services-at-";
const RESTORE: &str = "restore-at-";

/// Encodes a section when its bytes are needed. A section that the store or the peer has already is never encoded.
pub type SectionBody = Box<dyn FnOnce() -> Bytes + Send>;

/// Takes each open transaction that is decoded.
type AddOpen<'a> = &'a mut dyn FnMut(&mut Ledger, Xid, OpenTransaction);

/// A cheap copy of the ledger, to be encoded on another thread. Transactions and buckets are shared until they change.
#[derive(Debug)]
pub struct LedgerSnapshot(Ledger);

/// A decoded snapshot, ready to replace the ledger.
#[derive(Debug)]
pub struct DecodedSnapshot(Ledger);

/// An invalid snapshot.
#[derive(Debug, Error)]
pub enum SnapshotError {
    #[error("section {id:?} has format version {found}, this program reads up to {HIGHEST}: {}", advise(*found))]
    Version { id: String, found: u8 },
    #[error("section {id:?} is malformed: {source}")]
    Malformed { id: String, source: codec::Malformed },
    #[error("section {id:?} cannot be read: {source}")]
    Unreadable { id: String, source: io::Error },
    #[error("section {0:?} is not a valid table")]
    Table(String),
    #[error("section {0:?} has a name that no ledger gives")]
    Name(String),
    #[error("the snapshot has {0} sections of the open table instead of one")]
    Open(usize),
}

/// The contents of the open section. From format 4, it has them in this order.
pub(super) struct OpenSection {
    pub at: LogTime,
    pub index: u64,
    pub cluster: Option<ClusterId>,
    pub secret: Option<Secret>,
    pub open: BTreeMap<Xid, OpenTransaction>,
    pub sessions: Sessions,
    pub clocks: Clocks,
}

impl Ledger {
    #[must_use]
    pub fn snapshot(&self) -> LedgerSnapshot {
        // Without the indexes, which take long to copy.
        LedgerSnapshot(Self {
            at: self.at,
            index: self.index,
            version: self.version,
            cluster: self.cluster,
            secret: self.secret,
            settings: Arc::clone(&self.settings),
            settings_version: self.settings_version,
            audit: Arc::clone(&self.audit),
            facts: Arc::clone(&self.facts),
            clocks: self.clocks,
            open: self.open.clone(),
            outcomes: self.outcomes.clone(),
            keys: self.keys.stored(),
            sessions: self.sessions.clone(),
            remarks: self.remarks.clone(),
            identities: self.identities.clone(),
            failovers: self.failovers.clone(),
            restored: self.restored.clone(),
            ..Self::default()
        })
    }

    /// Rebuilds the indexes that are derived from the open transactions.
    pub(super) fn index_open(&mut self) {
        let keys = &mut self.keys.open;
        let sessions = &mut self.sessions;
        for (xid, open) in self.open.iter() {
            let tenant = open.tenant.as_ref();
            self.usage.add_bytes(*xid, tenant, open.data_bytes());
            if !matches!(open.phase, Phase::Decided { .. }) || open.unsettled().next().is_some() {
                self.usage.insert_transaction(*xid, tenant);
            }
            for (&number, branch) in open.branches.iter().filter(|(_, branch)| self.version.counts_branch(branch)) {
                self.usage.insert_branch(BranchId { xid: *xid, number }, &branch.resource, tenant, open.saga.is_some());
            }
            if matches!(open.phase, Phase::Active { .. }) {
                self.active.insert(*xid);
            }
            let outcome = if let Phase::Decided { outcome, .. } = open.phase { Some(outcome) } else { None };
            let holds_key = outcome.is_none() || open.saga.is_some() && outcome == Some(Outcome::Aborted);
            if let Some(key) = open.key.as_ref().filter(|_| holds_key) {
                keys.insert(key.clone(), *xid);
            }
            if outcome.is_some() {
                continue;
            }
            if let Some(session) = open.session.as_ref().and_then(|session| sessions.get_mut(&session.name)) {
                session.undecided.insert(*xid);
            }
        }
    }

    /// Replaces the whole state by that of the snapshot.
    pub fn restore(&mut self, snapshot: DecodedSnapshot) {
        *self = snapshot.0;
    }
}

impl LedgerSnapshot {
    /// The sections with their names. The same state results in the same names and bytes.
    #[must_use]
    pub fn sections(self) -> Vec<(String, SectionBody)> {
        // Only a node has tables on a disk, and its store has those already.
        let body = |table: Arc<dyn AnyTable>| Box::new(move || table.read_whole().expect("it is in memory")) as _;
        let tables = self.tables().into_iter().map(|(name, table)| (name, body(table)));
        let whole = |encoder: Encoder| -> SectionBody { Box::new(|| encoder.into_whole()) };
        self.without_tables().into_iter().map(|(name, encoder)| (name, whole(encoder))).chain(tables).collect()
    }

    /// Like [`Self::sections`], without ever holding all open transactions a second time.
    #[must_use]
    pub fn sections_in_pieces(self) -> Vec<(String, Pieces)> {
        let read = |table: Arc<dyn AnyTable>| -> Pieces { Box::new(iter::once_with(move || table.read_whole())) };
        let tables = self.tables().into_iter().map(|(name, table)| (name, read(table)));
        let encode = |encoder: Encoder| -> Pieces { Box::new(encoder.into_pieces().map(Ok)) };
        self.without_tables().into_iter().map(|(name, encoder)| (name, encode(encoder))).chain(tables).collect()
    }

    pub(crate) fn tables(&self) -> Vec<(String, Arc<dyn AnyTable>)> {
        self.0.keys.sealed.sections().chain(self.0.outcomes.sealed.sections()).collect()
    }

    pub(crate) fn without_tables(self) -> Vec<(String, Encoder)> {
        let mut ledger = self.0;
        let cluster_version = ledger.version;
        let format = if cluster_version == ClusterVersion::V1 {
            ledger.reduce_to_format1();
            ClusterVersion::V5
        } else {
            cluster_version
        };
        let at = ledger.at;
        let index = ledger.index;
        let bucket_ms = ledger.settings.rules.bucket_ms;
        let mut sections: Vec<(String, Encoder)> = Vec::new();
        let name = |prefix: &str, number: u64, width_ms: u64| {
            let sealed = number.saturating_add(1).saturating_mul(width_ms) <= at.as_millis();
            if sealed { format!("{prefix}{number}") } else { format!("{prefix}{number}-at-{index}") }
        };
        for (number, bucket) in ledger.outcomes.buckets {
            sections.push((
                name(BUCKET, number, bucket_ms),
                Encoder::at_once(move || codec::encode(format, bucket.as_ref())),
            ));
        }
        let ahead = ledger.outcomes.ahead;
        if !ahead.is_empty() {
            sections.push((format!("{AHEAD}{index}"), Encoder::at_once(move || codec::encode(format, ahead.as_ref()))));
        }
        let width_ms = keys::width_ms(&ledger.settings.rules);
        for (number, bucket) in ledger.keys.committed {
            sections.push((name(KEYS, number, width_ms), Encoder::at_once(move || bucket.encode(format))));
        }
        let settings = ledger.settings;
        let version = ledger.settings_version;
        sections.push((
            format!("{SETTINGS}{version}"),
            Encoder::at_once(move || codec::encode(format, &(version, settings.as_ref()))),
        ));
        if let Some(restore) = ledger.restored {
            sections
                .push((format!("{RESTORE}{index}"), Encoder::at_once(move || codec::encode(format, restore.as_ref()))));
        }
        let identities = ledger.identities;
        if !identities.is_empty() {
            sections
                .push((format!("{IDENTITIES}{index}"), Encoder::at_once(move || codec::encode(format, &identities))));
        }
        let Failovers { servers, markers, services, losses, losses_index } = ledger.failovers;
        if !servers.is_empty() {
            sections.push((format!("{SERVERS}{index}"), Encoder::at_once(move || codec::encode(format, &servers))));
        }
        if !markers.is_empty() {
            sections.push((format!("{MARKERS}{index}"), Encoder::at_once(move || codec::encode(format, &markers))));
        }
        if !services.is_empty() {
            sections.push((format!("{SERVICES}{index}"), Encoder::at_once(move || codec::encode(format, &services))));
        }
        if !losses.is_empty() {
            let body = move || LossesSection { index: losses_index, losses }.encode(format);
            sections.push((format!("{LOSSES}{losses_index}"), Encoder::at_once(body)));
        }
        if cluster_version > ClusterVersion::V4 {
            sections.extend(ledger.open.take_sections(OPEN_PART, at, format));
            sections.extend(ledger.remarks.take_sections(REMARKS_PART, at, format));
        }
        let remarks = ledger.remarks;
        if remarks.len() > 0 {
            let lists = move || remarks.iter().map(|(xid, list)| (*xid, Arc::clone(list))).collect();
            let body = move || encode_map(&format.byte(), lists(), &());
            sections.push((format!("{REMARKS}{index}"), Encoder::in_pieces(body)));
        }
        let audit = ledger.audit;
        if let Some(last) = audit.back() {
            sections.push((
                format!("{AUDIT}{}", last.index),
                Encoder::at_once(move || codec::encode(format, audit.as_ref())),
            ));
        }
        let facts = ledger.facts;
        if facts.index > 0 {
            sections.push((
                format!("{FACTS}{}", facts.index),
                Encoder::at_once(move || codec::encode(format, facts.as_ref())),
            ));
        }
        let cluster = ledger.cluster;
        let secret = ledger.secret;
        let sessions = ledger.sessions;
        let open = ledger.open;
        let clocks = ledger.clocks;
        let body = move || {
            let mut open: Vec<_> = open.iter().map(|(xid, transaction)| (*xid, Arc::clone(transaction))).collect();
            open.sort_by_key(|(xid, _)| *xid);
            encode_map(&(format.byte(), at, index, cluster, secret), open, &(&sessions, clocks))
        };
        sections.push((format!("{OPEN}{index}"), Encoder::in_pieces(body)));
        if format > ClusterVersion::V4 {
            sections.iter_mut().for_each(|(id, _)| *id = format!("{id}{VERSION_SUFFIX}{cluster_version}"));
            // The open section comes first: a program of version 4 accepts its name, and reports the newer format.
            sections.rotate_right(1);
        }
        sections
    }
}

/// Encodes or reads one section at a time.
pub fn read_sections(snapshot: LedgerSnapshot) -> impl ExactSizeIterator<Item = io::Result<(String, Bytes)>> + Send {
    type Read = Box<dyn FnOnce() -> io::Result<(String, Bytes)> + Send>;
    let tables = snapshot.tables().into_iter();
    let tables = tables.map(|(name, table)| -> Read { Box::new(move || Ok((name, table.read_whole()?))) });
    let others = snapshot.without_tables().into_iter();
    let others = others.map(|(name, body)| -> Read { Box::new(move || Ok((name, body.into_whole()))) });
    others.chain(tables).collect::<Vec<_>>().into_iter().map(|read| read())
}

/// Adds tables that stay where they are to a snapshot that was decoded without them, and builds the index of keys.
///
/// # Errors
/// If one cannot be read.
pub fn add_tables(snapshot: &mut DecodedSnapshot, tables: &[(String, Arc<dyn Source>)]) -> io::Result<()> {
    tables.iter().try_for_each(|(name, source)| snapshot.0.open_table(name, source))?;
    snapshot.0.keys.count_tenants();
    snapshot.0.keys.sealed.build_index()
}

impl DecodedSnapshot {
    /// Decodes a snapshot.
    ///
    /// # Errors
    /// A [`SnapshotError`] for sections that are malformed, of a newer version, missing or misnamed.
    pub fn decode(sections: Vec<(String, Bytes)>) -> Result<Self, SnapshotError> {
        let one_piece = |bytes| -> Pieces { Box::new(iter::once(Ok(bytes))) };
        Self::decode_pieces(sections.into_iter().map(|(id, bytes)| (id, one_piece(bytes))).collect())
    }

    /// Like [`Self::decode`], and holds few bytes besides the ledger.
    ///
    /// # Errors
    /// Those of [`Self::decode`], and one for a piece that cannot be read.
    pub fn decode_pieces(sections: Vec<(String, Pieces)>) -> Result<Self, SnapshotError> {
        Self::decode_with(sections, &mut |ledger, xid, open| ledger.open.insert(xid, Arc::new(open)))
    }

    pub(crate) fn decode_with(sections: Vec<(String, Pieces)>, add_open: AddOpen<'_>) -> Result<Self, SnapshotError> {
        let open_sections = sections.iter().filter(|(id, _)| id.starts_with(OPEN)).count();
        let mut ledger = Ledger::new();
        for (id, pieces) in sections {
            let unreadable = |source| SnapshotError::Unreadable { id: id.clone(), source };
            let mut reader = Reader::new(pieces);
            if is_table(&id) {
                let table: Arc<dyn Source> = Arc::new(reader.rest().map_err(unreadable)?);
                ledger.open_table(&id, &table).map_err(|_| SnapshotError::Table(id.clone()))?;
                continue;
            }
            let (name, suffix) = id.split_once(VERSION_SUFFIX).map_or((&*id, None), |(name, to)| (name, Some(to)));
            let found = reader.byte().map_err(unreadable)?.unwrap_or(ClusterVersion::V4.byte());
            let unsupported = |found| SnapshotError::Version { id: id.clone(), found };
            let format = ClusterVersion::new(found.into()).ok_or_else(|| unsupported(found))?;
            let version: u8 = suffix.map_or(Ok(found), str::parse).map_err(|_| SnapshotError::Name(id.clone()))?;
            ledger.version = ClusterVersion::new(version.into()).ok_or_else(|| unsupported(version))?;
            match ledger.read_section(name, format, reader, add_open) {
                Ok(true) => {}
                Ok(false) => return Err(SnapshotError::Name(id)),
                Err(ReadError::Malformed(source)) => return Err(SnapshotError::Malformed { id, source }),
                Err(ReadError::Unreadable(source)) => return Err(unreadable(source)),
            }
        }
        for (id, table) in ledger.keys.sealed.sections().chain(ledger.outcomes.sealed.sections()) {
            table.read_whole().map_err(|_| SnapshotError::Table(id.clone()))?;
        }
        ledger.keys.sealed.build_index().expect("its tables are in memory, and checked");
        ledger.in_doubt = ledger.open.values().filter(|open| open.is_in_doubt()).count() as u64;
        ledger.index_open();
        ledger.keys.count_tenants();
        match open_sections {
            1 => Ok(Self(ledger)),
            count => Err(SnapshotError::Open(count)),
        }
    }
}

impl Ledger {
    /// Adds the contents of a section. Returns false if no section has this name.
    fn read_section(
        &mut self,
        name: &str,
        format: ClusterVersion,
        mut reader: Reader,
        add_open: AddOpen<'_>,
    ) -> Result<bool, ReadError> {
        if name.starts_with(OPEN) && format == ClusterVersion::V1 {
            let (section, settings) = format1::decode_open(&reader.rest()?)?;
            self.settings = Arc::new(settings);
            (self.at, self.index, self.clocks) = (section.at, section.index, section.clocks);
            (self.cluster, self.secret) = (section.cluster, section.secret);
            self.sessions = section.sessions;
            section.open.into_iter().for_each(|(xid, open)| add_open(self, xid, open));
            return Ok(true);
        }
        if name.starts_with(OPEN) {
            (self.at, self.index, self.cluster, self.secret) = reader.value()?;
            reader.entries(|xid, open| add_open(self, xid, open))?;
            (self.sessions, self.clocks) = reader.value()?;
        } else if name.starts_with(OPEN_PART) {
            reader.entries(|xid, open| add_open(self, xid, open))?;
        } else if name.starts_with(REMARKS) || name.starts_with(REMARKS_PART) {
            reader.entries(|xid, list: Vec<Remark>| self.remarks.insert(xid, list.into()))?;
        } else {
            return Ok(self.read_short_section(name, format, &reader.rest()?)?);
        }
        reader.finish().map(|()| true)
    }

    /// The same for a section that does not grow with the open transactions.
    fn read_short_section(
        &mut self,
        name: &str,
        format: ClusterVersion,
        body: &[u8],
    ) -> Result<bool, codec::Malformed> {
        let is_format1 = format == ClusterVersion::V1;
        if name.starts_with(AHEAD) {
            self.outcomes.ahead = Arc::new(decode_whole(body)?);
        } else if name.starts_with(SETTINGS) {
            let (version, settings): (u64, Settings) = decode_whole(body)?;
            (self.settings_version, self.settings) = (version, Arc::new(settings));
        } else if name.starts_with(RESTORE) {
            self.restored = Some(Arc::new(decode_whole(body)?));
        } else if name.starts_with(IDENTITIES) {
            self.identities = decode_whole(body)?;
        } else if name.starts_with(SERVERS) {
            self.failovers.servers = decode_whole(body)?;
        } else if name.starts_with(LOSSES) {
            let section = LossesSection::decode(format, body)?;
            (self.failovers.losses_index, self.failovers.losses) = (section.index, section.losses);
        } else if name.starts_with(MARKERS) {
            self.failovers.markers = decode_whole(body)?;
        } else if name.starts_with(SERVICES) {
            self.failovers.services = decode_whole(body)?;
        } else if name.starts_with(AUDIT) {
            self.audit = Arc::new(decode_whole(body)?);
        } else if name.starts_with(FACTS) {
            self.facts = Arc::new(decode_whole(body)?);
        } else if let Some(number) = number_of(name, KEYS) {
            self.keys.committed.insert(number, Arc::new(keys::Bucket::decode(format, body)?));
        } else if let Some(number) = number_of(name, BUCKET) {
            let bucket = if is_format1 { format1::decode_bucket(body)? } else { decode_whole(body)? };
            self.outcomes.buckets.insert(number, Arc::new(bucket));
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    pub(crate) fn open_table(&mut self, name: &str, source: &Arc<dyn Source>) -> io::Result<()> {
        self.keys.sealed.open(name, source)?;
        self.outcomes.sealed.open(name, source)
    }
}

fn number_of(id: &str, prefix: &str) -> Option<u64> {
    let rest = id.strip_prefix(prefix)?;
    rest.split("-at-").next()?.parse().ok()
}
