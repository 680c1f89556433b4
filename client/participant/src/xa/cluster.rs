//! What an application needs to know about its cluster before it can prepare branches.

use std::time::Duration;

use bytes::Bytes;
use thiserror::Error;
use tokio::time::{Instant, sleep};
use verdict_types::{ClusterId, ResourceName};

use verdict_client::{CallError, RefusalCode, Verdict};

/// Why a resource can't be used now.
#[derive(Debug, Error)]
pub enum ClusterError {
    #[error("the cluster is unreachable or overloaded")]
    Unreachable(#[source] CallError),
    #[error("the cluster is not initialized yet: try again once it has a leader")]
    NotInitialized,
    #[error("the cluster does not accept branches of this resource: add it to the nodes' configuration")]
    NotConfigured(#[source] CallError),
}

/// The pause before asking the cluster for its id again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Returns the id of the cluster, which is part of all branch names. Fails unless the cluster has an agent for the
/// resource: without one, a branch could stay prepared for ever.
pub(crate) async fn cluster_for(verdict: &Verdict, resource: &ResourceName) -> Result<ClusterId, ClusterError> {
    let cluster = cluster_id(verdict).await?;
    // The cluster checks the resource's name when a branch registers. So register one, and roll it back.
    let mut trial = verdict.transaction();
    trial.enlist(resource.clone(), Bytes::new()).await.map_err(|error| match error.code() {
        None | Some(RefusalCode::Overloaded) => ClusterError::Unreachable(error),
        Some(_) => ClusterError::NotConfigured(error),
    })?;
    // If the rollback gets lost, the transaction's timeout has the same effect.
    drop(trial.rollback("a program has checked whether the resource is configured").await);
    Ok(cluster)
}

/// A newly started node does not know the id yet. Retries until the deadline.
async fn cluster_id(verdict: &Verdict) -> Result<ClusterId, ClusterError> {
    let by = Instant::now() + verdict.deadline();
    loop {
        let status = verdict.cluster_status().await.map_err(ClusterError::Unreachable)?;
        match status.cluster {
            Some(cluster) => return Ok(cluster),
            None if Instant::now() + RETRY_PAUSE >= by => return Err(ClusterError::NotInitialized),
            None => sleep(RETRY_PAUSE).await,
        }
    }
}
