//! What `verdict dev` would leave behind in the user's databases.

use std::{path::Path, time::Duration};

use tokio::time::timeout;
use verdict_client::{ClusterId, ResourceName};
use verdict_node::config::Config;

/// A database that does not answer must not delay the end.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The databases in which the cluster has prepared branches. Only its data can end those.
pub(super) async fn databases_with_branches(dir: &Path, cluster: ClusterId) -> Vec<ResourceName> {
    let mut names = Vec::new();
    for (name, database) in Config::read(&dir.join("node-1.toml"), []).into_iter().flat_map(|config| config.databases) {
        if let Ok(Ok(branches)) = timeout(ANSWER_WITHIN, database.list_prepared(cluster, 1)).await
            && !branches.is_empty()
        {
            names.push(name);
        }
    }
    names
}
