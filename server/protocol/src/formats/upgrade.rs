//! The cluster version in the ledger: the first entry sets it, and `SetVersion` raises it.

use super::codec::SetVersion;
use crate::{Answer, Applied, Change, ClusterVersion, Ledger, Operation, Refusal, VersionedEntry};

impl Ledger {
    /// The cluster version in force. It has no meaning before the cluster is initialized.
    #[must_use]
    pub fn version(&self) -> ClusterVersion {
        self.version
    }

    /// Applies an entry as the log stores it. An entry in an older format, which was proposed before an upgrade and appended
    /// after it, is applied by the present rules. Commands of a version that is not in force are refused.
    pub fn apply_versioned(&mut self, index: u64, stored: &VersionedEntry) -> Applied {
        if self.cluster.is_none() {
            self.version = stored.format;
        }
        if stored.format <= self.version {
            // A repeated `SetVersion` ends here, and changes nothing.
            let Some(operation) = &stored.operation else {
                self.add_remarks(&stored.remarks);
                let applied = self.apply(index, &stored.entry);
                self.drop_stray_remarks(&stored.remarks);
                return applied;
            };
            self.begin_entry(index, stored.entry.at);
            let mut changes = Vec::new();
            let answers = vec![self.apply_operation(operation, &mut changes)];
            return self.end_entry(Applied { answers, changes, ..Applied::default() });
        }
        self.begin_entry(index, stored.entry.at);
        if let Some(set_version) = &stored.set_version {
            self.set_version(stored.format, set_version);
        }
        let answers =
            vec![Err(Refusal::NotInitialized); stored.entry.commands.len() + usize::from(stored.operation.is_some())];
        self.end_entry(Applied { answers, ..Applied::default() })
    }

    fn apply_operation(&mut self, operation: &Operation, changes: &mut Vec<Change>) -> Answer {
        if self.cluster.is_none() {
            return Err(Refusal::NotInitialized);
        }
        match operation {
            Operation::AdvanceRestore { stage, note, summary } => self.advance_restore(*stage, note, summary, changes),
            Operation::Thaw(thaw) => self.apply_thaw(thaw, changes),
            Operation::Resolve { xid, .. } if self.is_held(*xid) => Err(Refusal::FROZEN),
            Operation::Resolve { xid, resolution, note, force, seen } => {
                if self.fingerprint(*xid) == *seen {
                    self.resolve(*xid, *resolution, note, *force, changes)
                } else {
                    self.answer_outdated(*xid, *resolution, note)
                }
            }
        }
    }

    fn set_version(&mut self, version: ClusterVersion, SetVersion { note, configured }: &SetVersion) {
        let previous = std::mem::replace(&mut self.version, version);
        if previous == ClusterVersion::V1 {
            let (resources, timeouts) = configured.clone().unwrap_or_default();
            self.convert_from_format1(resources, timeouts);
        }
        // Earlier versions do not record which xids they report as expired.
        let horizon = self.horizon();
        self.clocks.keep_horizon(horizon);
        self.record_action(note, format!("raised the cluster version from {previous} to {version}"));
    }
}
