//! Connections to the other nodes over gRPC.
//!
//! ```text
//!   call(Append) ── frame id 7 ──▶ ┐ one stream for each peer, with many frames in flight
//!   call(Append) ── frame id 8 ──▶ ┘
//!        ◀── frame id 8, frame id 7: replies come in any order
//! ```
//!
//! Heartbeats and small appends share a stream; everything else is a call of its own. Each peer has
//! three connections, so that a small message never waits behind a large one: one for heartbeats and elections, one for
//! large appends, and one for snapshots and clients' calls. If a large append is given up, the rest of it is not sent.
//!
//! When a stream breaks, all calls that wait on it fail, and the next call opens another one. Nothing is sent again
//! here, because the replicated log does that.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use verdict_client::{CheckedChannel, check_replies};
use verdict_proto::peer::v1::{ForwardReply, Frame, Message, frame::Body, peer_client::PeerClient};
use verdict_protocol::ClusterVersion;
use verdict_raft_log::{LinkError, MessageKind, NodeId, PeerLink, Roster};

use super::{
    ANY_NODE, Handovers, PeerClocks,
    round_trips::RoundTrips,
    routes::{CallState, PeerRoutes},
    versions::PeerVersions,
};
use crate::{Options, Transport, tasks::Tasks};

/// The time to connect to another node.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// Frames that wait to be sent to one peer: more than the log has in flight to it.
const MAX_QUEUED_FRAMES: usize = 256;
/// The largest append that shares the stream with heartbeats, in bytes. At 100 Mbit/s it delays one by 3 ms.
const MAX_FRAMED_APPEND: usize = 32 << 10;
/// The largest message between nodes, in bytes: the largest entry of the log, with room for its frame.
pub const MAX_MESSAGE_BYTES: usize = 8 << 20;

/// The connections to all other nodes.
#[derive(Debug)]
pub(crate) struct GrpcPeers {
    cluster: Bytes,
    pub(super) own: NodeId,
    pub(crate) versions: Arc<PeerVersions>,
    pub(crate) roster: Roster,
    pub(crate) routes: PeerRoutes,
    /// The addresses in `join`.
    pub(crate) join: Mutex<Vec<String>>,
    /// The nodes that the latest change of members removes, and when it was requested.
    pub(crate) leaving: Mutex<BTreeMap<NodeId, Instant>>,
    pub(crate) handovers: Handovers,
    pub(super) round_trips: RoundTrips,
    transport: Arc<dyn Transport>,
    /// By node and address. Opened on first use.
    peers: Mutex<BTreeMap<(NodeId, String), Arc<Connections>>>,
    clocks: Arc<PeerClocks>,
    tasks: Tasks,
}

/// The connections to one peer.
#[derive(Debug)]
pub(super) struct Connections {
    pub(super) address: String,
    /// Heartbeats and elections.
    urgent: Arc<Connection>,
    /// Large appends.
    entries: Arc<Connection>,
    /// Snapshots, repairs and forwarded calls.
    pub(super) bulk: Arc<Connection>,
}

#[derive(Debug)]
pub(super) struct Connection {
    node: NodeId,
    client: PeerClient<CheckedChannel>,
    stream: Mutex<Option<Stream>>,
    last_id: AtomicU64,
    clocks: Arc<PeerClocks>,
    versions: Arc<PeerVersions>,
}

/// An open stream, with the calls that wait for a reply on it.
#[derive(Clone, Debug)]
struct Stream {
    frames: mpsc::Sender<Frame>,
    /// By the id of their frame. None when the stream has broken.
    waiting: Arc<Mutex<Option<WaitingCalls>>>,
}

type WaitingCalls = BTreeMap<u64, oneshot::Sender<Result<Bytes, LinkError>>>;

