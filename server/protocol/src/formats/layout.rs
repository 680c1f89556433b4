//! The layouts of log entries. The first byte of an entry selects its decoder.
//!
//! ```text
//!   1 · see format1
//!   4 · postcard(at, commands)
//!   5 · postcard(at, commands, optional SetVersion, optional Operation, remarks)
//!   6 · as 5, with further operations
//!   7, 8 · as 6, each with a further operation
//!   9 · as 8, with further commands, remarks and an operation
//! ```
//!
//! Postcard stores fields and variants by position, so an enum can only gain variants at its end. [`codec`](super::codec)
//! converts these types.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    codec::{decode_whole, encode},
    format1,
};
use crate::{
    BranchId, BranchNumber, ClusterId, ClusterVersion, Conclusion, DecodeError, Fact, Fingerprint, Instance, Key,
    KnownIdentity, ListedBranch, LogTime, LossRecord, NewBranch, OperatorNote, Origin, Reason, Remark, Resolution,
    ResourceName, RestoreStage, SagaPlan, Secret, ServerRecord, SessionName, SessionRef, Settings, SettledItem,
    StepOutput, TenantName, Thaw, Timeouts, Vote, Xid,
};

/// A change of the ledger, as the log stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Command {
    InitCluster {
        cluster: ClusterId,
        secret: Secret,
        settings: Settings,
    },
    Begin {
        xid: Xid,
        timeout_ms: u64,
        key: Option<Key>,
        session: Option<SessionRef>,
        tenant: Option<TenantName>,
    },
    Enlist {
        xid: Xid,
        branches: Vec<NewBranch>,
        timeout_ms: u64,
        tenant: Option<TenantName>,
    },
    Prepare {
        xid: Xid,
        branches: Vec<ListedBranch>,
        vote_timeout_ms: u64,
        delegate: Option<BranchNumber>,
        session: Option<SessionRef>,
        tenant: Option<TenantName>,
    },
    Submit {
        xid: Xid,
        plan: SagaPlan,
        tenant: Option<TenantName>,
    },
    Vote {
        branch: BranchId,
        vote: Vote,
        reason: Option<Reason>,
        output: StepOutput,
    },
    Abort {
        xid: Xid,
        reason: Reason,
    },
    PresumeAbort {
        xid: Xid,
    },
    Settled {
        items: Vec<SettledItem>,
    },
    OpenSession {
        name: SessionName,
        instance: Instance,
    },
    Conclude {
        branch: BranchId,
        conclusion: Conclusion,
    },
    Resolve {
        xid: Xid,
        resolution: Resolution,
        note: OperatorNote,
        force: bool,
    },
    Forget {
        xid: Xid,
        note: OperatorNote,
        force: bool,
    },
    RecordClockOffset {
        offset_ms: i64,
    },
    ChangeSettings {
        based_on: u64,
        settings: Settings,
        note: OperatorNote,
        summary: String,
    },
    Audit {
        note: OperatorNote,
        action: String,
    },
    /// Needs cluster version 9.
    AuditFact {
        note: OperatorNote,
        action: String,
        fact: Fact,
    },
    /// Needs cluster version 9.
    CheckOrigins {
        xid: Xid,
        origins: Vec<Origin>,
    },
}

/// A rare change of the ledger that has an entry of its own. It needs cluster version 5.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Operation {
    Resolve {
        xid: Xid,
        resolution: Resolution,
        note: OperatorNote,
        force: bool,
        seen: Fingerprint,
    },
    AdvanceRestore {
        stage: RestoreStage,
        note: OperatorNote,
        summary: String,
    },
    Thaw(Thaw),
    /// Needs cluster version 6.
    AbortAbandoned(BranchId),
    /// Needs cluster version 7.
    RecordIdentity(ResourceName, KnownIdentity),
    /// Needs cluster version 8.
    RecordServer(Box<ServerRecord>),
    /// Needs cluster version 9.
    RecordLoss(Box<LossRecord>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SetVersion {
    pub(crate) note: OperatorNote,
    pub(crate) configured: Option<(BTreeMap<ResourceName, String>, Timeouts)>,
}

/// A log entry: commands that are appended together. They are applied in order, at the same log time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) at: LogTime,
    pub(crate) commands: Vec<Command>,
}

/// An entry together with the format in which the log stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VersionedEntry {
    pub(crate) format: ClusterVersion,
    pub(crate) entry: Entry,
    pub(crate) set_version: Option<SetVersion>,
    pub(crate) operation: Option<Operation>,
    pub(crate) remarks: Vec<(Xid, Remark)>,
}

impl VersionedEntry {
    /// # Panics
    /// If the entry was decoded from format 1, which is only read.
    #[must_use]
    pub(crate) fn encode(&self) -> Bytes {
        match self.format {
            ClusterVersion::V1 => panic!("format 1 is only read"),
            ClusterVersion::V4 => encode(ClusterVersion::V4, &self.entry),
            format => encode(format, &(&self.entry, &self.set_version, &self.operation, &self.remarks)),
        }
    }

    /// # Errors
    /// A [`DecodeError`] if this program does not support the format, or cannot read all of the entry.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (&found, body) = bytes.split_first().ok_or(DecodeError::Empty)?;
        let unsupported = DecodeError::Version { found, known: ClusterVersion::HIGHEST.byte() };
        let format = ClusterVersion::new(found.into()).ok_or(unsupported)?;
        let (entry, set_version, operation, remarks) = match format {
            ClusterVersion::V1 => (format1::decode_entry(body)?, None, None, Vec::new()),
            ClusterVersion::V4 => (decode_whole(body)?, None, None, Vec::new()),
            _ => decode_whole(body)?,
        };
        Ok(Self { format, entry, set_version, operation, remarks })
    }
}
