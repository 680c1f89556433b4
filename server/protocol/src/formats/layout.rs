//! The layouts of log entries. The first byte of an entry selects its decoder.
//!
//! ```text
//!   1 · see format1
//!   4 · postcard(at, commands)
//!   5 · postcard(at, commands, optional SetVersion, optional Operation, remarks)
//!   6 · as 5, with further operations
//!   7 · as 6, with a further operation
//! ```
//!
//! Postcard stores fields and variants by position, so only `Operation` can change, at its end.
//! Released programs use them under the same
//! names. The product only converts them, in [`codec`](super::codec).

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    codec::{decode_whole, encode},
    format1,
};
use crate::{
    BranchId, BranchNumber, ClusterId, ClusterVersion, Conclusion, DecodeError, Fingerprint, Instance, Key,
    ListedBranch, LogTime, NewBranch, OperatorNote, Reason, Remark, Resolution, ResourceName, RestoreStage, SagaPlan,
    Secret, SessionName, SessionRef, Settings, SettledItem, StepOutput, TenantName, Thaw, Timeouts, Vote, Xid,
    internal::{KnownIdentity, ServerRecord},
};

/// A change of the ledger, as cluster versions 4 and 5 store it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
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
}

/// A rare change of the ledger that has an entry of its own. It needs cluster version 5.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Operation {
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
    #[doc(hidden)]
    AbortAbandoned(BranchId),
    /// Needs cluster version 7.
    #[doc(hidden)]
    RecordIdentity(ResourceName, KnownIdentity),
    /// Needs cluster version 8.
    #[doc(hidden)]
    RecordServer(Box<ServerRecord>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SetVersion {
    pub(crate) note: OperatorNote,
    pub(crate) configured: Option<(BTreeMap<ResourceName, String>, Timeouts)>,
}

/// A log entry: commands that are appended together. They are applied in order, at the same log time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub at: LogTime,
    pub commands: Vec<Command>,
}

/// An entry together with the format in which the log stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionedEntry {
    pub(crate) format: ClusterVersion,
    pub entry: Entry,
    pub(crate) set_version: Option<SetVersion>,
    pub(crate) operation: Option<Operation>,
    pub(crate) remarks: Vec<(Xid, Remark)>,
}

impl VersionedEntry {
    /// # Panics
    /// If the entry was decoded from format 1, which is only read.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        match self.format {
            ClusterVersion::V1 => panic!("format 1 is only read"),
            ClusterVersion::V4 => encode(ClusterVersion::V4, &self.entry),
            format => encode(format, &(&self.entry, &self.set_version, &self.operation, &self.remarks)),
        }
    }

    /// # Errors
    /// A [`DecodeError`] if this program does not support the format, or cannot read all of the entry.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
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
