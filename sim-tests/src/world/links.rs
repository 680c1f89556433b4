//! The links between nodes, and from nodes to participants, over the simulated network. Requests that a node serves
//! pass through its [`FaultyService`](super::faulty_service::FaultyService).

use std::{
    collections::BTreeMap,
    error::Error as _,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::Status;
use verdict_engine::{GrpcTransport, Participants, Transport, WebService};
use verdict_participant::{NotAnswered, OnePhase, Prepare, ResourceManager, Settle, Settled, Voted};
use verdict_protocol::{BranchId, Conclusion, ResourceName, Vote, Xid};
use verdict_raft_log::{LinkError, MessageKind, NodeId, PeerLink};

use crate::{
    addresses::participant_of,
    flaws::Flaw,
    history::EventKind,
    network::{Delivery, SimNetwork},
    plan::Host,
    shared::Shared,
    web,
};

/// With a seeded bug: a participant that does not answer for so long counts as prepared.
const VOTE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a lost call to a participant hangs.
pub(super) const LOST_CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The links of one node.
#[derive(Clone, Debug)]
pub(super) struct FaultyLinks {
    pub node: u64,
    pub shared: Arc<Shared>,
    pub network: Arc<SimNetwork>,
    pub flaw: Option<Flaw>,
}

impl Transport for FaultyLinks {
    fn participants(&self, resources: &BTreeMap<ResourceName, String>) -> Result<Participants, String> {
        let plain = GrpcTransport::default().participants(resources)?;
        let wrap = |(name, inner): (ResourceName, Arc<dyn ResourceManager>)| {
            if web::has_resource(&name) {
                return (name, Arc::new(self.shared.web.clone()) as Arc<dyn ResourceManager>);
            }
            let to = Host::Participant(participant_of(&name));
            let wrapped = FaultyParticipant { links: self.clone(), to, inner };
            (name, Arc::new(wrapped) as Arc<dyn ResourceManager>)
        };
        Ok(plain.into_iter().map(wrap).collect())
    }

    /// The stream itself has faults too, see [`FaultyService`](super::faulty_service::FaultyService).
    fn stream(&self, resource: &ResourceName, plain: Arc<dyn ResourceManager>) -> Arc<dyn ResourceManager> {
        Arc::new(FaultyParticipant {
            links: self.clone(),
            to: Host::Participant(participant_of(resource)),
            inner: plain,
        })
    }

    fn web_service(&self, name: &ResourceName) -> Option<Arc<dyn WebService>> {
        self.shared.web.web_service(name)
    }

    fn peers(&self, _: NodeId, plain: Arc<dyn PeerLink>) -> Arc<dyn PeerLink> {
        Arc::new(FaultyPeers { links: self.clone(), plain, sent: AtomicU64::new(0), newest: Arc::default() })
    }
}

struct FaultyPeers {
    links: FaultyLinks,
    plain: Arc<dyn PeerLink>,
    sent: AtomicU64,
    /// The number of the newest message that has been sent to each peer.
    newest: Arc<Mutex<BTreeMap<NodeId, u64>>>,
}

impl FaultyPeers {
    /// Sends a message after a delay, whether or not anybody still waits for the reply.
    fn send(
        &self,
        after: Duration,
        number: u64,
        to: NodeId,
        (kind, body, within): (MessageKind, Bytes, Duration),
    ) -> impl Future<Output = Result<Bytes, LinkError>> + use<> {
        let (plain, newest) = (Arc::clone(&self.plain), Arc::clone(&self.newest));
        let (history, from) = (self.links.network.history.clone(), Host::Node(self.links.node));
        async move {
            if !after.is_zero() {
                sleep(after).await;
            }
            let overtaken = {
                let mut newest = newest.lock();
                let newest = newest.entry(to).or_default();
                *newest = number.max(*newest);
                *newest > number
            };
            if overtaken && kind == MessageKind::Append {
                history.record(from, EventKind::AppendOvertaken);
            }
            plain.call(to, kind, body, within).await
        }
    }
}

impl PeerLink for FaultyPeers {
    fn call(
        &self,
        to: NodeId,
        kind: MessageKind,
        body: Bytes,
        within: Duration,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        Box::pin(async move {
            let FaultyLinks { node, network, .. } = &self.links;
            let (from, there) = (Host::Node(*node), Host::Node(to.0));
            let delivery = network.draw_delivery(from, there);
            network.history.note(from, format_args!("sends {there} {kind:?} of {} bytes{delivery}", body.len()));
            let carried = async {
                if delivery.lost {
                    return std::future::pending().await;
                }
                let number = self.sent.fetch_add(1, Ordering::Relaxed) + 1;
                if let Some(after) = delivery.duplicate_after {
                    // Nobody waits for the reply to a duplicate.
                    drop(tokio::spawn(self.send(delivery.delay + after, number, to, (kind, body.clone(), within))));
                }
                let sending = self.send(delivery.delay, number, to, (kind, body, within));
                let answer = if delivery.delay.is_zero() {
                    sending.await
                } else {
                    // It arrives even if the caller gives up, and then later than messages that were sent after it.
                    tokio::spawn(sending).await.unwrap_or(Err(LinkError::TimedOut))
                };
                if delivery.reply_lost || network.is_cut(there, from) {
                    return std::future::pending().await;
                }
                answer
            };
            let answer = timeout(within, carried).await.unwrap_or(Err(LinkError::TimedOut));
            match kind {
                MessageKind::PutSections if answer.is_ok() => {
                    network.history.record(there, EventKind::SnapshotReceived)
                }
                MessageKind::Fetch if answer.is_ok() => network.history.record(from, EventKind::Repaired),
                _ => {}
            }
            match &answer {
                Ok(body) => network
                    .history
                    .note(from, format_args!("receives from {there} the reply to {kind:?}: {} bytes", body.len())),
                Err(error) => {
                    network.history.note(from, format_args!("receives no reply from {there} to {kind:?}: {error}"))
                }
            }
            answer
        })
    }
}

#[derive(Debug)]
struct FaultyParticipant {
    links: FaultyLinks,
    to: Host,
    inner: Arc<dyn ResourceManager>,
}

impl FaultyParticipant {
    fn draw_delivery(&self, what: &'static str, branch: BranchId, term: u64) -> Delivery {
        let FaultyLinks { node, network, .. } = &self.links;
        let (from, to) = (Host::Node(*node), self.to);
        // Each thaw fences the participants with the same invented branch. That is no retry.
        if branch.xid.group() != Xid::MAX_GROUP {
            network.record_request(*node, branch, what);
        }
        let delivery = network.draw_delivery(from, to);
        network.history.note(from, format_args!("asks {to} to {what} {branch} in term {term}{delivery}"));
        delivery
    }

    async fn carry<Q, A, F>(
        &self,
        delivery: Delivery,
        request: Q,
        send: impl Fn(Arc<dyn ResourceManager>, Q) -> F + Send + 'static,
    ) -> Result<A, NotAnswered>
    where
        Q: Clone + Send + 'static,
        A: Send + 'static,
        F: Future<Output = Result<A, NotAnswered>> + Send + 'static,
    {
        let FaultyLinks { node, network, .. } = &self.links;
        let (from, to) = (Host::Node(*node), self.to);
        let lost = || NotAnswered::unavailable("the message or its answer was lost");
        if !delivery.delay.is_zero() {
            sleep(delivery.delay).await;
        }
        if let Some(after) = delivery.duplicate_after {
            let duplicate = send(Arc::clone(&self.inner), request.clone());
            network.spawn_in_transit(async move {
                sleep(after).await;
                drop(duplicate.await);
            });
        }
        if delivery.lost {
            sleep(LOST_CALL_TIMEOUT).await;
            return Err(lost());
        }
        let answer = send(Arc::clone(&self.inner), request).await;
        if delivery.reply_lost || network.is_cut(to, from) {
            sleep(LOST_CALL_TIMEOUT).await;
            return Err(lost());
        }
        answer.map_err(mark_network_error)
    }
}

/// A node tells an error of the network from a reply by the source of its status. The simulated tonic sets none, so
/// a dead participant would count as alive.
fn mark_network_error(error: NotAnswered) -> NotAnswered {
    const TEXTS: [&str; 4] = ["transport error", "connection refused", "connection reset", "request timeout"];
    match error.source().and_then(|source| source.downcast_ref::<Status>()).map(Status::message) {
        Some(text) if TEXTS.iter().any(|start| text.starts_with(start)) => NotAnswered::unavailable(text),
        _ => error,
    }
}

#[tonic::async_trait]
impl ResourceManager for FaultyParticipant {
    fn ping(&self) -> Option<BoxFuture<'_, bool>> {
        let ping = self.inner.ping()?;
        Some(Box::pin(async move {
            let (network, from) = (&self.links.network, Host::Node(self.links.node));
            let delivery = network.draw_delivery(from, self.to);
            sleep(delivery.delay).await;
            if delivery.lost || delivery.reply_lost || network.is_cut(self.to, from) {
                return std::future::pending().await;
            }
            ping.await
        }))
    }

    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        if self.links.flaw == Some(Flaw::VoteInvented) && request.branch.number == 2 {
            return Ok(Voted::PREPARED);
        }
        let delivery = self.draw_delivery("prepare", request.branch, request.stamp.term);
        let send = |to: Arc<dyn ResourceManager>, request| async move { to.prepare(request).await };
        let asked = self.carry(delivery, request, send);
        let voted = if self.links.flaw == Some(Flaw::TimeoutIsYes) {
            timeout(VOTE_TIMEOUT, asked).await.unwrap_or(Ok(Voted::PREPARED))
        } else {
            asked.await
        };
        if voted.as_ref().is_ok_and(|voted| voted.vote == Vote::Prepared) && self.links.shared.take_kill_at_vote() {
            // The node dies before it has processed the vote.
            self.links.shared.request_kill(Host::Node(self.links.node));
            return std::future::pending().await;
        }
        voted
    }

    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
        let delivery = self.draw_delivery("commit", request.branch, request.stamp.term);
        let send = |to: Arc<dyn ResourceManager>, request| async move { to.commit(request).await };
        self.carry(delivery, request, send).await
    }

    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        let delivery = self.draw_delivery("roll back", request.branch, request.stamp.term);
        let send = |to: Arc<dyn ResourceManager>, request| async move { to.rollback(request).await };
        self.carry(delivery, request, send).await
    }

    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        let what = if request.fence { "fence" } else { "decide" };
        let delivery = self.draw_delivery(what, request.branch, request.stamp.term);
        let send = |to: Arc<dyn ResourceManager>, request| async move { to.commit_one_phase(request).await };
        self.carry(delivery, request, send).await
    }

    async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        let FaultyLinks { node, network, .. } = &self.links;
        let (from, to) = (Host::Node(*node), self.to);
        let delivery = network.draw_delivery(from, to);
        network.history.note(from, format_args!("asks {to} for its prepared branches{delivery}"));
        let send = |to: Arc<dyn ResourceManager>, limit| async move { to.recover(limit).await };
        self.carry(delivery, limit, send).await
    }
}
