//! Creates and reads the data folder of a node that is not running. Both functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use openraft::BasicNode;

use super::identity::{FolderRecord, Identity, IdentityFile};
use super::section_files::{SectionFile, SectionFiles};
use super::types::{LeaderId, LogId, Members, Payload, SnapshotMeta, StoredMembers, Vote, position};
use super::{entry_codec, log_storage, retired};
use crate::files::{Disk, LogFiles, LogOptions, Manifest, SectionId, SnapshotStore, StorageError};
use crate::{NodeId, Options, Position, Section};

/// What a stopped node has stored.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct FolderContents {
    /// `None` in a folder of an earlier release, and before the cluster is initialized.
    pub identity: Option<Identity>,
    /// The last entry that the snapshot contains.
    pub snapshot: Option<Position>,
    /// The snapshot, for [`crate::StateMachine::decode`].
    pub sections: Vec<(String, Bytes)>,
    /// The last entry that is known to be committed.
    pub applied: Option<Position>,
    /// The state machine's entries after the snapshot, up to `applied`.
    pub entries: Vec<(Position, Bytes)>,
    /// Its later entries. They may or may not be committed.
    pub tail: Vec<(Position, Bytes)>,
    /// The members at `applied` and all nodes that the tail adds, with their latest addresses.
    pub members: BTreeMap<NodeId, String>,
    /// The numbers that were retired at `applied`.
    pub retired: BTreeSet<NodeId>,
}

/// Creates a cluster whose only voter is `options.node`, with a snapshot that ends at `index`. If this is interrupted, no
/// node starts from what was written.
///
/// # Errors
/// If the disk fails or is not empty, if the node is retired or has no address in `options.members`, or if `index` is 0.
pub fn create_folder(
    disk: &Arc<dyn Disk>,
    options: &Options,
    identity: Identity,
    index: u64,
    sections: Vec<Section>,
    retired: &BTreeSet<NodeId>,
) -> io::Result<()> {
    create_folder_from(disk, options, identity, index, sections.into_iter().map(Ok), retired)
}

/// Like [`create_folder`], with sections that are read one at a time.
pub fn create_folder_from(
    disk: &Arc<dyn Disk>,
    options: &Options,
    identity: Identity,
    index: u64,
    sections: impl Iterator<Item = io::Result<Section>>,
    retired: &BTreeSet<NodeId>,
) -> io::Result<()> {
    let node = options.node;
    let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidInput, why);
    let address = options.members.get(&node).ok_or_else(|| invalid(format!("node {node} has no address")))?;
    if retired.contains(&node) {
        return Err(invalid(format!("the number {node} is retired: choose one that the cluster has never used")));
    }
    if index == 0 {
        return Err(invalid("the index of the snapshot must be above 0".to_owned()));
    }
    if let Some(name) = disk.list()?.first() {
        return Err(io::Error::new(
            io::ErrorKind::AlreadyExists,
            format!("the data folder is not empty: it has {name:?}"),
        ));
    }
    let folder = IdentityFile::open(disk)?;
    folder.update_blocking(|record| (record.identity, record.incomplete) = (Some(identity), true))?;

    let last = LogId { leader_id: LeaderId { term: 1, node_id: node.0 }, index };
    let members = Members::from(BTreeMap::from([(node.0, BasicNode::new(address))]));
    let meta = SnapshotMeta { last_log_id: Some(last), last_membership: StoredMembers::new(Some(last), members) };
    let (mut snapshots, _) = SnapshotStore::open(Arc::clone(disk))?;
    let mut stored = Vec::new();
    for section in sections.chain(retired::section(retired).map(Ok)) {
        let Section { id, body } = section?;
        stored.push(snapshots.put(SectionId::new(id)?, body)?);
    }
    let meta = postcard::to_vec(&meta).map_err(io::Error::other)?.into();
    snapshots.commit(Manifest { meta, sections: stored })?;

    let mut files = open_log(disk, options)?;
    files.log.purge_up_to(index, log_storage::encode(&last)?)?;
    files.save_vote(log_storage::encode(&Vote { leader_id: last.leader_id, committed: false })?)?;
    folder.update_blocking(|record| (record.applied, record.incomplete) = (Some(last), false))
}

