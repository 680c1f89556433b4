//! Cluster version 1: reads the entries and snapshots of release 0.1.0.
//!
//! They are translated into today's types and applied by today's ledger. Where the rules have changed since, the ledger
//! asks [`rules`] for those of its version, because another rule could commit what that release has aborted. A cluster
//! does not serve at version 1: its first leader appends `SetVersion`, and every node converts its ledger at that entry.
//! Nothing is rewritten in place, so a node that is killed meanwhile replays its log again.

mod entry;
mod rules;
mod snapshot;

use std::{collections::BTreeMap, sync::Arc};

pub(super) use entry::decode_entry;
pub(super) use snapshot::{decode_bucket, decode_open};

use crate::{
    Ledger, Phase, ResourceName, Settings, Timeouts,
    ledger::{audit::Audit, usage::Usage},
};

impl Ledger {
    /// Removes what a replay adds and a snapshot of format 1 lacks. Otherwise the ledger would depend on the snapshot that
    /// a node has started from.
    pub(super) fn reduce_to_format1(&mut self) {
        self.audit = Audit::default();
        for xid in self.open.keys().copied().collect::<Vec<_>>() {
            let Some(open) = self.open.get_mut(&xid).map(Arc::make_mut) else { continue };
            if let Phase::Decided { at, .. } = &mut open.phase {
                *at = open.began_at;
            }
        }
    }

    /// Call it when the new version is in force: it counts the usage of limits again, by the new rules.
    pub(super) fn convert_from_format1(&mut self, resources: BTreeMap<ResourceName, String>, timeouts: Timeouts) {
        self.reduce_to_format1();
        self.usage = Usage::default();
        self.sessions.values_mut().for_each(|session| session.undecided.clear());
        self.index_open();
        self.replace_settings(Settings { rules: self.settings.rules, resources, timeouts, ..Settings::default() });
    }
}
