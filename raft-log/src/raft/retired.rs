//! The numbers of removed nodes. A number is never used again: its new node could win an election under an old
//! membership.
//!
//! The numbers follow from the membership entries. A snapshot has them in a section that the state machine does not see.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;

use super::snapshot_storage::SnapshotStorage;
use super::types::Members;
use super::wire::SectionInfo;
use crate::{NodeId, Section};

const PREFIX: &str = "raft.retired-";

pub(crate) fn is_section(id: &str) -> bool {
    id.starts_with(PREFIX)
}

/// The nodes that a change of the membership removes.
pub(crate) fn removed(before: &Members, after: &Members) -> Vec<NodeId> {
    before.nodes().filter(|(id, _)| after.get_node(id).is_none()).map(|(id, _)| NodeId(*id)).collect()
}

/// `None` until a node is removed, so that earlier releases can read the snapshot. The set only grows, so its size
/// identifies it.
pub(crate) fn section(retired: &BTreeSet<NodeId>) -> Option<Section> {
    let body: Vec<u8> = retired.iter().flat_map(|node| node.0.to_le_bytes()).collect();
    (!retired.is_empty()).then(|| Section::new(format!("{PREFIX}{}", retired.len()), move || Bytes::from(body)))
}

pub(crate) fn decode(body: &[u8]) -> BTreeSet<NodeId> {
    body.chunks(8).filter_map(|number| Some(NodeId(u64::from_le_bytes(number.try_into().ok()?)))).collect()
}

/// Reads the numbers in a stored snapshot.
pub(crate) async fn load(snapshots: &SnapshotStorage, sections: &[SectionInfo]) -> io::Result<BTreeSet<NodeId>> {
    match sections.iter().find(|section| is_section(&section.id)) {
        Some(section) => Ok(decode(&snapshots.read_section(section).await?)),
        None => Ok(BTreeSet::new()),
    }
}

/// The reply to a removed node. Nodes of other releases compare this text, so it never changes.
pub(crate) fn refusal(node: NodeId) -> String {
    format!("node {node} was removed from the cluster, and its number is retired")
}
