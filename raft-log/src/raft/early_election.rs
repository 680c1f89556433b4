//! Starts an election early if the leader's connection has ended, as it does when its process dies.
//!
//! The followers then wait only for the leader's lease, before which nobody votes, and not for a random timeout on top.
//! They stand one after the other. A leader that is merely slow keeps its connection, and one that has connected again is
//! left alone. A late or wrong report costs at most a pre-vote.

use openraft_rt::watch::WatchReceiver;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::running::Running;
use crate::NodeId;

/// Reports that wait to be handled. Further ones are dropped, and the usual timeout applies.
pub(crate) const MAX_REPORTS: usize = 8;

/// Never returns while the replica exists.
pub(crate) async fn run(running: &Running, mut disconnects: mpsc::Receiver<(NodeId, Instant)>) {
    let Running { options, raft, roster, peer_logs, status, .. } = running;
    let leadership = || {
        let status = status.borrow_watched();
        (status.leader, status.term)
    };
    while let Some((peer, at)) = disconnects.recv().await {
        let (leader, term) = leadership();
        if leader != Some(peer) {
            continue;
        }
        // The leader's last messages may still be processed, here and at the other followers.
        let silent_from = at + options.heartbeat / 5;
        sleep_until(silent_from + options.election_max).await;
        // A node that has handed over had a reason, which probably still holds.
        let stands_last = peer_logs.handed_over_before(term);
        for _ in roster.voters().into_iter().filter(|voter| stands_last || *voter != peer && *voter < options.node) {
            sleep(options.heartbeat / 2).await;
        }
        if leadership() == (leader, term) && !peer_logs.active_since(silent_from).contains(&peer) {
            // Fails only if the replica has stopped; its status shows why.
            raft.trigger().elect(true).await.ok();
        }
    }
}
