//! The service for the other nodes: messages of the replicated log, and forwarded calls.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, future::join, stream};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};
use verdict_client::{Caller, Role};
use verdict_proto::{
    peer::v1::{
        self as peer, ForwardReply, ForwardedHold, Frame, Message, Reached, forward_reply, frame::Body,
        peer_server::Peer,
    },
    v1::{
        AdvanceRestoreRequest, BeginRequest, CanStopRequest, ChangeMembersRequest, ChangeSettingsRequest,
        CheckDatabaseRequest, CloseRestoreRequest, CommitRequest, EnlistRequest, FindSagaRequest, ForceRetryRequest,
        ForgetRequest, GetLimitsRequest, GetRequest, GetRestoreRequest, GetSettingsRequest, InquireRequest,
        ListAuditRequest, ListFrozenRequest, ListLateNodesRequest, ListLockWaitsRequest, ListLossesRequest,
        ListParkedRequest, ListRequest, ListResourcesRequest, ListSagasRequest, ListUndosRequest, OpenSessionRequest,
        PauseCommitsRequest, ReadLogRequest, RecordPointRequest, RecordRepairRequest, ReportDoubtRequest,
        ReportSettledRequest, ResolveRequest, ResolveUnchangedRequest, ResumeCommitsRequest, RetryRequest,
        ReviewRequest, RollbackRequest, RunSagaRequest, SagaRequest, ScanRecordsRequest, SignalRequest, ThawRequest,
        TransferLeaderRequest, UpgradeRequest, VoteRequest, WebSagaRequest,
    },
};
use verdict_protocol::ResourceName;
use verdict_raft_log::{MessageKind, NodeId};

use super::{
    access::{self, NodeCheck},
    context::ApiContext,
    routing::LeaderCall,
};
use crate::{
    cluster::{
        ANY_NODE, ATTEMPTS, Attempts, DISK_FULL, DISK_LATENCY, FINDINGS, FITNESS, HANDED_OVER, Handover, MEMBER_STATE,
        REACHED, ROUND_TRIP, VERSION,
    },
    millis,
};

/// The forwarded calls that nodes make for themselves, without a caller.
const OF_NODES: [u32; 9] =
    [REACHED, MEMBER_STATE, ATTEMPTS, DISK_FULL, DISK_LATENCY, HANDED_OVER, FINDINGS, ROUND_TRIP, FITNESS];
/// Frames of one stream that are processed at a time.
const MAX_CONCURRENT_FRAMES: usize = 64;

/// The nodes that this node has refused, with the reason that was logged.
#[derive(Debug, Default)]
pub(crate) struct RefusedNodes(Mutex<BTreeMap<u64, String>>);

impl RefusedNodes {
    /// The list is cleared at this size: so many senders cannot all be nodes.
    const MAX: usize = 100;

    /// Logs a refusal, unless it was logged before.
    fn log(&self, node: u64, why: &str) {
        let mut known = self.0.lock();
        if known.len() >= Self::MAX {
            known.clear();
        }
        let is_new = known.insert(node, why.to_owned()).as_deref() != Some(why);
        drop(known);
        if is_new {
            tracing::warn!(node, "refused a node that wants to join: {why}");
        }
    }
}

#[derive(Debug)]
pub(super) struct Service(pub(super) Arc<ApiContext>);

impl Service {
    #[allow(clippy::result_large_err, reason = "it is the type of tonic")]
    fn check_node<T>(&self, request: &Request<T>) -> Result<NodeCheck, Status> {
        access::check_node(request).map_err(|error| error.into_status(self.0.leader()))
    }
}

/// Reports the end of a peer's stream when it is dropped.
struct Link {
    api: Arc<ApiContext>,
    /// Known after its first accepted message.
    peer: OnceLock<NodeId>,
}

impl Drop for Link {
    fn drop(&mut self) {
        if let Some(peer) = self.peer.get() {
            self.api.replica.report_disconnect(*peer);
        }
    }
}

/// The caller of a forwarded call. None if its role is unknown.
fn original_caller(caller: peer::Caller) -> Option<Caller> {
    Some(Caller { role: Role::from_name(&caller.role)?, name: caller.name })
}

#[tonic::async_trait]
impl Peer for Service {
    type LinkStream = Pin<Box<dyn Stream<Item = Result<Frame, Status>> + Send>>;

