//! The periodic work of a running replica, and the check that its leader has every committed entry.

use std::io;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use openraft_rt::watch::WatchReceiver;
use tokio::time::{Instant, sleep};

use super::errors::with_causes;
use super::running::Running;
use super::types::TypeConfig;
use super::{hello, members, retired};
use crate::MessageError;

/// Each round costs a sync. So an idle node notices a hanging disk too.
const INTERVAL: Duration = Duration::from_secs(1);

/// Ends with Raft.
pub(crate) async fn run(running: &Running) {
    let Running { options, roster, store, link, peer_logs, .. } = running;
    loop {
        let since = Instant::now();
        sleep(INTERVAL).await;
        let status = running.status.borrow_watched().clone();
        if status.stopped.is_some() {
            return;
        }
        let is_idle = running.folder.record().applied == running.applied();
        if let Err(error) = if is_idle { running.folder.rewrite().await } else { record_applied(running).await } {
            return running.halt(with_causes(&error)).await;
        }
        if status.leads() {
            members::finish_joint(running).await;
        }
        if peer_logs.active_since(since).is_empty() {
            // A removed node receives nothing more, not even the commit of its removal.
            hello::ask_peers(options, roster, store.last(), &**link).await;
        }
        if roster.is_retired(options.node) {
            return running.halt(retired::refusal(options.node)).await;
        }
    }
}

pub(crate) async fn record_applied(running: &Running) -> io::Result<()> {
    let applied = running.applied();
    running.folder.update(move |record| record.applied = record.applied.max(applied)).await
}

/// Stops the replica if the leader's log contradicts an entry that was applied here. Raft would overwrite the entry, or
/// continue after it with another history. A deposed leader may have such a log, and Raft refuses it.
pub(crate) async fn check_history(
    running: &Running,
    request: &AppendEntriesRequest<TypeConfig>,
) -> Result<(), MessageError> {
    let Some(applied) = running.applied() else { return Ok(()) };
    let leader = request.vote.leader_id;
    let is_deposed = running.store.vote().is_some_and(|own| own.leader_id > leader);
    // Within one log, ids are ordered like their indexes.
    let agrees = request
        .prev_log_id
        .into_iter()
        .chain(request.entries.iter().map(|entry| entry.log_id))
        .all(|id| id.cmp(&applied) == id.index.cmp(&applied.index));
    if is_deposed || agrees {
        return Ok(());
    }
    let reason = format!(
        "commits were lost: this node has applied entry {}, and the leader, node {}, does not have it. A node was probably \
         started from an older copy of its data folder. Keep this folder, and see docs/membership.md",
        applied.index, leader.node_id
    );
    running.roster.record_lost_commits();
    Box::pin(running.halt(reason.clone())).await;
    Err(MessageError::Stopped { reason })
}
