//! The file `bootstrap` in the data folder: the node may form a cluster, although it has `join`.
//!
//! The permission is not in the configuration, because it must not outlast the data: founders that have lost their disks
//! would form a second cluster.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Args;
use verdict_support::private_file;

use crate::{config::Config, data_version, serve::ServeError};

const FILE: &str = "bootstrap";

/// Allow a node to form a new cluster at its next start.
///
/// Run it once on each node of a new cluster, as the node's user. Never run it for a node that has lost its data.
#[derive(Debug, Args)]
pub struct Bootstrap {
    /// Configuration file of the node.
    #[arg(long, value_name = "FILE", env = "VERDICT_CONFIG")]
    config: PathBuf,
    /// Do nothing, instead of failing, if the node is in a cluster already.
    #[arg(long)]
    if_new: bool,
}

impl Bootstrap {
    pub fn run(self) -> Result<ExitCode, ServeError> {
        let Config { options, data, membership, .. } = Config::load(&self.config)?;
        let founders: BTreeSet<_> = options.nodes.values().collect();
        if let Some(other) = membership.join.iter().find(|address| !founders.contains(address)) {
            return Err(ServeError::NoFounder(other.clone()));
        }
        match data_version::is_recorded(&data) {
            Ok(false) => {}
            Ok(true) if self.if_new => return Ok(ExitCode::SUCCESS),
            Ok(true) => return Err(ServeError::IsMember(data)),
            Err(source) => return Err(ServeError::Data { data, source }),
        }
        let created = fs::DirBuilder::new().mode(0o700).recursive(true).create(&data);
        let written = created.and_then(|()| private_file::write(&data.join(FILE), ""));
        written.map_err(|source| ServeError::Data { data, source })?;
        println!("Node {} may form a new cluster at its next start.", options.node.0);
        Ok(ExitCode::SUCCESS)
    }
}

pub(super) fn is_allowed(data: &Path) -> io::Result<bool> {
    data.join(FILE).try_exists()
}

/// Call it when the node is in a cluster.
pub(super) fn finish(data: &Path) {
    if let Err(error) = fs::remove_file(data.join(FILE)).and_then(|()| fs::File::open(data)?.sync_all()) {
        tracing::warn!(%error, "could not delete the file `{FILE}` in the data folder: delete it by hand");
    }
}