    /// Passes frames to the replicated log in the order of their arrival, and replies to each when it is processed. If
    /// the peer disconnects, unfinished frames are dropped, which does the log no harm.
    async fn link(&self, request: Request<Streaming<Frame>>) -> Result<Response<Self::LinkStream>, Status> {
        let link = Arc::new(Link { api: Arc::clone(&self.0), peer: OnceLock::new() });
        let node = self.check_node(&request)?;
        let frames = stream::unfold(request.into_inner(), |mut frames| async move {
            frames.message().await.transpose().map(|frame| (frame, frames))
        });
        let answers = frames
            .map(move |frame| {
                let link = Arc::clone(&link);
                let node = node.clone();
                async move {
                    let Frame { id, body } = frame?;
                    let answer = match body {
                        Some(Body::Message(message)) => link.api.answer_message(message, &node).await,
                        Some(Body::Error(_)) | None => Err("a frame without a message".to_owned()),
                    };
                    let body = match answer {
                        Ok(message) => {
                            link.peer.get_or_init(|| NodeId(message.to));
                            Body::Message(message)
                        }
                        Err(error) => Body::Error(error),
                    };
                    Ok(Frame { id, body: Some(body) })
                }
            })
            .buffer_unordered(MAX_CONCURRENT_FRAMES);
        Ok(Response::new(Box::pin(answers)))
    }

    async fn call(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let node = self.check_node(&request)?;
        let answer = self.0.answer_message(request.into_inner(), &node).await;
        answer.map(Response::new).map_err(Status::failed_precondition)
    }

