//! Backups from the folder of a stopped node, and the folder of a restored node. Both functions block.

use std::{collections::BTreeMap, io, sync::Arc};

use verdict_protocol::{Backup, BackupError, Command, DecodedSnapshot, Ledger, RestorePlan, VersionedEntry};
use verdict_raft_log::{Identity, NodeId, Options, Section, create_folder, files::Disk, read_folder};

/// Reads what a stopped node is known to have applied. Also returns its later entries by index: a majority may have replaced
/// them, so they are only hints for people.
///
/// # Errors
/// If the folder is empty, damaged, or belongs to another node.
pub fn read_survivor(disk: &Arc<dyn Disk>, node: NodeId) -> io::Result<(Backup, BTreeMap<u64, VersionedEntry>)> {
    let folder = read_folder(disk, &Options::new(node, BTreeMap::new()))?;
    let mut ledger = Ledger::new();
    if folder.snapshot.is_some() {
        ledger.restore(DecodedSnapshot::decode(folder.sections).map_err(io::Error::other)?);
    }
    for (position, body) in &folder.entries {
        ledger.apply_versioned(position.index, &VersionedEntry::decode(body).map_err(io::Error::other)?);
    }
    let mut tail = BTreeMap::new();
    for (position, body) in &folder.tail {
        let mut stored = VersionedEntry::decode(body).map_err(io::Error::other)?;
        tail.insert(position.index, stored.clone());
        // The cluster's id is needed in any case: participants and the names of branches contain it.
        if ledger.cluster().is_none() {
            stored.entry.commands.retain(|command| matches!(command, Command::InitCluster { .. }));
            ledger.apply_versioned(position.index, &stored);
        }
    }
    let nodes = folder.members.into_iter().map(|(node, address)| (node.0, address)).collect();
    Ok((Backup::new(ledger, nodes, folder.retired.iter().map(|node| node.0).collect()), tail))
}

/// Creates the only node of a new incarnation on an empty disk, and returns its ledger. All earlier numbers are retired.
///
/// # Errors
/// If the plan does not fit the backup, the cluster has used the number, or the disk fails or is not empty.
pub fn restore_node(
    disk: &Arc<dyn Disk>,
    node: NodeId,
    address: &str,
    backup: Backup,
    plan: &RestorePlan,
) -> io::Result<Ledger> {
    let retired = backup.nodes.keys().chain(&backup.retired).copied().map(NodeId).collect();
    let ledger = backup.ledger.into_restored(plan).map_err(io::Error::other)?;
    let cluster = ledger.cluster().ok_or_else(|| io::Error::other(BackupError::NoCluster))?;
    let sections = ledger.snapshot().sections().into_iter().map(|(id, body)| Section { id, body }).collect();
    let options = Options::new(node, BTreeMap::from([(node, address.to_owned())]));
    create_folder(disk, &options, Identity::new(cluster.0, ledger.incarnation()), ledger.index(), sections, &retired)?;
    Ok(ledger)
}
