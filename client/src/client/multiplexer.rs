//! Sends the frequent calls of a busy client through one stream for each node, many in a frame.
//!
//! A stream is only an optimization. It is opened in the background after a node has answered several calls and offered
//! it, and is used once the node has sent its first frame. If it breaks, its calls fail like those of a broken connection,
//! and their repeats are single calls again.

use std::{
    collections::BTreeMap,
    mem,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture, stream};
use parking_lot::Mutex;
use prost::Message;
use tokio::{sync::oneshot, time::timeout};
use tonic::{Request, Response, Status};
use verdict_proto::v1::{
    self, CallFrame, MultiplexedCall, ReplyFrame, branches_client::BranchesClient, multiplexed_call::Method,
    multiplexer_client::MultiplexerClient, transactions_client::TransactionsClient,
};

use crate::CheckedChannel;

/// A stream is opened after this many single calls to a node. For fewer it would not pay.
const OPEN_AFTER_CALLS: u32 = 32;
/// A stream without calls is closed after this time, so that an idle client sends no pings.
const MAX_IDLE: Duration = Duration::from_secs(2);
/// How long a report waits for another call to share its frame.
const REPORT_DELAY: Duration = Duration::from_millis(10);
/// A larger request is sent by itself, and delays no other.
const MAX_REQUEST_BYTES: usize = 8 << 10;
const MAX_FRAME_CALLS: usize = 256;
/// The node's limit. Further calls are sent by themselves.
const MAX_OPEN_CALLS: usize = 4_096;

/// A request that can be sent through a stream.
pub(super) trait Multiplexed: Message + Clone + 'static {
    const METHOD: Method;
    type Reply: Message + Default;

    fn send_single(
        channel: CheckedChannel,
        request: Request<Self>,
    ) -> BoxFuture<'static, Result<Response<Self::Reply>, Status>>;
}

macro_rules! multiplexed {
    ($($request:ident => $method:ident, $client:ident::$send:ident -> $reply:ident;)+) => {$(
        impl Multiplexed for v1::$request {
            const METHOD: Method = Method::$method;
            type Reply = v1::$reply;

            fn send_single(
                channel: CheckedChannel,
                request: Request<Self>,
            ) -> BoxFuture<'static, Result<Response<v1::$reply>, Status>> {
                async move { $client::new(channel).$send(request).await }.boxed()
            }
        }
    )+};
}

multiplexed! {
    BeginRequest => Begin, TransactionsClient::begin -> TransactionStatus;
    EnlistRequest => Enlist, TransactionsClient::enlist -> TransactionStatus;
    CommitRequest => Commit, TransactionsClient::commit -> TransactionStatus;
    RunSagaRequest => RunSaga, TransactionsClient::run_saga -> TransactionStatus;
    ReportSettledRequest => ReportSettled, BranchesClient::report_settled -> ReportSettledResponse;
}

/// The streams of one caller, by the address of their node.
#[derive(Debug, Default)]
pub(super) struct Multiplexer(Mutex<BTreeMap<String, NodeCalls>>);

#[derive(Debug, Default)]
struct NodeCalls {
    /// Single calls that were answered since the last stream was opened.
    singles: u32,
    stream: Option<CallStream>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct CallStream(Arc<Mutex<StreamState>>);

#[derive(Debug, Default)]
struct StreamState {
    stage: Stage,
    last_id: u64,
    unsent: CallFrame,
    waiting: BTreeMap<u64, oneshot::Sender<Result<Bytes, Status>>>,
    /// Of the task that sends frames.
    sender: Option<Waker>,
    /// Whether that task has let the other tasks add their calls to `unsent`.
    has_yielded: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Opening,
    Open,
    Closed,
}

/// A call in a stream. Dropping it cancels it.
pub(super) struct OpenCall {
    stream: CallStream,
    id: u64,
    /// Whether its frame leaves only with another call.
    is_postponed: bool,
    reply: oneshot::Receiver<Result<Bytes, Status>>,
}

impl Multiplexer {
    /// Starts a call, unless it has to be sent by itself.
    pub(super) fn start<M: Multiplexed>(&self, node: &str, request: &M) -> Option<OpenCall> {
        let stream = self.0.lock().get(node)?.stream.clone()?;
        let request = Some(request.encode_to_vec()).filter(|request| request.len() <= MAX_REQUEST_BYTES)?;
        let mut state = stream.0.lock();
        if state.stage != Stage::Open || state.waiting.len().max(state.unsent.calls.len()) >= MAX_OPEN_CALLS {
            return None;
        }
        state.last_id += 1;
        let id = state.last_id;
        let (sender, reply) = oneshot::channel();
        state.waiting.insert(id, sender);
        state.unsent.calls.push(MultiplexedCall { id, method: M::METHOD.into(), request: request.into() });
        let is_postponed = M::METHOD == Method::ReportSettled;
        if !is_postponed {
            state.wake_sender();
        }
        drop(state);
        Some(OpenCall { stream, id, is_postponed, reply })
    }

