//! Wraps the services of a node: requests are lost, delayed, duplicated or cut off, and so are their replies.

use std::{
    fmt,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{Stream, StreamExt as _, stream};
use tokio::time::sleep;
use tonic::{Request, Response, Status, Streaming};
use verdict_client::wire::{LEADER, MULTIPLEXER};
use verdict_proto::{
    peer::v1::{ForwardReply, Frame, Message, forward_reply, peer_server::Peer},
    v1::{
        BeginRequest, BranchInstruction, ChangeSettingsRequest, ChangeSettingsResponse, ClusterLimits, ClusterSettings,
        ClusterStatusRequest, ClusterStatusResponse, CommitRequest, Down, EnlistRequest, FindSagaRequest,
        ForgetRequest, GetLimitsRequest, GetRequest, GetSettingsRequest, HoldRequest, HoldResponse, InquireRequest,
        ListAuditRequest, ListAuditResponse, ListHistoryRequest, ListHistoryResponse, ListRequest,
        ListResourcesRequest, ListResourcesResponse, ListResponse, OpenSessionRequest, OpenSessionResponse,
        ReportSettledRequest, ReportSettledResponse, ResolveRequest, RetryRequest, RollbackRequest, RunSagaRequest,
        SagaRequest, SagaStatus, SignalRequest, TransactionStatus, TransferLeaderRequest, TransferLeaderResponse, Up,
        VoteRequest, WatchEvent, WatchRequest, branches_server::Branches, holds_server::Holds,
        operator_server::Operator, sagas_server::Sagas, sessions_server::Sessions, transactions_server::Transactions,
    },
};

use crate::{addresses::host_of, history::EventKind, network::SimNetwork, plan::Host};

/// Longer than any client waits for a reply that was lost.
const NEVER: Duration = Duration::from_secs(60);
/// How often a stalled stream of a participant checks whether its link has been reconnected.
const PARTICIPANT_STALL_CHECK: Duration = Duration::from_millis(20);
/// The same for a stream of a watcher.
const WATCHER_STALL_CHECK: Duration = Duration::from_millis(50);
/// A connection that carries many messages may break each time it has carried this many.
const BREAKS_AT: u64 = 40;

/// The network in front of a node's process.
#[derive(Clone, Debug)]
pub(super) struct Ingress {
    pub network: Arc<SimNetwork>,
    pub node: u64,
    /// Whether the node's disk has failed.
    pub failed: Arc<AtomicBool>,
    /// Whether replies offer the stream of calls.
    pub multiplexes: bool,
}

pub(super) type Frames<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Carries the frames of a stream in order. A delayed frame delays those behind it. On a link that is cut they wait
/// until it is reconnected, as TCP retries do. Sometimes the stream breaks.
pub(super) fn carry_stream<T: Send + 'static>(
    network: Arc<SimNetwork>,
    from: Host,
    to: Host,
    frames: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> Frames<T> {
    let next = move |frames: Option<Frames<T>>| {
        let network = Arc::clone(&network);
        async move {
            let mut frames = frames?;
            let frame = frames.next().await?;
            let delivery = network.draw_frame_delivery();
            if !delivery.delay.is_zero() {
                sleep(delivery.delay).await;
            }
            while network.is_cut(from, to) {
                sleep(PARTICIPANT_STALL_CHECK).await;
            }
            if delivery.breaks {
                network.history.note(from, format_args!("loses its stream to {to}"));
                return Some((Err(Status::unavailable("the connection was reset")), None));
            }
            network.history.note(from, format_args!("sends a frame to {to}, delayed by {:?}", delivery.delay));
            Some((frame, Some(frames)))
        }
    };
    Box::pin(stream::unfold(Some(Box::pin(frames) as Frames<T>), next))
}

/// A service behind a faulty network.
#[derive(Debug)]
pub(super) struct FaultyService<S> {
    pub inner: Arc<S>,
    pub ingress: Ingress,
}

/// Whether a reply acknowledges something that depends on this node's own disk.
trait Acknowledges {
    fn acknowledges(&self, _: u64) -> bool {
        false
    }
}

impl<S: Send + Sync + 'static> FaultyService<S> {
    pub(super) fn new(inner: S, ingress: &Ingress) -> Self {
        Self { inner: Arc::new(inner), ingress: ingress.clone() }
    }

    async fn carry<Q, A, F>(
        &self,
        request: Request<Q>,
        serve: impl Fn(Arc<S>, Request<Q>) -> F + Send + 'static,
    ) -> Result<Response<A>, Status>
    where
        Q: Clone + fmt::Debug + Send + 'static,
        A: Send + 'static,
        Response<A>: Acknowledges,
        F: Future<Output = Result<Response<A>, Status>> + Send + 'static,
    {
        let from = sender(&request);
        let Ingress { network, node, failed, multiplexes } = &self.ingress;
        let token = request.metadata().get("authorization").cloned();
        let (node, message) = (Host::Node(*node), request.into_inner());
        let request = |message: Q| {
            let mut request = Request::new(message);
            if let Some(token) = &token {
                request.metadata_mut().insert("authorization", token.clone());
            }
            request
        };
        let delivery = network.draw_delivery(from, node);
        network.history.note(from, format_args!("requests from {node}: {}{delivery}", type_name::<Q>()));
        let lost = || Status::unavailable("the message or its answer was lost");
        if delivery.lost {
            sleep(NEVER).await;
            return Err(lost());
        }
        if !delivery.delay.is_zero() {
            sleep(delivery.delay).await;
        }
        if let Some(after) = delivery.duplicate_after {
            let duplicate = serve(Arc::clone(&self.inner), request(message.clone()));
            drop(tokio::spawn(async move {
                sleep(after).await;
                drop(duplicate.await);
            }));
        }
        let mut answer = serve(Arc::clone(&self.inner), request(message)).await;
        if let Some(answer) = answer.as_mut().ok().filter(|_| *multiplexes) {
            answer.metadata_mut().insert(MULTIPLEXER, 1.into());
        }
        if failed.load(Ordering::Relaxed) && answer.as_ref().is_ok_and(|answer| answer.acknowledges(self.ingress.node))
        {
            let what = format!("answers {}", type_name::<Q>());
            network.history.record(node, EventKind::AfterDiskFailed(what));
        }
        if delivery.reply_lost || network.is_cut(node, from) {
            sleep(NEVER).await;
            return Err(lost());
        }
        answer
    }
}

