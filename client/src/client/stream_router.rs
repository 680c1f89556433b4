//! [`StreamRouter`], for long-lived streams to the leader.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::{Request, Status};
use verdict_proto::v1::{ClusterStatusRequest, operator_client::OperatorClient};

use super::{
    RefusalCode, Verdict,
    balancer::{BalancerSearch, DIAL_PAUSE},
    call::Caller,
    error::{ErrorClass, classify},
};
use crate::CheckedChannel;

/// How often the owner of a stream asks for the members, which a stream names only at its start.
pub(super) const ASK_MEMBERS_EVERY: Duration = Duration::from_secs(5);

/// When to open a stream again that was not opened, or has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamRetry {
    /// At once: the node named the leader.
    Now,
    /// After at least this pause, and after the caller's own backoff.
    After(Duration),
    /// The cluster refuses the stream until somebody changes a configuration.
    Refused(RefusalCode),
}

/// Finds the leader for a long-lived stream, with the same routing as the calls of a [`Verdict`].
#[derive(Clone, Debug)]
pub struct StreamRouter {
    caller: Arc<Caller>,
    search: Arc<Mutex<BalancerSearch>>,
}

impl Verdict {
    /// Makes a router for a stream to the leader.
    #[must_use]
    pub fn stream_router(&self) -> StreamRouter {
        StreamRouter { caller: Arc::clone(&self.caller), search: Arc::default() }
    }
}

impl StreamRouter {
    /// The node to open a stream to: its address and the connection.
    #[must_use]
    pub fn next_node(&self) -> (String, CheckedChannel) {
        let picked = self.caller.pick(Instant::now());
        let search = self.search.lock();
        let balancer = search.address.as_ref().filter(|address| search.is_dialing || **address == picked.0);
        balancer
            .and_then(|address| Some((address.clone(), self.caller.state().routes.dial(address)?)))
            .unwrap_or(picked)
    }

    /// The request that opens the stream, with the token of the client.
    #[must_use]
    pub fn request<M>(&self, message: M) -> Request<M> {
        self.caller.request(message)
    }

    /// Records the members that the response to a stream's request names.
    pub fn learn_members<T>(&self, response: &tonic::Response<T>) {
        self.caller.learn_members(response.metadata());
    }

    /// Keeps the list of members up to date for a program that makes no other calls. Never returns.
    pub async fn follow_members(&self) -> std::convert::Infallible {
        loop {
            sleep(ASK_MEMBERS_EVERY).await;
            self.ask_members().await;
        }
    }

    /// Any reply names them. Without one, the known members stay.
    pub(super) async fn ask_members(&self) {
        let send = |channel, request| async move { OperatorClient::new(channel).cluster_status(request).await };
        drop(self.caller.call(self.caller.attempt_timeout(), ClusterStatusRequest {}, send, |_| Ok(())).await);
    }

    /// Records that a node accepted a stream: it is the leader.
    pub fn stream_opened(&self, node: &str) {
        self.caller.state().routes.record_answer(node, None, Instant::now());
        let is_balancer = self.caller.state().routes.may_be_balancer(node, None);
        *self.search.lock() = BalancerSearch::at(is_balancer.then(|| node.to_owned()));
    }

    /// Records that a stream, which was requested at `since`, was not opened or has ended.
    #[must_use]
    pub fn stream_failed(&self, node: &str, since: Instant, status: &Status) -> StreamRetry {
        let retry = self.record_failure(node, since, status);
        let mut search = self.search.lock();
        search.is_dialing = false;
        if let Some(leader) = self.caller.leader_behind_balancer(node, status) {
            search.address = Some(node.to_owned());
            if retry != StreamRetry::Now {
                search.record_miss(node, &leader);
            }
        } else if search.address.as_deref() == Some(node) {
            *search = BalancerSearch::at(Some(node.to_owned()));
        } else if matches!(classify(status), ErrorClass::Unanswered { .. }) {
            search.is_dialing = search.address.is_some();
        }
        if search.is_dialing { StreamRetry::After(Duration::ZERO) } else { retry }
    }

    /// Why no attempt reaches the leader, if a load balancer is the cause.
    #[doc(hidden)]
    #[must_use]
    pub fn balancer_error(&self) -> Option<String> {
        self.search.lock().sticky.clone()
    }

    fn record_failure(&self, node: &str, since: Instant, status: &Status) -> StreamRetry {
        match classify(status) {
            ErrorClass::Refused(code) => StreamRetry::Refused(code),
            ErrorClass::Overloaded { retry_after } => StreamRetry::After(retry_after),
            ErrorClass::NotLeader { leader, retry_after } => {
                if self.caller.redirect(node, leader.as_deref()) {
                    return StreamRetry::Now;
                }
                // No follower can forward a stream, so it waits for a suspected leader.
                if let Some(leader) = leader {
                    self.caller.state().routes.probe_next(&leader, Instant::now());
                }
                StreamRetry::After(retry_after)
            }
            ErrorClass::Unanswered { leader, retry_after } => {
                self.caller.record_unanswered(node, since, status, leader.as_deref());
                StreamRetry::After(retry_after)
            }
        }
    }

    /// The pause after `failures` failures in a row.
    #[must_use]
    pub fn pause(&self, failures: u32) -> Duration {
        if self.search.lock().is_dialing { self.caller.jitter(DIAL_PAUSE) } else { self.caller.pause(failures) }
    }
}
