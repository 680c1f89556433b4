//! Sends the leader's heartbeats.
//!
//! openraft also uses its interval as a time limit: for the handover of a removed leader, and for reporting a heartbeat as
//! failed. That is too short for distant nodes. Therefore openraft is given the [`reply_timeout`] as its interval, and the
//! heartbeats are triggered here.

use std::time::Duration;

use openraft_rt::watch::WatchReceiver;
use tokio::time::sleep;

use super::options::Options;
use super::running::Running;

/// After this time, openraft logs a heartbeat as failed, although a later reply still counts. It waits no longer than
/// `election_min` for a vote.
pub(crate) fn reply_timeout(options: &Options) -> Duration {
    options.election_min * 4 / 5
}

/// Never returns while the replica exists. A peer that has not yet replied gets the next heartbeat when it does.
pub(crate) async fn run(running: &Running) {
    loop {
        sleep(running.options.heartbeat).await;
        if running.raft.metrics().borrow_watched().state.is_leader() {
            // Fails only if the replica has stopped; its status shows why.
            running.raft.trigger().heartbeat().await.ok();
        }
    }
}
