//! The released way to build entries and to apply them.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Answer, Command, Entry, Operation, Refusal, VersionedEntry};
use crate::{
    AuditRecord, Change, ClusterVersion, DecodeError, EndedTransaction, Ledger, ListedBranch, LogTime, OperatorNote,
    Remark, ResourceName, SessionRef, TenantName, Timeouts, Transition, Xid,
    formats::{codec, layout::SetVersion},
    internal,
};

/// The result of applying one entry. Each list is in the order of the commands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    pub answers: Vec<Answer>,
    pub changes: Vec<Change>,
    pub transitions: Vec<Transition>,
    pub ended: Vec<EndedTransaction>,
    pub actions: Vec<AuditRecord>,
}

impl Applied {
    fn from_live(internal::Applied { answers, changes, transitions, ended, actions }: internal::Applied) -> Self {
        let answers = answers.into_iter().map(|answer| answer.map_err(Refusal::from_live)).collect();
        Self { answers, changes, transitions, ended, actions }
    }
}

impl Ledger {
    /// Applies the entry at `index` of the log. Entries must come in the order of the log, each once.
    pub fn apply(&mut self, index: u64, entry: &Entry) -> Applied {
        let commands = entry.commands.iter().cloned().map(codec::read_command).collect();
        Applied::from_live(internal::apply(self, index, &internal::Entry { at: entry.at, commands }))
    }

    /// Applies an entry as the log stores it. Commands of a version that is not in force are refused.
    pub fn apply_versioned(&mut self, index: u64, stored: &VersionedEntry) -> Applied {
        Applied::from_live(internal::apply_versioned(self, index, &internal::VersionedEntry::join(stored.clone())))
    }

    /// The limit or fence for which a Prepare of an unknown transaction would be refused now.
    #[must_use]
    pub fn refusal_of_new(
        &self,
        xid: Xid,
        branches: &[ListedBranch],
        session: Option<&SessionRef>,
        tenant: Option<&TenantName>,
    ) -> Option<Refusal> {
        internal::refusal_of_new(self, xid, branches, session, tenant).map(Refusal::from_live)
    }
}

impl Command {
    /// An upper bound of its size in an entry, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        codec::read_command(self.clone()).size()
    }
}

impl Entry {
    /// The format version that [`Entry::encode`] writes.
    pub const VERSION: u8 = 4;

    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::encode(ClusterVersion::V4, self)
    }

    /// Reads the time and the commands of an entry of any format. To apply it, use [`VersionedEntry::decode`].
    ///
    /// # Errors
    /// A [`DecodeError`] if the entry has a newer format version or is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        VersionedEntry::decode(bytes).map(|versioned| versioned.entry)
    }
}

impl VersionedEntry {
    /// Commands for a cluster of this version. The entry that initializes a cluster sets its version.
    #[must_use]
    pub fn new(version: ClusterVersion, entry: Entry) -> Self {
        Self { format: version.max(ClusterVersion::V4), entry, set_version: None, operation: None, remarks: Vec::new() }
    }

    /// Adds remarks. An entry for a cluster version before 5 is encoded without them.
    #[must_use]
    pub fn with_remarks(self, remarks: Vec<(Xid, Remark)>) -> Self {
        Self { remarks, ..self }
    }

    /// An entry with one operation, which has one answer. Append it only if cluster version 5 is in force.
    #[must_use]
    pub fn operation(at: LogTime, operation: Operation) -> Self {
        Self { operation: Some(operation), ..Self::new(ClusterVersion::V5, Entry { at, commands: Vec::new() }) }
    }

    /// The entry that raises the cluster version to 5. A cluster of version 1 takes its resources
    /// and timeouts from `configured`.
    #[must_use]
    pub fn set_version(
        at: LogTime,
        note: OperatorNote,
        configured: Option<(BTreeMap<ResourceName, String>, Timeouts)>,
    ) -> Self {
        let entry = Entry { at, commands: Vec::new() };
        Self { set_version: Some(SetVersion { note, configured }), ..Self::new(ClusterVersion::V5, entry) }
    }
}
