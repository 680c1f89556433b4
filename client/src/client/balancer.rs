//! Finds the leader behind a TCP load balancer. Followers forward no streams, and each new connection may reach another node.

use std::{future::Future, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

use super::{
    call::Caller,
    error::{CallError, ErrorClass, classify},
};
use crate::{CheckedChannel, wire};

/// Connections in quick succession. A random choice among three nodes misses the leader in one of 650 such rounds.
const DIALS_PER_ROUND: u32 = 16;
pub(super) const DIAL_PAUSE: Duration = Duration::from_millis(20);
/// Longer than followers name a leader that has failed.
const STICKY_AFTER: Duration = Duration::from_secs(5);

fn describe_sticky(address: &str, leader: &str) -> String {
    format!(
        "{address} leads only to followers, and the leader at {leader} is not reachable from here. \
         A sticky load balancer is not supported: see docs/proxies.md"
    )
}

/// The search of one long-lived stream, since it was last open.
#[derive(Debug, Default)]
pub(super) struct BalancerSearch {
    pub(super) address: Option<String>,
    /// Whether the next attempt goes there, after a short pause.
    pub(super) is_dialing: bool,
    /// The error, once the balancer counts as sticky.
    pub(super) sticky: Option<String>,
    misses: u32,
    first_miss_at: Option<Instant>,
}

impl BalancerSearch {
    pub(super) fn at(address: Option<String>) -> Self {
        Self { address, ..Self::default() }
    }

    /// The balancer has chosen a follower, and the leader's own address does not answer.
    pub(super) fn record_miss(&mut self, address: &str, leader: &str) {
        self.misses = self.misses.wrapping_add(1);
        let is_late = self.first_miss_at.get_or_insert_with(Instant::now).elapsed() >= STICKY_AFTER;
        if is_late && self.misses >= 2 * DIALS_PER_ROUND {
            let text = describe_sticky(address, leader);
            if self.sticky.is_none() {
                tracing::error!("could not attach to the cluster, will retry: {text}");
            }
            self.sticky = Some(text);
        }
        self.is_dialing = self.sticky.is_none() && !self.misses.is_multiple_of(DIALS_PER_ROUND);
    }
}

impl Caller {
    /// The leader that an error names, if it has come through an address that may be a balancer's.
    pub(super) fn leader_behind_balancer(&self, node: &str, status: &Status) -> Option<String> {
        let ErrorClass::NotLeader { leader, .. } = classify(status) else { return None };
        let members = status.metadata().get(wire::MEMBERS).and_then(|value| value.to_str().ok());
        leader.filter(|_| self.state().routes.may_be_balancer(node, members))
    }

    /// As [`Self::call`], for a stream that only the leader sends.
    ///
    /// It tries the balancer before the leader's own address, at which a long attempt could use up the deadline.
    pub(super) async fn call_leader<M: Clone, R, F: Future<Output = Result<Response<R>, Status>>>(
        &self,
        deadline: Duration,
        message: M,
        send: impl Fn(CheckedChannel, Request<M>) -> F,
    ) -> Result<R, CallError> {
        let message = &message;
        let send = &send;
        // How many replies in a row have come from followers behind a balancer, and the last one's addresses.
        let misses = &Mutex::new((0_u32, String::new(), String::new()));
        let attempt = |node: &str, mut channel: CheckedChannel, max_wait| {
            let node = node.to_owned();
            async move {
                loop {
                    let status = match send(channel, self.timed_request(message.clone(), max_wait)).await {
                        Ok(reply) => return Ok(reply),
                        Err(status) => status,
                    };
                    let Some(leader) = self.leader_behind_balancer(&node, &status) else {
                        if wire::detail(&status).is_some() {
                            misses.lock().0 = 0;
                        }
                        return Err(status);
                    };
                    let count = misses.lock().0 + 1;
                    *misses.lock() = (count, node.clone(), leader);
                    if count.is_multiple_of(DIALS_PER_ROUND) {
                        return Err(status);
                    }
                    sleep(self.jitter(DIAL_PAUSE)).await;
                    channel = self.state().routes.dial(&node).ok_or(status)?;
                }
            }
        };
        let mut result = self.retry(Instant::now(), deadline, None, None, attempt, Ok).await;
        if let (Err(CallError::Unknown { node, last, .. }), (DIALS_PER_ROUND.., address, leader)) =
            (&mut result, &*misses.lock())
        {
            node.clone_from(address);
            **last = Status::unavailable(describe_sticky(address, leader));
        }
        result
    }
}
