//! Backups from the folder of a stopped node, and the folder of a restored node. Both functions block.

use std::{collections::BTreeMap, io, sync::Arc};

use verdict_protocol::{Backup, BackupError, Ledger, RestorePlan, read_sections};
use verdict_raft_log::{Identity, NodeId, Options, Section, create_folder_from, files::Disk};

pub use crate::survivor::read_survivor;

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
    let sections = read_sections(ledger.snapshot()).map(|read| read.map(|(id, body)| Section::new(id, || body)));
    let options = Options::new(node, BTreeMap::from([(node, address.to_owned())]));
    create_folder_from(
        disk,
        &options,
        Identity::new(cluster.0, ledger.incarnation()),
        ledger.index(),
        sections,
        &retired,
    )?;
    Ok(ledger)
}
