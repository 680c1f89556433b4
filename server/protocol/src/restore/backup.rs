//! The file of a backup.
//!
//! ```text
//!   "verdict backup\n" · format (1 byte) · postcard(group, nodes, retired nodes, sections) · SHA-256 of all before
//! ```

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use thiserror::Error;

use crate::{ClusterVersion, DecodedSnapshot, Ledger, SnapshotError, formats::codec::decode_whole};

const MAGIC: &[u8] = b"verdict backup\n";
const FORMAT: u8 = 1;

/// A ledger, and the nodes of its cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Backup {
    pub ledger: Ledger,
    /// The members with their addresses.
    pub nodes: BTreeMap<u64, String>,
    /// The numbers of former members.
    pub retired: BTreeSet<u64>,
}

#[derive(Serialize, Deserialize)]
struct Body {
    /// Always 0: a cluster has one group.
    group: u16,
    nodes: BTreeMap<u64, String>,
    retired: BTreeSet<u64>,
    sections: Vec<(String, Bytes)>,
}

/// Why a file cannot be restored.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum BackupError {
    #[error("it is not a file that `verdict backup` wrote")]
    NoBackup,
    #[error("it is damaged or incomplete: use another copy")]
    Damaged,
    #[error("it has backup format {0}, and this program reads {FORMAT}: run a newer program")]
    Format(u8),
    #[error("it holds no formed cluster of version 4 or later")]
    NoCluster,
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
}

impl Backup {
    #[must_use]
    pub fn new(ledger: Ledger, nodes: BTreeMap<u64, String>, retired: BTreeSet<u64>) -> Self {
        Self { ledger, nodes, retired }
    }

    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let sections = self.ledger.snapshot().sections().into_iter().map(|(id, body)| (id, body())).collect();
        let body = Body { group: 0, nodes: self.nodes, retired: self.retired, sections };
        let mut file = postcard::to_extend(&body, [MAGIC, &[FORMAT]].concat()).expect("sections are plain bytes");
        let checksum: [u8; 32] = Sha256::digest(&file).into();
        file.extend(checksum);
        file
    }

    /// # Errors
    /// A [`BackupError`] unless the file is whole, and this program can read all of it.
    pub fn decode(file: &[u8]) -> Result<Self, BackupError> {
        if !file.starts_with(MAGIC) {
            return Err(BackupError::NoBackup);
        }
        let (contents, checksum) = file.split_last_chunk::<32>().ok_or(BackupError::Damaged)?;
        let computed: [u8; 32] = Sha256::digest(contents).into();
        if computed != *checksum {
            return Err(BackupError::Damaged);
        }
        let body: Body = match contents.strip_prefix(MAGIC) {
            Some([FORMAT, body @ ..]) => decode_whole(body).map_err(|_| BackupError::Damaged)?,
            Some([format, ..]) => return Err(BackupError::Format(*format)),
            Some([]) | None => return Err(BackupError::Damaged),
        };
        let mut ledger = Ledger::new();
        ledger.restore(DecodedSnapshot::decode(body.sections)?);
        if ledger.cluster().is_none() || ledger.version() < ClusterVersion::V4 {
            return Err(BackupError::NoCluster);
        }
        Ok(Self::new(ledger, body.nodes, body.retired))
    }
}