impl GrpcPeers {
    pub(crate) fn new(
        options: &Options,
        roster: Roster,
        transport: Arc<dyn Transport>,
        clocks: Arc<PeerClocks>,
        tasks: Tasks,
    ) -> Self {
        Self {
            cluster: Bytes::copy_from_slice(options.cluster.as_bytes()),
            own: options.node,
            versions: Arc::default(),
            leaving: Mutex::default(),
            handovers: Handovers::default(),
            round_trips: RoundTrips::default(),
            routes: PeerRoutes::new(options.node, options.nodes.clone(), roster.clone()),
            roster,
            join: Mutex::default(),
            transport,
            peers: Mutex::default(),
            clocks,
            tasks,
        }
    }

    /// The other members.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> + use<> {
        let mut members = self.roster.members();
        members.remove(&self.own);
        members.into_keys()
    }

    pub(super) fn connections(&self, node: NodeId) -> Result<Arc<Connections>, LinkError> {
        let unknown = || LinkError::Unreachable(format!("the address of node {node} is unknown: add it to [nodes]"));
        self.connections_at(node, &self.routes.pick(node).ok_or_else(unknown)?)
    }

    pub(super) fn connections_at(&self, node: NodeId, address: &str) -> Result<Arc<Connections>, LinkError> {
        let key = (node, address.to_owned());
        let mut peers = self.peers.lock();
        if let Some(connections) = peers.get(&key) {
            return Ok(Arc::clone(connections));
        }
        let endpoint = verdict_client::endpoint(address, CONNECT_TIMEOUT)
            .ok_or_else(|| LinkError::Unreachable(format!("{address:?} is no address: write host:port")))?;
        let connection = || {
            let client = PeerClient::new(check_replies(self.transport.connect(node, &endpoint)))
                .max_decoding_message_size(MAX_MESSAGE_BYTES);
            let stream = Mutex::default();
            let last_id = AtomicU64::new(0);
            let clocks = Arc::clone(&self.clocks);
            Arc::new(Connection { node, client, stream, last_id, clocks, versions: Arc::clone(&self.versions) })
        };
        let connections = Connections {
            address: address.to_owned(),
            urgent: connection(),
            entries: connection(),
            bulk: connection(),
        };
        peers.retain(|(node, address), _| *node == ANY_NODE || self.routes.candidates(*node).contains(address));
        Ok(Arc::clone(peers.entry(key).or_insert(Arc::new(connections))))
    }

    pub(crate) fn message(&self, to: NodeId, kind: u32, body: Bytes) -> Message {
        let cluster = self.cluster.clone();
        let wall_ms = self.clocks.own_ms();
        let highest_version = ClusterVersion::HIGHEST.number();
        let identity = self.roster.identity();
        Message {
            cluster,
            from: self.own.0,
            to: to.0,
            kind,
            body,
            wall_ms,
            highest_version,
            cluster_id: identity.map(|identity| Bytes::copy_from_slice(&identity.cluster)).unwrap_or_default(),
            incarnation: identity.map_or(0, |identity| identity.incarnation),
            address: self.routes.address(self.own),
            ..Message::default()
        }
    }
}

impl PeerLink for GrpcPeers {
    fn call(
        &self,
        to: NodeId,
        kind: MessageKind,
        body: Bytes,
        within: Duration,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        Box::pin(async move {
            let peer = self.connections(to)?;
            let is_small = body.len() <= MAX_FRAMED_APPEND;
            let message = self.message(to, kind.into(), body);
            let reply = async {
                match kind {
                    MessageKind::Append | MessageKind::ReadIndex if is_small => {
                        peer.urgent.call_on_stream(message, &self.tasks).await
                    }
                    MessageKind::Append | MessageKind::ReadIndex | MessageKind::Piece => {
                        peer.entries.call(message).await
                    }
                    MessageKind::Vote | MessageKind::PreVote | MessageKind::TransferLeader | MessageKind::Hello => {
                        peer.urgent.call(message).await
                    }
                    MessageKind::OfferSnapshot | MessageKind::PutSections | MessageKind::Fetch => {
                        peer.bulk.call(message).await
                    }
                }
            };
            // Recorded first, because the caller may drop this future.
            self.routes.record(to, &peer.address, CallState::Unanswered);
            let reply = timeout(within, reply).await.map_err(|_| LinkError::TimedOut)?;
            match &reply {
                Ok(_) => self.routes.record(to, &peer.address, CallState::Answered),
                Err(LinkError::Unreachable(_)) => self.routes.record(to, &peer.address, CallState::Unreachable),
                // The refusal may come from another node at this address.
                Err(LinkError::Refused(_) | LinkError::TimedOut) => {}
            }
            reply
        })
    }
}