/// Reads the folder of `options.node`. Like a start, this removes what a crash left half written.
///
/// # Errors
/// If the folder is empty, damaged, or belongs to another node.
pub fn read_folder(disk: &Arc<dyn Disk>, options: &Options) -> io::Result<FolderContents> {
    Ok(open_folder(disk, options, |_| false)?.0)
}

/// Like [`read_folder`], but some sections stay in their files. They can be read for as long as `disk` lives.
pub fn open_folder(
    disk: &Arc<dyn Disk>,
    options: &Options,
    stays_on_disk: fn(&str) -> bool,
) -> io::Result<(FolderContents, Vec<SectionFile>)> {
    if !disk.list()?.iter().any(|name| name.starts_with("log-")) {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the folder has no log: name the data folder of a node"));
    }
    let (record, _) = FolderRecord::read(disk)?;
    record.check_complete()?;
    let (mut snapshots, damage) = SnapshotStore::open(Arc::clone(disk))?;
    let files = open_log(disk, options)?;
    if let Some(damage) = damage.or_else(|| files.missing_snapshot(&snapshots)).or_else(|| files.log.damage().cloned())
    {
        return Err(StorageError::Damage(damage).into());
    }

    let mut found = FolderContents { identity: record.identity, ..FolderContents::default() };
    let mut members = Members::default();
    let section_files = SectionFiles::default();
    let mut on_disk = Vec::new();
    section_files.open(disk, stays_on_disk);
    if let Some(manifest) = snapshots.current().cloned() {
        let meta: SnapshotMeta = postcard::from_bytes(&manifest.meta).map_err(io::Error::other)?;
        found.snapshot = meta.last_log_id.as_ref().map(position);
        members = meta.last_membership.membership().clone();
        for section in &manifest.sections {
            let id = section.id.as_str();
            let body = snapshots.read(section)?;
            if retired::is_section(id) {
                found.retired = retired::decode(&body);
            } else if stays_on_disk(id) {
                on_disk.push(section_files.keep(section));
            } else {
                found.sections.push((id.to_owned(), body));
            }
        }
    }
    found.applied = found.snapshot;
    found.members.extend(addresses(&members));

    let first = found.snapshot.map_or(0, |at| at.index + 1);
    let records = files.log.records();
    if records.start > first {
        return Err(io::Error::other(format!("the entries {first} to {} are missing", records.start - 1)));
    }
    let records = files.log.read(first.min(records.end)..records.end, usize::MAX)?;
    let entries = records.iter().map(|it| entry_codec::decode(it.index, &it.body)).collect::<io::Result<Vec<_>>>()?;
    // Only the recorded entry itself proves that those before it are committed.
    let committed = entries.iter().position(|entry| Some(entry.log_id) == record.applied).map_or(0, |at| at + 1);
    for (number, entry) in entries.into_iter().enumerate() {
        let at = position(&entry.log_id);
        let is_committed = number < committed;
        if is_committed {
            found.applied = Some(at);
        }
        match entry.payload {
            Payload::Blank => {}
            Payload::Normal(body) if is_committed => found.entries.push((at, body.0)),
            Payload::Normal(body) => found.tail.push((at, body.0)),
            Payload::Membership(next) => {
                if is_committed {
                    found.retired.extend(retired::removed(&members, &next));
                }
                found.members.extend(addresses(&next));
                members = next;
            }
        }
    }
    found.members.retain(|node, _| !found.retired.contains(node));
    Ok((found, on_disk))
}

fn open_log(disk: &Arc<dyn Disk>, options: &Options) -> io::Result<LogFiles> {
    Ok(LogFiles::open(Arc::clone(disk), LogOptions { id: options.log_id, segment_bytes: options.segment_bytes })?.0)
}

pub(crate) fn addresses(members: &Members) -> BTreeMap<NodeId, String> {
    members.nodes().map(|(id, node)| (NodeId(*id), node.addr.clone())).collect()
}
