//! The file `cluster-version` in the data folder. A program reads it before it opens anything else, so it refuses the data of a
//! newer version without changing it. The log and the snapshots carry their own versions, which stop a node if the file lags.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use verdict_protocol::ClusterVersion;
use verdict_support::private_file;

const FILE: &str = "cluster-version";

/// Whether the node of this folder has been in a cluster. One that has only waited for others has log files too.
pub(super) fn is_recorded(data: &Path) -> io::Result<bool> {
    data.join(FILE).try_exists()
}

pub(super) struct DataVersion {
    file: PathBuf,
    recorded: u32,
}

impl DataVersion {
    /// Fails if the folder needs a newer program.
    pub(super) fn check(data: &Path) -> io::Result<Self> {
        let file = data.join(FILE);
        let recorded = match fs::read_to_string(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => ClusterVersion::V4.number(),
            text => text?.trim().parse().map_err(|_| {
                io::Error::other("its file cluster-version holds no number: write the cluster's version into it")
            })?,
        };
        if recorded > ClusterVersion::HIGHEST.number() {
            return Err(io::Error::other(format!(
                "it has cluster version {recorded}, and this program supports up to {}: run a newer program. The folder is \
                 unchanged",
                ClusterVersion::HIGHEST
            )));
        }
        Ok(Self { file, recorded })
    }

    /// Records the version that the node has applied. A lower one, during a replay, changes nothing.
    pub(super) fn record(&mut self, version: u32) {
        if version > self.recorded {
            self.recorded = version;
            let file = self.file.clone();
            // The caller accepts connections, and must not wait for the disk.
            drop(tokio::task::spawn_blocking(move || match private_file::write(&file, &format!("{version}\n")) {
                Ok(()) => tracing::info!(
                    version,
                    "recorded the cluster version: this node cannot return to an earlier program"
                ),
                Err(error) => {
                    tracing::warn!(%error, "could not record the cluster version, will retry at the next start")
                }
            }));
        }
    }
}
