//! Encodes and decodes log entries: splits the list of commands into the parts of a [`layout`], and joins them again.

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use super::layout::{self, Command as Stored, Operation, SetVersion};
use crate::{ClusterVersion, Command, DecodeError, Entry, Remark};

/// An entry together with the format in which the log stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionedEntry {
    pub(crate) format: ClusterVersion,
    pub entry: Entry,
}

impl VersionedEntry {
    /// Commands for a cluster of this version. The entry that initializes a cluster sets its version.
    #[must_use]
    pub fn new(version: ClusterVersion, entry: Entry) -> Self {
        Self { format: version.max(ClusterVersion::V4), entry }
    }

    /// # Panics
    /// If the format cannot hold the commands, or is format 1, which is only read.
    #[must_use]
    pub fn encode(self) -> Bytes {
        self.split().encode()
    }

    /// # Errors
    /// A [`DecodeError`] if this program does not support the format, or cannot read all of the entry.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        layout::VersionedEntry::decode(bytes).map(Self::join)
    }

    fn split(self) -> layout::VersionedEntry {
        let Self { format, entry } = self;
        let count = entry.commands.len();
        let remarks = entry.remarks().map(|(xid, it)| (xid, it.clone())).collect();
        let mut commands = Vec::with_capacity(count);
        let mut set_version = None;
        let mut operation = None;
        for command in entry.commands {
            let needed = command.properties().first_version;
            assert!(format >= needed, "this command needs cluster version {}", needed.number());
            match place(command, format) {
                Place::List(command) => commands.push(command),
                Place::SetVersion(raise) => set_version = Some(raise),
                Place::Operation(rare) => operation = Some(rare),
                Place::Remarks => {}
            }
        }
        // Nodes would skip a part of such an entry.
        assert!(set_version.is_none() && operation.is_none() || count == 1, "this command needs an entry of its own");
        layout::VersionedEntry {
            format,
            entry: layout::Entry { at: entry.at, commands },
            set_version,
            operation,
            remarks,
        }
    }

    fn join(stored: layout::VersionedEntry) -> Self {
        let layout::VersionedEntry { format, entry, set_version, operation, mut remarks } = stored;
        let mut commands: Vec<Command> = match operation {
            // Version 5 ignores the commands and remarks beside an operation.
            Some(operation) => {
                remarks.clear();
                vec![read_operation(operation)]
            }
            None => entry.commands.into_iter().map(read_command).collect(),
        };
        // The order of remarks is part of the ledger, so only those at the end can move into their commands.
        for command in commands.iter_mut().rev() {
            if let Command::Submit { xid, keep_aborted, .. } = command {
                *keep_aborted = remarks.pop_if(|last| *last == (*xid, Remark::KeepAborted)).is_some();
            }
        }
        commands.extend(set_version.map(|SetVersion { note, configured }| Command::SetVersion { note, configured }));
        commands.extend(remarks.into_iter().map(|(xid, remark)| Command::Remark { xid, remark }));
        Self { format, entry: Entry { at: entry.at, commands } }
    }
}

/// The part of an entry that holds a command.
enum Place {
    List(Stored),
    SetVersion(SetVersion),
    Operation(Operation),
    Remarks,
}

fn place(command: Command, format: ClusterVersion) -> Place {
    Place::List(match command {
        Command::InitCluster { cluster, secret, settings } => Stored::InitCluster { cluster, secret, settings },
        Command::Begin { xid, timeout_ms, key, session, tenant } => {
            Stored::Begin { xid, timeout_ms, key, session, tenant }
        }
        Command::Enlist { xid, branches, timeout_ms, tenant } => Stored::Enlist { xid, branches, timeout_ms, tenant },
        Command::Prepare { xid, branches, vote_timeout_ms, delegate, session, tenant } => {
            Stored::Prepare { xid, branches, vote_timeout_ms, delegate, session, tenant }
        }
        Command::Submit { xid, plan, tenant, keep_aborted: _ } => Stored::Submit { xid, plan, tenant },
        Command::Vote { branch, vote, reason, output } => Stored::Vote { branch, vote, reason, output },
        Command::Abort { xid, reason } => Stored::Abort { xid, reason },
        Command::PresumeAbort { xid } => Stored::PresumeAbort { xid },
        Command::Settled { items } => Stored::Settled { items },
        Command::OpenSession { name, instance } => Stored::OpenSession { name, instance },
        Command::Conclude { branch, conclusion } => Stored::Conclude { branch, conclusion },
        Command::Resolve { xid, resolution, note, force, seen: None } => {
            Stored::Resolve { xid, resolution, note, force }
        }
        Command::Forget { xid, note, force } => Stored::Forget { xid, note, force },
        Command::RecordClockOffset { offset_ms } => Stored::RecordClockOffset { offset_ms },
        Command::ChangeSettings { based_on, settings, note, summary } => {
            Stored::ChangeSettings { based_on, settings, note, summary }
        }
        Command::Audit { note, action, fact } => match fact.filter(|_| format >= ClusterVersion::V9) {
            Some(fact) => Stored::AuditFact { note, action, fact },
            None => Stored::Audit { note, action },
        },
        Command::CheckOrigins { xid, origins } => Stored::CheckOrigins { xid, origins },
        Command::Resolve { xid, resolution, note, force, seen: Some(seen) } => {
            return Place::Operation(Operation::Resolve { xid, resolution, note, force, seen });
        }
        Command::AdvanceRestore { stage, note, summary } => {
            return Place::Operation(Operation::AdvanceRestore { stage, note, summary });
        }
        Command::AbortAbandoned { branch } => return Place::Operation(Operation::AbortAbandoned(branch)),
        Command::RecordIdentity { resource, identity } => {
            return Place::Operation(Operation::RecordIdentity(resource, identity));
        }
        Command::RecordServer(record) => return Place::Operation(Operation::RecordServer(record)),
        Command::RecordLoss(record) => return Place::Operation(Operation::RecordLoss(record)),
        Command::Thaw(thaw) => return Place::Operation(Operation::Thaw(thaw)),
        Command::SetVersion { note, configured } => return Place::SetVersion(SetVersion { note, configured }),
        Command::Remark { .. } => return Place::Remarks,
    })
}

