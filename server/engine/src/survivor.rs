//! Reads the folder of a stopped node.

use std::{collections::BTreeMap, io, sync::Arc};

use bytes::Bytes;
use verdict_protocol::{
    Backup, CACHED_BLOCKS, Command, DecodedSnapshot, Ledger, VersionedEntry, add_tables, apply_versioned, finish_reads,
    is_table,
};
use verdict_raft_log::{NodeId, Options, files::Disk, open_folder};

use crate::group::tables::named_source;

/// Reads what a stopped node is known to have applied. Also returns its later entries by index: a majority may have replaced
/// them, so they are only hints for people. The ledger reads its tables from `disk`, so keep that.
///
/// # Errors
/// If the folder is empty, damaged, or belongs to another node.
pub fn read_survivor(disk: &Arc<dyn Disk>, node: NodeId) -> io::Result<(Backup, BTreeMap<u64, Bytes>)> {
    let (folder, files) = open_folder(disk, &Options::new(node, BTreeMap::new()), is_table)?;
    let mut ledger = Ledger::new();
    if folder.snapshot.is_some() {
        let mut snapshot = DecodedSnapshot::decode(folder.sections).map_err(io::Error::other)?;
        add_tables(&mut snapshot, &files.into_iter().map(named_source).collect::<Vec<_>>())?;
        ledger.restore(snapshot);
    }
    for (position, body) in &folder.entries {
        apply_versioned(&mut ledger, position.index, &VersionedEntry::decode(body).map_err(io::Error::other)?);
        finish_reads(&mut ledger, CACHED_BLOCKS)?;
    }
    let mut tail = BTreeMap::new();
    for (position, body) in &folder.tail {
        let mut stored = VersionedEntry::decode(body).map_err(io::Error::other)?;
        tail.insert(position.index, body.clone());
        // The cluster's id is needed in any case: participants and the names of branches contain it.
        if ledger.cluster().is_none() {
            stored.entry.commands.retain(|command| matches!(command, Command::InitCluster { .. }));
            apply_versioned(&mut ledger, position.index, &stored);
        }
    }
    let nodes = folder.members.into_iter().map(|(node, address)| (node.0, address)).collect();
    Ok((Backup::new(ledger, nodes, folder.retired.iter().map(|node| node.0).collect()), tail))
}
