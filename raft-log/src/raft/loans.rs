//! What this node keeps for peers that copy its snapshot and its log.
//!
//! Under load, later snapshots would remove the sections that a peer is copying, and the purge would remove the entries that
//! follow them. The peer would then begin again, without end. So both stay until it has caught up or falls silent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::types::SnapshotMeta;
use super::wire::SectionInfo;
use crate::NodeId;

/// A peer is silent while it decodes a large snapshot.
const MAX_SILENCE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Default)]
pub(crate) struct Loans(Arc<Mutex<BTreeMap<NodeId, BTreeMap<Way, Loan>>>>);

/// The leader also offers its snapshot to a peer that is fetching one. Each copy has its own loan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Way {
    Sent,
    Fetched,
}

#[derive(Debug)]
struct Loan {
    sections: Vec<SectionInfo>,
    /// The index of the first entry that the peer needs.
    next: u64,
    used_at: Instant,
}

impl Loans {
    /// The peer begins to copy this snapshot.
    pub(crate) fn lend(&self, peer: NodeId, way: Way, meta: &SnapshotMeta, sections: &[SectionInfo]) {
        let next = meta.last_log_id.map_or(0, |last| last.index + 1);
        let loan = Loan { sections: sections.to_vec(), next, used_at: Instant::now() };
        self.0.lock().entry(peer).or_default().insert(way, loan);
    }

    pub(crate) fn renew(&self, peer: NodeId, way: Way) {
        if let Some(loan) = self.0.lock().get_mut(&peer).and_then(|loans| loans.get_mut(&way)) {
            loan.used_at = Instant::now();
        }
    }

    /// The peer copies the log, and has come to this index.
    pub(crate) fn advance(&self, peer: NodeId, next: u64) {
        for loan in self.0.lock().get_mut(&peer).into_iter().flat_map(BTreeMap::values_mut) {
            (loan.next, loan.used_at) = (next, Instant::now());
        }
    }

    pub(crate) fn cancel(&self, peer: NodeId, way: Way) {
        if let Some(loans) = self.0.lock().get_mut(&peer) {
            loans.remove(&way);
        }
    }

    /// The peer has the whole log.
    pub(crate) fn end(&self, peer: NodeId) {
        self.0.lock().remove(&peer);
    }

    pub(crate) fn sections(&self) -> Vec<SectionInfo> {
        self.read_each(|loan| loan.sections.clone()).concat()
    }

    /// For each peer, the index of the first entry that it needs.
    pub(crate) fn needed_entries(&self) -> Vec<u64> {
        self.read_each(|loan| loan.next)
    }

    fn read_each<T>(&self, read: impl Fn(&Loan) -> T) -> Vec<T> {
        let mut loans = self.0.lock();
        for of_peer in loans.values_mut() {
            of_peer.retain(|_, loan| loan.used_at.elapsed() < MAX_SILENCE);
        }
        loans.values().flat_map(BTreeMap::values).map(read).collect()
    }
}