    async fn forward(&self, request: Request<Message>) -> Result<Response<ForwardReply>, Status> {
        let node = self.check_node(&request)?;
        let message = request.into_inner();
        self.0.check_sender(&message, &node).map_err(Status::failed_precondition)?;
        if message.settings_version > self.0.settings_version() {
            // The sender knows newer settings, such as the caller's tenant. If this fails, so does the call.
            drop(self.0.read_barrier().await);
        }
        let Message { kind, body, caller, .. } = message;
        let caller = match caller.map(original_caller) {
            Some(None) => return Err(Status::invalid_argument("the role of the forwarded call's caller is unknown")),
            Some(caller) => caller,
            None => None,
        };
        let caller = caller.as_ref();
        if caller.is_none() && node.is_certified() && !OF_NODES.contains(&kind) {
            return Err(Status::permission_denied("a forwarded call must name its caller"));
        }
        let api = &self.0;
        let reply = match kind {
            BeginRequest::KIND => api.answer_forwarded::<BeginRequest>(body, caller).await,
            EnlistRequest::KIND => api.answer_forwarded::<EnlistRequest>(body, caller).await,
            CommitRequest::KIND => api.answer_forwarded::<CommitRequest>(body, caller).await,
            RunSagaRequest::KIND => api.answer_forwarded::<RunSagaRequest>(body, caller).await,
            SagaRequest::KIND => api.answer_forwarded::<SagaRequest>(body, caller).await,
            FindSagaRequest::KIND => api.answer_forwarded::<FindSagaRequest>(body, caller).await,
            SignalRequest::KIND => api.answer_forwarded::<SignalRequest>(body, caller).await,
            RollbackRequest::KIND => api.answer_forwarded::<RollbackRequest>(body, caller).await,
            GetRequest::KIND => api.answer_forwarded::<GetRequest>(body, caller).await,
            ListRequest::KIND => api.answer_forwarded::<ListRequest>(body, caller).await,
            WebSagaRequest::KIND => api.answer_forwarded::<WebSagaRequest>(body, caller).await,
            ListParkedRequest::KIND => api.answer_forwarded::<ListParkedRequest>(body, caller).await,
            ForceRetryRequest::KIND => api.answer_forwarded::<ForceRetryRequest>(body, caller).await,
            ListSagasRequest::KIND => api.answer_forwarded::<ListSagasRequest>(body, caller).await,
            VoteRequest::KIND => api.answer_forwarded::<VoteRequest>(body, caller).await,
            ReportSettledRequest::KIND => api.answer_forwarded::<ReportSettledRequest>(body, caller).await,
            InquireRequest::KIND => api.answer_forwarded::<InquireRequest>(body, caller).await,
            OpenSessionRequest::KIND => api.answer_forwarded::<OpenSessionRequest>(body, caller).await,
            ResolveRequest::KIND => api.answer_forwarded::<ResolveRequest>(body, caller).await,
            ResolveUnchangedRequest::KIND => api.answer_forwarded::<ResolveUnchangedRequest>(body, caller).await,
            ForgetRequest::KIND => api.answer_forwarded::<ForgetRequest>(body, caller).await,
            TransferLeaderRequest::KIND => api.answer_forwarded::<TransferLeaderRequest>(body, caller).await,
            RetryRequest::KIND => api.answer_forwarded::<RetryRequest>(body, caller).await,
            GetLimitsRequest::KIND => api.answer_forwarded::<GetLimitsRequest>(body, caller).await,
            GetSettingsRequest::KIND => api.answer_forwarded::<GetSettingsRequest>(body, caller).await,
            ChangeSettingsRequest::KIND => api.answer_forwarded::<ChangeSettingsRequest>(body, caller).await,
            ListAuditRequest::KIND => api.answer_forwarded::<ListAuditRequest>(body, caller).await,
            ListResourcesRequest::KIND => api.answer_forwarded::<ListResourcesRequest>(body, caller).await,
            UpgradeRequest::KIND => api.answer_forwarded::<UpgradeRequest>(body, caller).await,
            ChangeMembersRequest::KIND => api.answer_forwarded::<ChangeMembersRequest>(body, caller).await,
            MEMBER_STATE => api.reply_to_node(&api.member_state()),
            GetRestoreRequest::KIND => api.answer_forwarded::<GetRestoreRequest>(body, caller).await,
            AdvanceRestoreRequest::KIND => api.answer_forwarded::<AdvanceRestoreRequest>(body, caller).await,
            ListFrozenRequest::KIND => api.answer_forwarded::<ListFrozenRequest>(body, caller).await,
            ReportDoubtRequest::KIND => api.answer_forwarded::<ReportDoubtRequest>(body, caller).await,
            CheckDatabaseRequest::KIND => api.answer_forwarded::<CheckDatabaseRequest>(body, caller).await,
            ListLockWaitsRequest::KIND => api.answer_forwarded::<ListLockWaitsRequest>(body, caller).await,
            ListLateNodesRequest::KIND => api.answer_forwarded::<ListLateNodesRequest>(body, caller).await,
            CanStopRequest::KIND => api.answer_forwarded::<CanStopRequest>(body, caller).await,
            PauseCommitsRequest::KIND => api.answer_forwarded::<PauseCommitsRequest>(body, caller).await,
            ResumeCommitsRequest::KIND => api.answer_forwarded::<ResumeCommitsRequest>(body, caller).await,
            RecordPointRequest::KIND => api.answer_forwarded::<RecordPointRequest>(body, caller).await,
            RecordRepairRequest::KIND => api.answer_forwarded::<RecordRepairRequest>(body, caller).await,
            ListUndosRequest::KIND => api.answer_forwarded::<ListUndosRequest>(body, caller).await,
            ListLossesRequest::KIND => api.answer_forwarded::<ListLossesRequest>(body, caller).await,
            ThawRequest::KIND => api.answer_forwarded::<ThawRequest>(body, caller).await,
            ReadLogRequest::KIND => api.answer_forwarded::<ReadLogRequest>(body, caller).await,
            ReviewRequest::KIND => api.answer_forwarded::<ReviewRequest>(body, caller).await,
            ScanRecordsRequest::KIND => api.answer_forwarded::<ScanRecordsRequest>(body, caller).await,
            CloseRestoreRequest::KIND => api.answer_forwarded::<CloseRestoreRequest>(body, caller).await,
            ForwardedHold::KIND => api.answer_forwarded::<ForwardedHold>(body, caller).await,
            REACHED => {
                let resources = api.reached_resources(&String::from_utf8_lossy(&body)).await;
                api.reply_to_node(&Reached { resources })
            }
            FITNESS => api.reply_to_node(&api.own_fitness().await),
            ATTEMPTS => api.reply_to_node(&Attempts { by_resource: api.streams.attempts() }),
            DISK_FULL => api.reply_to_node(&api.forecast.lock().is_disk_full()),
            DISK_LATENCY => api.reply_to_node(&millis(api.replica.disk_latency())),
            ROUND_TRIP => {
                let limit_ms = u64::decode(body).map_err(|error| Status::invalid_argument(error.to_string()))?;
                api.reply_to_node(&millis(api.peers.measure_round_trip(Duration::from_millis(limit_ms)).await))
            }
            FINDINGS => api.reply_to_node(&api.own_findings().await),
            HANDED_OVER => {
                let handover = Handover::decode(body).map_err(|error| Status::invalid_argument(error.to_string()))?;
                api.peers.handovers.record(handover, Instant::now());
                api.reply_to_node(&())
            }
            VERSION => api.reply_to_node(&api.node_version()),
            other => {
                return Err(Status::unimplemented(format!(
                    "call kind {other} is of a newer version: update this node"
                )));
            }
        };
        Ok(Response::new(reply))
    }
}

