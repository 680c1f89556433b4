//! The cluster version in the ledger: the first entry sets it, and `SetVersion` raises it.

use std::collections::BTreeMap;

use crate::{
    Applied, ClusterVersion, Command, Ledger, OperatorNote, Refusal, ResourceName, Timeouts, VersionedEntry, apply,
};

/// Applies an entry as the log stores it. An entry in an older format, which was proposed before an upgrade and appended
/// after it, is applied by the present rules. Commands of a version that is not in force are refused.
pub fn apply_versioned(ledger: &mut Ledger, index: u64, stored: &VersionedEntry) -> Applied {
    let VersionedEntry { format, entry } = stored;
    if ledger.cluster.is_none() {
        ledger.version = *format;
    }
    if *format <= ledger.version {
        let applied = apply(ledger, index, entry);
        if *format < ClusterVersion::V9 && ledger.version >= ClusterVersion::V9 {
            ledger.migrate_late_records(&applied.actions);
        }
        return applied;
    }
    ledger.begin_entry(index, entry.at);
    let mut answers = Vec::new();
    for command in &entry.commands {
        if let Command::SetVersion { note, configured } = command {
            ledger.raise_version(*format, note, configured.clone().unwrap_or_default());
        }
        answers.extend(command.properties().has_answer.then_some(Err(Refusal::NotInitialized)));
    }
    ledger.end_entry(Applied { answers, ..Applied::default() })
}

impl Ledger {
    /// The cluster version in force. It has no meaning before the cluster is initialized.
    #[must_use]
    pub fn version(&self) -> ClusterVersion {
        self.version
    }

    fn raise_version(
        &mut self,
        version: ClusterVersion,
        note: &OperatorNote,
        (resources, timeouts): (BTreeMap<ResourceName, String>, Timeouts),
    ) {
        let previous = std::mem::replace(&mut self.version, version);
        if previous == ClusterVersion::V1 {
            self.convert_from_format1(resources, timeouts);
        }
        if previous < ClusterVersion::V9 && version >= ClusterVersion::V9 {
            self.migrate_facts();
        }
        // Earlier versions do not record which xids they report as expired.
        let horizon = self.horizon();
        self.clocks.keep_horizon(horizon);
        self.record_action(note, format!("raised the cluster version from {previous} to {version}"), None);
    }
}
