//! A leader that no majority acknowledges falls silent for a while, so that the others elect a new one.
//!
//! Such a leader refuses all work. But its messages may still arrive, if only the replies are lost or late, and then no
//! follower starts an election. openraft never steps down, and its own pause leaves out only the heartbeats.
//!
//! If no other node can be elected, the leader goes on after the pause. A short stall of all nodes causes none.

use openraft::ServerState;
use openraft_rt::watch::WatchReceiver;
use tokio::time::sleep;
use tracing::warn;

use super::heartbeats;
use super::running::Running;
use super::types::Vote;

/// Checks are counted, and not time, because this process may have been paused itself.
const CHECKS_PER_TIMEOUT: u32 = 2;
/// The time without a lease before the pause, as a multiple of `election_max`.
const PAUSE_AFTER: u32 = 3;
/// The length of the pause, in the same unit. A follower starts an election within twice `election_max`.
const PAUSE: u32 = 3;

/// Never returns while the replica exists.
pub(crate) async fn run(running: &Running) {
    let Running { options, peer_logs, .. } = running;
    let (mut known, mut failed_checks, mut has_warned) = (None, 0, false);
    loop {
        sleep(options.election_max / CHECKS_PER_TIMEOUT).await;
        // If all disks are slow, the next leader would be no better.
        let leadership = leadership_without_lease(running).filter(|_| !peer_logs.are_slow());
        if leadership != known {
            (known, failed_checks, has_warned) = (leadership, 0, false);
        }
        failed_checks += u32::from(leadership.is_some());
        if failed_checks == PAUSE_AFTER * CHECKS_PER_TIMEOUT {
            if !std::mem::replace(&mut has_warned, true) {
                warn!(
                    "paused as the leader, because no majority replies in time: the others may elect a new one. If round trips \
                     between the nodes take longer than {:?}, raise log.election_min and log.election_max",
                    heartbeats::reply_timeout(options)
                );
            }
            peer_logs.set_silenced(leadership);
            sleep(options.election_max * PAUSE).await;
            peer_logs.set_silenced(None);
            failed_checks = 0;
        }
    }
}

/// The vote of this node, if it leads and no majority has acknowledged a message of the last `election_max`.
fn leadership_without_lease(running: &Running) -> Option<Vote> {
    let metrics = running.raft.metrics();
    let metrics = metrics.borrow_watched();
    let has_lease = metrics.membership_config.voter_ids().eq([metrics.id])
        || metrics.last_quorum_acked.is_some_and(|at| openraft::Instant::elapsed(&*at) < running.options.election_max);
    (metrics.state == ServerState::Leader && !has_lease).then_some(metrics.vote)
}