impl Connection {
    /// Forwards a client's call.
    pub(super) async fn forward(&self, message: Message) -> Result<ForwardReply, Status> {
        let mut request = tonic::Request::new(message);
        verdict_client::wire::CallerTrace::write(request.metadata_mut(), None);
        let reply = self.client.clone().forward(request).await?.into_inner();
        self.clocks.record(self.node, reply.wall_ms);
        Ok(reply)
    }

    /// Sends a message as a gRPC call of its own.
    async fn call(&self, message: Message) -> Result<Bytes, LinkError> {
        // Boxed, or the future of each append would have room for it.
        let reply = Box::pin(async { self.client.clone().call(message).await })
            .await
            .map_err(|status| link_error(&status))?
            .into_inner();
        self.open_reply(reply)
    }

    /// Records what the envelope tells about the peer, and returns the body.
    fn open_reply(&self, reply: Message) -> Result<Bytes, LinkError> {
        self.versions.admit(self.node, reply.highest_version).map_err(LinkError::Refused)?;
        self.clocks.record(self.node, reply.wall_ms);
        Ok(reply.body)
    }

    /// Sends a message as a frame on the shared stream.
    async fn call_on_stream(self: &Arc<Self>, message: Message, tasks: &Tasks) -> Result<Bytes, LinkError> {
        let stream = self.open_stream(tasks);
        let id = self.last_id.fetch_add(1, Ordering::Relaxed);
        let (sender, reply) = oneshot::channel();
        match &mut *stream.waiting.lock() {
            Some(waiting) => waiting.insert(id, sender),
            None => return Err(stream_broken()),
        };
        let waiting = WaitingCall { stream: &stream, id };
        stream.frames.send(Frame { id, body: Some(Body::Message(message)) }).await.map_err(|_| stream_broken())?;
        let reply = reply.await.unwrap_or_else(|_| Err(stream_broken()));
        drop(waiting);
        reply
    }

    /// Returns the open stream, or opens one.
    fn open_stream(self: &Arc<Self>, tasks: &Tasks) -> Stream {
        let mut open = self.stream.lock();
        if let Some(stream) = open.as_ref() {
            return stream.clone();
        }
        let (frames, receiver) = mpsc::channel(MAX_QUEUED_FRAMES);
        let stream = Stream { frames, waiting: Arc::new(Mutex::new(Some(WaitingCalls::new()))) };
        *open = Some(stream.clone());
        let connection = Arc::clone(self);
        let opened = stream.clone();
        tasks.spawn(async move {
            let error = match connection.client.clone().link(ReceiverStream::new(receiver)).await {
                Ok(replies) => connection.read_replies(replies.into_inner(), &opened).await,
                Err(status) => link_error(&status),
            };
            *connection.stream.lock() = None;
            let waiting = opened.waiting.lock().take();
            for sender in waiting.into_iter().flat_map(BTreeMap::into_values) {
                drop(sender.send(Err(error.clone())));
            }
        });
        stream
    }

    /// Passes replies to the waiting calls until the stream breaks, and returns why it broke.
    async fn read_replies(&self, mut replies: Streaming<Frame>, stream: &Stream) -> LinkError {
        loop {
            let frame = match replies.message().await {
                Ok(Some(frame)) => frame,
                Ok(None) => return LinkError::Unreachable("the peer closed the stream".to_owned()),
                Err(status) => return link_error(&status),
            };
            let reply = match frame.body {
                Some(Body::Message(message)) => self.open_reply(message),
                Some(Body::Error(why)) => Err(LinkError::Refused(why)),
                None => Err(LinkError::Refused("an empty answer".to_owned())),
            };
            // A reply to a call that was given up is dropped.
            if let Some(sender) = stream.remove_waiting(frame.id) {
                drop(sender.send(reply));
            }
        }
    }
}