fn read_command(command: Stored) -> Command {
    match command {
        Stored::InitCluster { cluster, secret, settings } => Command::InitCluster { cluster, secret, settings },
        Stored::Begin { xid, timeout_ms, key, session, tenant } => {
            Command::Begin { xid, timeout_ms, key, session, tenant }
        }
        Stored::Enlist { xid, branches, timeout_ms, tenant } => Command::Enlist { xid, branches, timeout_ms, tenant },
        Stored::Prepare { xid, branches, vote_timeout_ms, delegate, session, tenant } => {
            Command::Prepare { xid, branches, vote_timeout_ms, delegate, session, tenant }
        }
        Stored::Submit { xid, plan, tenant } => Command::Submit { xid, plan, tenant, keep_aborted: false },
        Stored::Vote { branch, vote, reason, output } => Command::Vote { branch, vote, reason, output },
        Stored::Abort { xid, reason } => Command::Abort { xid, reason },
        Stored::PresumeAbort { xid } => Command::PresumeAbort { xid },
        Stored::Settled { items } => Command::Settled { items },
        Stored::OpenSession { name, instance } => Command::OpenSession { name, instance },
        Stored::Conclude { branch, conclusion } => Command::Conclude { branch, conclusion },
        Stored::Resolve { xid, resolution, note, force } => {
            Command::Resolve { xid, resolution, note, force, seen: None }
        }
        Stored::Forget { xid, note, force } => Command::Forget { xid, note, force },
        Stored::RecordClockOffset { offset_ms } => Command::RecordClockOffset { offset_ms },
        Stored::ChangeSettings { based_on, settings, note, summary } => {
            Command::ChangeSettings { based_on, settings, note, summary }
        }
        Stored::Audit { note, action } => Command::Audit { note, action, fact: None },
        Stored::AuditFact { note, action, fact } => Command::Audit { note, action, fact: Some(fact) },
        Stored::CheckOrigins { xid, origins } => Command::CheckOrigins { xid, origins },
    }
}

fn read_operation(operation: Operation) -> Command {
    match operation {
        Operation::Resolve { xid, resolution, note, force, seen } => {
            Command::Resolve { xid, resolution, note, force, seen: Some(seen) }
        }
        Operation::AdvanceRestore { stage, note, summary } => Command::AdvanceRestore { stage, note, summary },
        Operation::AbortAbandoned(branch) => Command::AbortAbandoned { branch },
        Operation::RecordIdentity(resource, identity) => Command::RecordIdentity { resource, identity },
        Operation::RecordServer(record) => Command::RecordServer(record),
        Operation::RecordLoss(record) => Command::RecordLoss(record),
        Operation::Thaw(thaw) => Command::Thaw(thaw),
    }
}

pub(crate) fn encode(format: ClusterVersion, value: &impl Serialize) -> Bytes {
    postcard::to_vec(&(format.byte(), value)).expect("the ledger has no unserializable value").into()
}

/// Why bytes are not the encoding of a value.
pub(crate) type Malformed = postcard::DeserializerError<postcard::UnexpectedEnd, std::convert::Infallible>;

/// Bytes that are left over are an error: they would be fields that this program drops.
pub(crate) fn decode_whole<T: DeserializeOwned>(body: &[u8]) -> Result<T, Malformed> {
    postcard::from_bytes_exact(body)
}

/// What to do about data of a format that this program does not read.
pub(crate) fn advise(found: u8) -> &'static str {
    if found > ClusterVersion::HIGHEST.byte() {
        "run a newer program on this data folder"
    } else {
        "no release wrote that format; keep the data folder, and run the program that wrote it"
    }
}