impl ApiContext {
    /// The participants that this node reaches. It need not lead. The question is empty, or the word
    /// `databases` followed by the resources that the leader misses.
    pub(super) async fn reached_resources(&self, question: &str) -> Vec<String> {
        let wanted: Vec<&str> = question.split_whitespace().skip(1).collect();
        let is_wanted = |name: &ResourceName| wanted.contains(&name.as_str());
        let databases = async {
            let mut reached = self.agents.reached(&self.group, is_wanted).await;
            let is_database =
                |name: &&str| ResourceName::try_from(*name).is_ok_and(|it| self.agents.get(&it).is_some());
            let cannot_help = !wanted.is_empty() && wanted.iter().all(is_database) && reached.is_empty();
            if !question.is_empty() && !cannot_help {
                reached.extend(self.agents.reached(&self.group, |name| !is_wanted(name)).await);
            }
            reached
        };
        let (endpoints, databases) = join(self.group.dispatcher.reached_endpoints(|_| true), databases).await;
        endpoints.into_iter().chain(databases).map(String::from).collect()
    }

    fn reply_to_node(&self, reply: &impl prost::Message) -> ForwardReply {
        let reply = forward_reply::Result::Reply(reply.encode_to_vec().into());
        ForwardReply { leader: 0, result: Some(reply), wall_ms: self.clocks.own_ms() }
    }

    /// Replies to a message of the replicated log. If a starting node is refused, both nodes log the reason.
    async fn answer_message(&self, message: Message, node: &NodeCheck) -> Result<Message, String> {
        let from = message.from;
        let starts = message.kind == u32::from(MessageKind::Hello);
        let reply = self.handle_message(message, node).await;
        if let Err(why) = &reply
            && starts
        {
            self.refused_nodes.log(from, why);
        }
        reply
    }

    /// Passes a message to the replicated log.
    async fn handle_message(&self, message: Message, node: &NodeCheck) -> Result<Message, String> {
        self.check_sender(&message, node)?;
        let Message { from, kind, body, .. } = message;
        let kind_name = MessageKind::try_from(kind).map_err(|error| error.to_string())?;
        let body =
            self.replica.handle_message(NodeId(from), kind_name, body).await.map_err(|error| error.to_string())?;
        Ok(Message { cluster: Bytes::new(), ..self.peers.message(NodeId(from), kind, body) })
    }

    /// Refuses messages from other clusters, those for another node, and those with the number of another node.
    fn check_sender(&self, message: &Message, node: &NodeCheck) -> Result<(), String> {
        node.check(message.from)?;
        let own = &self.options.cluster;
        let node = self.options.node;
        if message.cluster != own.as_bytes() {
            let other = String::from_utf8_lossy(&message.cluster);
            return Err(format!("node {node} is of cluster {own:?}, the message came from {other:?}: check [nodes]"));
        }
        self.stop_if_superseded(message);
        if message.to != node.0 && (message.to, message.kind) != (ANY_NODE.0, MEMBER_STATE) {
            return Err(format!("this is node {node}, the message was for node {}: check [nodes]", message.to));
        }
        self.peers.admit_sender(message)?;
        if message.from == node.0 {
            // `join` may name this node. Its clock must not count twice.
            return Ok(());
        }
        self.peers.versions.admit(NodeId(message.from), message.highest_version)?;
        self.clocks.record(NodeId(message.from), message.wall_ms);
        Ok(())
    }
}