    /// Records that a node has answered a single call and offers streams. Returns a new stream if it is time to run one.
    pub(super) fn record_offer(&self, node: &str) -> Option<CallStream> {
        let mut nodes = self.0.lock();
        let calls = nodes.entry(node.to_owned()).or_default();
        if calls.stream.as_ref().is_some_and(|stream| stream.0.lock().stage != Stage::Closed) {
            return None;
        }
        calls.singles += 1;
        (calls.singles >= OPEN_AFTER_CALLS).then(|| {
            calls.singles = 0;
            calls.stream.insert(CallStream::default()).clone()
        })
    }
}

impl Drop for Multiplexer {
    fn drop(&mut self) {
        self.0.get_mut().values().filter_map(|calls| calls.stream.as_ref()).for_each(|stream| stream.close("dropped"));
    }
}

impl StreamState {
    fn wake_sender(&mut self) {
        if let Some(sender) = self.sender.take() {
            sender.wake();
        }
    }

    fn poll_frame(&mut self, context: &Context<'_>) -> Poll<Option<CallFrame>> {
        if self.stage == Stage::Closed {
            return Poll::Ready(None);
        }
        if self.unsent.calls.is_empty() && self.unsent.cancelled.is_empty() {
            self.sender = Some(context.waker().clone());
            return Poll::Pending;
        }
        // The runtime runs a task right after the one that woke it. The frame would have only that task's call.
        self.has_yielded = !self.has_yielded;
        if self.has_yielded {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let rest = self.unsent.calls.split_off(self.unsent.calls.len().min(MAX_FRAME_CALLS));
        Poll::Ready(Some(mem::replace(&mut self.unsent, CallFrame { calls: rest, cancelled: Vec::new() })))
    }
}

impl CallStream {
    /// Opens the stream with the metadata of `request`, and passes replies to their calls until it ends. `observe` sees
    /// each frame first.
    pub(super) async fn run(self, channel: CheckedChannel, request: Request<()>, observe: impl Fn(&ReplyFrame)) {
        let state = Arc::clone(&self.0);
        let frames = stream::poll_fn(move |context| state.lock().poll_frame(context));
        let reading = async {
            let mut client = MultiplexerClient::new(channel);
            let opening = timeout(MAX_IDLE, client.exchange(request.map(|()| frames))).await;
            let mut replies = opening.map_err(|_| Status::unavailable("it was not opened in time"))??.into_inner();
            loop {
                match timeout(MAX_IDLE, replies.message()).await {
                    Ok(frame) => {
                        let frame = frame?.ok_or_else(|| Status::unavailable("the node has closed it"))?;
                        observe(&frame);
                        self.deliver(frame);
                    }
                    Err(_) if self.close_if_idle() => return Ok::<_, Status>(()),
                    Err(_) => {}
                }
            }
        };
        let ended = reading.await;
        self.close(ended.as_ref().map_or_else(Status::message, |()| "it was idle"));
    }

    fn deliver(&self, frame: ReplyFrame) {
        let mut state = self.0.lock();
        if state.stage == Stage::Opening {
            state.stage = Stage::Open;
        }
        for v1::MultiplexedReply { id, code, body, message } in frame.replies {
            // The reply to a cancelled call is dropped.
            if let Some(sender) = state.waiting.remove(&id) {
                drop(sender.send(if code == 0 {
                    Ok(body)
                } else {
                    Err(Status::with_details(code.into(), message, body))
                }));
            }
        }
    }

    fn close_if_idle(&self) -> bool {
        let mut state = self.0.lock();
        if state.waiting.is_empty() {
            state.stage = Stage::Closed;
        }
        state.stage == Stage::Closed
    }

    /// Open calls may have been logged. So they never get the stream's own error, which could mean a refusal.
    fn close(&self, why: &str) {
        let mut state = self.0.lock();
        (state.stage, state.unsent) = (Stage::Closed, CallFrame::default());
        for sender in mem::take(&mut state.waiting).into_values() {
            drop(sender.send(Err(Status::unavailable(format!("the stream of calls has ended: {why}")))));
        }
        state.wake_sender();
    }
}

impl OpenCall {
    pub(super) async fn reply<R: Message + Default>(mut self) -> Result<Response<R>, Status> {
        let early = if self.is_postponed { timeout(REPORT_DELAY, &mut self.reply).await.ok() } else { None };
        let reply = match early {
            Some(reply) => reply,
            None => {
                if self.is_postponed {
                    self.stream.0.lock().wake_sender();
                }
                (&mut self.reply).await
            }
        };
        let body = reply.map_err(|_| Status::unavailable("the stream of calls has ended"))??;
        R::decode(body).map(Response::new).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        let mut state = self.stream.0.lock();
        if state.waiting.remove(&self.id).is_none() {
            return;
        }
        match state.unsent.calls.binary_search_by_key(&self.id, |call| call.id) {
            Ok(place) => drop(state.unsent.calls.remove(place)),
            Err(_) => state.unsent.cancelled.push(self.id),
        }
        state.wake_sender();
    }
}