pub(super) fn sender<T>(request: &Request<T>) -> Host {
    request.remote_addr().and_then(|address| host_of(address.ip())).unwrap_or(Host::Admin)
}

fn type_name<Q>() -> &'static str {
    std::any::type_name::<Q>().rsplit("::").next().unwrap_or_default()
}

/// Whether this node answered the request as the leader, according to the reply's metadata.
fn is_answered_by_leader<A>(answer: &Response<A>, node: u64) -> bool {
    let leader = answer.metadata().get(LEADER).and_then(|leader| leader.to_str().ok()).map(str::parse);
    leader == Some(Ok(node))
}

impl Acknowledges for Response<TransactionStatus> {
    fn acknowledges(&self, node: u64) -> bool {
        is_answered_by_leader(self, node)
    }
}

impl Acknowledges for Response<BranchInstruction> {
    fn acknowledges(&self, node: u64) -> bool {
        is_answered_by_leader(self, node)
    }
}

impl Acknowledges for Response<OpenSessionResponse> {
    fn acknowledges(&self, node: u64) -> bool {
        is_answered_by_leader(self, node)
    }
}

impl Acknowledges for Response<ForwardReply> {
    fn acknowledges(&self, _: u64) -> bool {
        // Questions between nodes name no leader, and the reply to a hold is empty.
        let ForwardReply { leader, result, .. } = self.get_ref();
        *leader != 0 && matches!(result, Some(forward_reply::Result::Reply(body)) if !body.is_empty())
    }
}

impl Acknowledges for Response<ReportSettledResponse> {}

impl Acknowledges for Response<HoldResponse> {}

impl Acknowledges for Response<SagaStatus> {}

impl Acknowledges for Response<ListResponse> {}

