//! Raises the cluster version, and proposes the commands that need an entry of their own.

use verdict_protocol::{
    ClusterVersion, OperatorNote, Settings,
    internal::{Answer, Command, Entry, Refusal, VersionedEntry, decode_response},
};
use verdict_raft_log::Replica;

use super::{Group, propose::append};

impl Group {
    /// The cluster version, as far as this node has applied the log.
    pub(crate) fn version(&self) -> ClusterVersion {
        self.lock().ledger.version()
    }

    /// Refuses a node whose program is too old, once the entry at which it would stop is purged. It would get snapshots
    /// instead, and release 0.1.1 goes on serving with its old ledger if it cannot read them.
    pub(crate) fn check_program(&self, replica: &Replica, node: u64, highest: u32) -> Result<(), String> {
        if highest >= ClusterVersion::HIGHEST.number() {
            return Ok(());
        }
        let highest = ClusterVersion::new(highest).unwrap_or_default();
        let purged = replica.status().purged;
        let state = self.lock();
        let version = state.ledger.version();
        if highest < version && purged.is_some_and(|purged| purged.index >= state.version_since) {
            return Err(format!(
                "the cluster has version {version}, and the program of node {node} supports only {highest}: start the new \
                 program on the same data folder"
            ));
        }
        Ok(())
    }

    /// Whether the ledger is of version 1, which this program replays but does not serve.
    pub(crate) fn needs_conversion(&self) -> bool {
        self.version() == ClusterVersion::V1
    }

    /// Upgrades a cluster of version 1, with the resources and timeouts of this node's configuration. This node leads, and
    /// has applied all entries of that version. No node of version 1 can take part: its messages have another format.
    pub(super) async fn convert(&self, replica: &Replica, configured: &Settings) -> bool {
        self.lock().start_clock(&mut self.clocks.readings());
        let note = OperatorNote { who: "the leader".to_owned(), why: "the data is of cluster version 1".to_owned() };
        self.raise_version(replica, note, Some(configured)).await
    }

    /// Appends a command in an entry of its own, and returns its answer. Without an answer it may still be applied.
    /// Before cluster version 5 nothing is appended, because older programs would stop at the entry.
    pub(crate) async fn propose_alone(&self, replica: &Replica, command: Command) -> Option<Answer> {
        if self.version() < ClusterVersion::V5 {
            return Some(Err(Refusal::NotInitialized));
        }
        let entry = VersionedEntry::new(self.version(), Entry { at: self.now(), commands: vec![command] }).encode();
        let applied = append(replica, None, entry).await?.ok()?;
        decode_response(&applied.response).ok()?.pop()
    }

    /// Appends `SetVersion` in an entry of its own. Returns whether it was applied; if not, it may still be.
    pub(crate) async fn raise_version(
        &self,
        replica: &Replica,
        note: OperatorNote,
        configured: Option<&Settings>,
    ) -> bool {
        let configured = configured.map(|settings| (settings.resources.clone(), settings.timeouts));
        let commands = vec![Command::SetVersion { note, configured }];
        let entry = VersionedEntry::new(ClusterVersion::HIGHEST, Entry { at: self.now(), commands });
        matches!(append(replica, None, entry.encode()).await, Some(Ok(_)))
    }
}
