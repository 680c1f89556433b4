//! The formats of log entries. The first byte of an entry selects its decoder.
//!
//! ```text
//!   1 · see format1
//!   4 · postcard(at, commands)
//!   5 · postcard(at, commands, optional SetVersion, optional Operation, remarks)
//! ```
//!
//! Postcard stores fields and variants by position, so a released layout never changes.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::format1;
use crate::{
    ClusterVersion, DecodeError, Entry, LogTime, Operation, OperatorNote, Remark, ResourceName, Timeouts, Xid,
};

/// An entry together with the format in which the log stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionedEntry {
    pub(crate) format: ClusterVersion,
    pub entry: Entry,
    pub(crate) set_version: Option<SetVersion>,
    pub(crate) operation: Option<Operation>,
    pub(crate) remarks: Vec<(Xid, Remark)>,
}

/// Raises the cluster version to the format of its entry. A program that does not support the version cannot decode the
/// entry, and stops there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SetVersion {
    pub(crate) note: OperatorNote,
    /// Version 1 kept these settings in the configuration of each node. Upgrades from later versions ignore them.
    pub(crate) configured: Option<(BTreeMap<ResourceName, String>, Timeouts)>,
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

    /// The entry that raises the cluster version to [`ClusterVersion::HIGHEST`]. A cluster of version 1 takes its resources
    /// and timeouts from `configured`.
    #[must_use]
    pub fn set_version(
        at: LogTime,
        note: OperatorNote,
        configured: Option<(BTreeMap<ResourceName, String>, Timeouts)>,
    ) -> Self {
        let entry = Entry { at, commands: Vec::new() };
        Self { set_version: Some(SetVersion { note, configured }), ..Self::new(ClusterVersion::HIGHEST, entry) }
    }

    /// # Panics
    /// If the entry was decoded from format 1, which is only read.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        match self.format {
            ClusterVersion::V1 => panic!("format 1 is only read"),
            ClusterVersion::V4 => self.entry.encode(),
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

pub(crate) fn encode(format: ClusterVersion, value: &impl Serialize) -> Bytes {
    postcard::to_extend(value, vec![format.byte()]).expect("the ledger has no unserializable value").into()
}

/// Bytes that are left over are an error: they would be fields that this program drops.
pub(crate) fn decode_whole<T: DeserializeOwned>(body: &[u8]) -> postcard::Result<T> {
    match postcard::take_from_bytes(body)? {
        (value, []) => Ok(value),
        _ => Err(postcard::Error::DeserializeBadEncoding),
    }
}

/// What to do about data of a format that this program does not read.
pub(crate) fn advise(found: u8) -> &'static str {
    if found > ClusterVersion::HIGHEST.byte() {
        "run a newer program on this data folder"
    } else {
        "no release wrote that format; keep the data folder, and run the program that wrote it"
    }
}