impl Acknowledges for Response<ListHistoryResponse> {}

impl Acknowledges for Response<ClusterLimits> {}

impl Acknowledges for Response<ClusterSettings> {}

impl Acknowledges for Response<ListAuditResponse> {}

impl Acknowledges for Response<ChangeSettingsResponse> {
    fn acknowledges(&self, node: u64) -> bool {
        is_answered_by_leader(self, node)
    }
}

impl Acknowledges for Response<ListResourcesResponse> {}

impl Acknowledges for Response<ClusterStatusResponse> {}

impl Acknowledges for Response<TransferLeaderResponse> {}

#[tonic::async_trait]
impl<S: Transactions> Transactions for FaultyService<S> {
    async fn begin(&self, request: Request<BeginRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.carry(request, |inner, request| async move { inner.begin(request).await }).await
    }

    async fn enlist(&self, request: Request<EnlistRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.carry(request, |inner, request| async move { inner.enlist(request).await }).await
    }

    async fn commit(&self, request: Request<CommitRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.carry(request, |inner, request| async move { inner.commit(request).await }).await
    }

    async fn run_saga(&self, request: Request<RunSagaRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.carry(request, |inner, request| async move { inner.run_saga(request).await }).await
    }

    async fn rollback(&self, request: Request<RollbackRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.carry(request, |inner, request| async move { inner.rollback(request).await }).await
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.carry(request, |inner, request| async move { inner.get(request).await }).await
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        self.carry(request, |inner, request| async move { inner.list(request).await }).await
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<WatchEvent, Status>> + Send>>;

    /// The connection stalls while its link is cut, and sometimes breaks.
    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let from = sender(&request);
        let (ingress, to) = (self.ingress.clone(), Host::Node(self.ingress.node));
        let delivery = ingress.network.draw_delivery(from, to);
        ingress.network.history.note(from, format_args!("watches {to}: {:?}{delivery}", request.get_ref()));
        if delivery.lost {
            sleep(NEVER).await;
            return Err(Status::unavailable("the message was lost"));
        }
        sleep(delivery.delay).await;
        let events = Box::pin(self.inner.watch(request).await?.into_inner());
        let carried = stream::unfold((events, ingress, 0_u64), move |(mut events, ingress, count)| async move {
            let event = events.next().await?;
            while ingress.network.is_cut(to, from) {
                sleep(WATCHER_STALL_CHECK).await;
            }
            let breaks = count % BREAKS_AT == BREAKS_AT - 1 && ingress.network.draw_delivery(to, from).lost;
            let event = if breaks { Err(Status::unavailable("the connection broke")) } else { event };
            Some((event, (events, ingress, count + 1)))
        });
        Ok(Response::new(Box::pin(carried)))
    }
}

#[tonic::async_trait]
impl<S: Holds> Holds for FaultyService<S> {
    async fn hold(&self, request: Request<HoldRequest>) -> Result<Response<HoldResponse>, Status> {
        self.carry(request, |inner, request| async move { inner.hold(request).await }).await
    }
}

#[tonic::async_trait]
impl<S: Sagas> Sagas for FaultyService<S> {
    async fn run(&self, request: Request<SagaRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.carry(request, |inner, request| async move { inner.run(request).await }).await
    }

    async fn find(&self, request: Request<FindSagaRequest>) -> Result<Response<SagaStatus>, Status> {
        self.carry(request, |inner, request| async move { inner.find(request).await }).await
    }

    async fn signal(&self, request: Request<SignalRequest>) -> Result<Response<SagaStatus>, Status> {
        self.carry(request, |inner, request| async move { inner.signal(request).await }).await
    }
}

#[tonic::async_trait]
impl<S: Sessions> Sessions for FaultyService<S> {
    async fn open(&self, request: Request<OpenSessionRequest>) -> Result<Response<OpenSessionResponse>, Status> {
        self.carry(request, |inner, request| async move { inner.open(request).await }).await
    }
}

#[tonic::async_trait]
impl<S: Branches> Branches for FaultyService<S> {
    type AttachStream = Frames<Down>;

