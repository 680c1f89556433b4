//! Becoming leader, and losing leadership.

use std::{mem, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};
use tracing::{info, warn};
use verdict_protocol::{Event, Settings};
use verdict_raft_log::{NodeId, Replica};

use super::{Group, web_requests::WebRequests};
use crate::{cluster::GrpcPeers, participants::Streams};

/// How often a leader with participants' streams confirms with a majority that it still leads.
const CONFIRM_EVERY: Duration = Duration::from_secs(1);

/// Tells the group and the participants' streams about the leader. Never returns.
pub(crate) async fn follow_raft(
    group: Arc<Group>,
    streams: Streams,
    replica: Replica,
    peers: Arc<GrpcPeers>,
    configured: Settings,
) {
    let mut status = replica.status();
    let mut led_term: Option<u64> = None;
    loop {
        group.set_leader(status.leader);
        if status.leads() && group.needs_conversion() {
            group.convert(&replica, &peers, &configured).await;
            status = replica.status();
            continue;
        }
        let leading_term = status.leads().then_some(status.term);
        if leading_term != led_term {
            if led_term.is_some() {
                info!(term = led_term, "lost leadership");
                group.stop_leading();
                streams.stop_accepting();
            }
            if let Some(term) = leading_term {
                info!(term, "became leader");
                group.start_leading(term);
                streams.start_accepting();
            }
            led_term = leading_term;
        }
        status = replica.leadership_changed(&status).await;
    }
}

/// Ends the streams of a leader that no majority confirms. Never returns.
///
/// There may be a new leader that this node does not know of yet, and the participants have to connect to that one.
pub(crate) async fn confirm(streams: Streams, replica: Replica) {
    loop {
        sleep(CONFIRM_EVERY).await;
        if !streams.is_empty()
            && let Err(error) = replica.read_barrier().await
        {
            warn!(%error, "no majority confirms that this node leads: disconnected its participants");
            streams.end_all();
        }
    }
}

impl Group {
    /// Whether this node leads and its ledger has everything that was acknowledged before.
    pub(crate) fn leads(&self) -> bool {
        self.lock().coordinator.leads()
    }

    /// The leader that Raft knows. It may not have applied all entries yet; see [`Group::leads`].
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.lock().leader
    }

    /// How long ago the last known leader was lost. None while there is a leader, and before the first one.
    pub(crate) fn leaderless_for(&self) -> Option<Duration> {
        self.lock().leader_lost_at.map(|at| at.elapsed())
    }

    fn set_leader(&self, leader: Option<NodeId>) {
        let mut state = self.lock();
        if mem::replace(&mut state.leader, leader) != leader {
            state.leader_lost_at = leader.is_none().then(Instant::now);
            self.leadership_changed.notify_waiters();
        }
    }

    /// Starts the coordinator. This node leads since `term`, and has applied an entry of it.
    fn start_leading(self: &Arc<Self>, term: u64) {
        let mut state = self.lock();
        state.term = term;
        state.web_requests = WebRequests::after(state.ledger.at());
        state.start_clock(&mut self.clocks.readings());
        self.handle_events(state, [Event::BecameLeader]);
        self.leadership_changed.notify_waiters();
    }

    /// Stops the coordinator, and drops what was to be proposed.
    pub(super) fn stop_leading(self: &Arc<Self>) {
        self.holds.stop_listening();
        let mut state = self.lock();
        let dropped = mem::take(&mut state.proposals).len();
        state.record_answers(dropped);
        state.pause = None;
        state.settlements.clear();
        state.remarks = super::Remarks::default();
        state.web_requests = WebRequests::default();
        state.wake_at = None;
        self.handle_events(state, [Event::LostLeadership]);
    }
}
