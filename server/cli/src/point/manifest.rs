//! `manifest.json`, which describes a point. Later releases must read it, so it only gains optional fields.

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use verdict_protocol::{ClusterId, ResourceName};

use super::{
    error::{Context as _, Result, failed, invalid},
    folder::size_of,
};

pub(super) const MANIFEST: &str = "manifest.json";
pub(super) const FORMAT: u32 = 1;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) format: u32,
    /// Also that of the restore points in PostgreSQL.
    pub(super) name: String,
    pub(super) time: String,
    pub(super) time_ms: u64,
    /// Its id, in hexadecimal.
    pub(super) cluster: String,
    pub(super) paused_ms: u64,
    pub(super) attempts: u32,
    pub(super) databases: BTreeMap<ResourceName, Entry>,
    pub(super) open_sagas: Vec<Saga>,
    pub(super) has_more_open_sagas: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Saga {
    pub(super) xid: String,
    pub(super) key: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) database: String,
    pub(super) identity: String,
    pub(super) dump: Option<DumpFile>,
    #[serde(flatten)]
    pub(super) product: Product,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct DumpFile {
    pub(super) file: PathBuf,
    pub(super) bytes: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "product", rename_all = "lowercase")]
pub(super) enum Product {
    Postgres { lsn: Option<String>, restore_point: Option<RestorePoint> },
    Mariadb { binary_log: Option<BinaryLog> },
    Mysql { binary_log: Option<BinaryLog> },
}

/// Its times are those of the database, in microseconds since the epoch.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RestorePoint {
    /// Read just before it was created.
    pub(super) time_us: i64,
    /// Read just after it was created.
    pub(super) prepared: Vec<PreparedBranch>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PreparedBranch {
    pub(super) name: String,
    pub(super) transaction: u64,
    pub(super) time_us: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct BinaryLog {
    pub(super) server_id: u64,
    /// A replay after the dump starts here, and a recovery to the point stops here.
    #[serde(flatten)]
    pub(super) at: Position,
    /// The dump has the commits before the first of these, and none after the second.
    pub(super) snapshot_between: [Position; 2],
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) file: String,
    pub(super) position: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file, self.position)
    }
}

impl Manifest {
    pub(super) fn read(folder: &Path) -> Result<Self> {
        let path = folder.join(MANIFEST);
        let unreadable = |why: &dyn fmt::Display| invalid(format!("cannot read {}: {why}", path.display()));
        let text = verdict_types::read_text(&path).map_err(|error| unreadable(&error))?;
        match serde_json::from_str::<Self>(&text) {
            Ok(manifest) if manifest.format == FORMAT => Ok(manifest),
            Ok(Self { format, .. }) => Err(unreadable(&format!("its format {format} needs a newer program"))),
            Err(error) => Err(unreadable(&error)),
        }
    }

    pub(super) fn cluster_id(&self) -> Result<ClusterId> {
        hex::FromHex::from_hex(&self.cluster).map(ClusterId).context("the manifest has no valid id of a cluster")
    }

    pub(super) fn entry(&self, resource: &ResourceName) -> Result<&Entry> {
        let known = self.databases.keys();
        self.databases.get(resource).ok_or_else(|| invalid(format!("the point {} has only {known:?}", self.name)))
    }
}

impl Entry {
    pub(super) fn binary_log(&self) -> Option<&BinaryLog> {
        match &self.product {
            Product::Mariadb { binary_log } | Product::Mysql { binary_log } => binary_log.as_ref(),
            Product::Postgres { .. } => None,
        }
    }

    /// The path of its dump. The client would load half a file of SQL without an error, so this checks the size.
    pub(super) fn find_dump(&self, folder: &Path) -> Result<PathBuf> {
        let dump = self.dump.as_ref().ok_or_else(|| invalid(format!("{} has no dump", folder.display())))?;
        let path = folder.join(&dump.file);
        match size_of(&path).context(format!("cannot read {}", path.display()))? {
            bytes if bytes == dump.bytes => Ok(path),
            bytes => Err(failed(format!("{} has {bytes} bytes, and the manifest says {}", path.display(), dump.bytes))),
        }
    }
}