    async fn attach(&self, request: Request<Streaming<Up>>) -> Result<Response<Frames<Down>>, Status> {
        let from = sender(&request);
        let (network, node) = (&self.ingress.network, Host::Node(self.ingress.node));
        network.history.note(from, format_args!("opens a stream to {node}"));
        let ups = |frames| Streaming::from_stream(carry_stream(Arc::clone(network), from, node, frames));
        let answer = self.inner.attach(request.map(ups)).await?;
        network.history.record(from, EventKind::Attached { node: self.ingress.node });
        Ok(answer.map(|frames| carry_stream(Arc::clone(network), node, from, frames)))
    }

    async fn vote(&self, request: Request<VoteRequest>) -> Result<Response<BranchInstruction>, Status> {
        self.carry(request, |inner, request| async move { inner.vote(request).await }).await
    }

    async fn report_settled(
        &self,
        request: Request<ReportSettledRequest>,
    ) -> Result<Response<ReportSettledResponse>, Status> {
        self.carry(request, |inner, request| async move { inner.report_settled(request).await }).await
    }

    async fn inquire(&self, request: Request<InquireRequest>) -> Result<Response<BranchInstruction>, Status> {
        self.carry(request, |inner, request| async move { inner.inquire(request).await }).await
    }
}

#[tonic::async_trait]
impl<S: Operator> Operator for FaultyService<S> {
    async fn cluster_status(
        &self,
        request: Request<ClusterStatusRequest>,
    ) -> Result<Response<ClusterStatusResponse>, Status> {
        self.carry(request, |inner, request| async move { inner.cluster_status(request).await }).await
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        self.carry(request, |inner, request| async move { inner.transfer_leader(request).await }).await
    }

    async fn resolve(&self, request: Request<ResolveRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.carry(request, |inner, request| async move { inner.resolve(request).await }).await
    }

    async fn retry(&self, request: Request<RetryRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.carry(request, |inner, request| async move { inner.retry(request).await }).await
    }

    async fn forget(&self, request: Request<ForgetRequest>) -> Result<Response<TransactionStatus>, Status> {
        self.carry(request, |inner, request| async move { inner.forget(request).await }).await
    }

    async fn list_history(
        &self,
        request: Request<ListHistoryRequest>,
    ) -> Result<Response<ListHistoryResponse>, Status> {
        self.carry(request, |inner, request| async move { inner.list_history(request).await }).await
    }

    async fn get_limits(&self, request: Request<GetLimitsRequest>) -> Result<Response<ClusterLimits>, Status> {
        self.carry(request, |inner, request| async move { inner.get_limits(request).await }).await
    }

    async fn get_settings(&self, request: Request<GetSettingsRequest>) -> Result<Response<ClusterSettings>, Status> {
        self.carry(request, |inner, request| async move { inner.get_settings(request).await }).await
    }

    async fn change_settings(
        &self,
        request: Request<ChangeSettingsRequest>,
    ) -> Result<Response<ChangeSettingsResponse>, Status> {
        self.carry(request, |inner, request| async move { inner.change_settings(request).await }).await
    }

    async fn list_audit(&self, request: Request<ListAuditRequest>) -> Result<Response<ListAuditResponse>, Status> {
        self.carry(request, |inner, request| async move { inner.list_audit(request).await }).await
    }

    async fn list_resources(
        &self,
        request: Request<ListResourcesRequest>,
    ) -> Result<Response<ListResourcesResponse>, Status> {
        self.carry(request, |inner, request| async move { inner.list_resources(request).await }).await
    }
}

/// The messages of the log's replication have faults where they are sent.
#[tonic::async_trait]
impl<S: Peer> Peer for FaultyService<S> {
    type LinkStream = S::LinkStream;

    async fn link(&self, request: Request<Streaming<Frame>>) -> Result<Response<Self::LinkStream>, Status> {
        self.inner.link(request).await
    }

    async fn call(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        self.inner.call(request).await
    }

    async fn forward(&self, request: Request<Message>) -> Result<Response<ForwardReply>, Status> {
        self.carry(request, |inner, request| async move { inner.forward(request).await }).await
    }
}
