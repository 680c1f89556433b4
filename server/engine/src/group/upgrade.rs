//! Raises the cluster version, and proposes the commands that need an entry of their own.

use verdict_protocol::{
    Answer, ClusterVersion, Command, Entry, OperatorNote, Settings, VersionedEntry, decode_response,
};
use verdict_raft_log::Replica;

use super::{Group, propose::append};

impl Group {
    /// The cluster version, as far as this node has applied the log.
    pub(crate) fn version(&self) -> ClusterVersion {
        self.lock().ledger.version()
    }

    /// Appends a command in an entry of its own, and returns its answer. Without an answer it may still be applied.
    pub(crate) async fn propose_alone(&self, replica: &Replica, command: Command) -> Option<Answer> {
        let entry = VersionedEntry::new(self.version(), Entry { at: self.now(), commands: vec![command] }).encode();
        let applied = append(replica, None, entry).await?.ok()?;
        decode_response(&applied.response).ok()?.pop()
    }

    /// Appends `SetVersion` in an entry of its own. Returns whether it was applied; if not, it may still be.
    pub(crate) async fn raise_version(
        &self,
        replica: &Replica,
        version: ClusterVersion,
        note: OperatorNote,
        configured: Option<&Settings>,
    ) -> bool {
        let configured = configured.map(|settings| (settings.resources.clone(), settings.timeouts));
        let commands = vec![Command::SetVersion { note, configured }];
        let entry = VersionedEntry::new(version, Entry { at: self.now(), commands });
        matches!(append(replica, None, entry.encode()).await, Some(Ok(_)))
    }
}