impl Stream {
    fn remove_waiting(&self, id: u64) -> Option<oneshot::Sender<Result<Bytes, LinkError>>> {
        self.waiting.lock().as_mut()?.remove(&id)
    }
}

/// Removes a call from those that wait when it is dropped.
struct WaitingCall<'a> {
    stream: &'a Stream,
    id: u64,
}

impl Drop for WaitingCall<'_> {
    fn drop(&mut self) {
        drop(self.stream.remove_waiting(self.id));
    }
}

fn stream_broken() -> LinkError {
    LinkError::Unreachable("the stream has broken".to_owned())
}

fn link_error(status: &Status) -> LinkError {
    match status.code() {
        tonic::Code::Unavailable | tonic::Code::Cancelled | tonic::Code::Unknown => {
            LinkError::Unreachable(status.message().to_owned())
        }
        _ => LinkError::Refused(status.message().to_owned()),
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use futures_util::{StreamExt as _, stream::BoxStream};
    use tokio::time::{Instant, sleep};
    use tonic::{
        Request, Response,
        transport::{Server, server::TcpIncoming},
    };
    use verdict_client::SystemClock;
    use verdict_proto::peer::v1::peer_server::{self, PeerServer};

    use super::*;

    /// A peer whose network needs a second for each MiB.
    struct SlowPeer;

    async fn transfer(message: &Message) {
        sleep(Duration::from_secs(1).mul_f64(message.body.len() as f64 / f64::from(1 << 20))).await;
    }

    #[tonic::async_trait]
    impl peer_server::Peer for SlowPeer {
        type LinkStream = BoxStream<'static, Result<Frame, Status>>;

        async fn link(&self, request: Request<Streaming<Frame>>) -> Result<Response<Self::LinkStream>, Status> {
            let replies = request.into_inner().then(|frame| async {
                let frame = frame?;
                if let Some(Body::Message(message)) = &frame.body {
                    transfer(message).await;
                }
                Ok(frame)
            });
            Ok(Response::new(replies.boxed()))
        }

        async fn call(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
            let message = request.into_inner();
            transfer(&message).await;
            Ok(Response::new(message))
        }

        async fn forward(&self, _: Request<Message>) -> Result<Response<ForwardReply>, Status> {
            Err(Status::unimplemented("nothing is forwarded here"))
        }
    }

    #[tokio::test]
    #[ignore = "measures time, so it needs an idle machine"]
    async fn a_heartbeat_does_not_wait_for_a_large_append() {
        let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = incoming.local_addr().unwrap();
        let service = PeerServer::new(SlowPeer).max_decoding_message_size(MAX_MESSAGE_BYTES);
        tokio::spawn(Server::builder().add_service(service).serve_with_incoming(incoming));
        let options = Options::new("test", NodeId(1), [(NodeId(2), address.to_string())].into());
        let clocks = Arc::new(PeerClocks::new(Arc::new(SystemClock), Roster::default()));
        let peers = GrpcPeers::new(
            &options,
            Roster::default(),
            Arc::new(crate::GrpcTransport::default()),
            clocks,
            Tasks::new(),
        );

        let append = |bytes| peers.call(NodeId(2), MessageKind::Append, vec![0; bytes].into(), Duration::from_secs(20));
        append(0).await.unwrap();
        let started = Instant::now();
        let large = async {
            append(3 << 20).await.unwrap();
            started.elapsed()
        };
        let heartbeat = async {
            // The large append has started by then.
            sleep(Duration::from_millis(100)).await;
            append(0).await.unwrap();
            started.elapsed()
        };
        let (large, heartbeat) = tokio::join!(large, heartbeat);
        assert!(heartbeat < large, "the heartbeat took {heartbeat:?}, the large append {large:?}");
    }
}
