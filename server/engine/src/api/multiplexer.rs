//! The service `Multiplexer`: many calls of one client through one stream.
//!
//! One task reads the frames of a stream, runs its calls and collects their replies, so the replies to one entry of the log
//! leave in one frame. If the stream breaks, its calls are dropped like those of a client that disconnects.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    FutureExt as _, Stream, StreamExt as _,
    future::{AbortHandle, Abortable, BoxFuture, abortable},
    stream::FuturesUnordered,
};
use tokio::time::{Instant, Sleep, sleep};
use tonic::{Request, Response, Status, Streaming};
use verdict_proto::v1::{
    CallFrame, MultiplexedCall, MultiplexedReply, ReplyFrame, ReportSettledRequest, multiplexer_server::Multiplexer,
};

use super::{MultiplexedCaller, Services, routing::LeaderCall as _};
use crate::request_budget::SMALL_BYTES;

/// Open calls of one stream, as many as of one connection.
const MAX_CALLS: usize = 4_096;
/// A frame takes no more replies once it has this many bytes.
const FRAME_BYTES: usize = 64 << 10;
/// How long the confirmation of a report waits for the reply to an open call. No work waits for it.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(20);

/// Does for the calls in a stream what a layer around the services does for single calls.
pub trait CallMonitor: Send + Sync {
    fn is_stopping(&self) -> bool;

    /// A graceful stop waits until this is dropped.
    fn hold(&self) -> Box<dyn Send>;

    /// Records a call that has ended, and returns its reply for the client.
    ///
    /// # Errors
    /// That of the call.
    fn finish(&self, method: &str, took: Duration, reply: Result<Bytes, Status>) -> Result<Bytes, Status>;
}

#[must_use]
pub fn multiplexer(services: Services, calls: Arc<dyn CallMonitor>) -> impl Multiplexer {
    Service { services, calls }
}

struct Service {
    services: Services,
    calls: Arc<dyn CallMonitor>,
}

#[tonic::async_trait]
impl Multiplexer for Service {
    type ExchangeStream = Exchange;

    async fn exchange(&self, request: Request<Streaming<CallFrame>>) -> Result<Response<Exchange>, Status> {
        let (metadata, extensions, frames) = request.into_parts();
        let caller = self.services.admit_multiplexed(Request::from_parts(metadata, extensions, ())).await?;
        if self.services.0.xid_date().is_some() {
            return Err(Status::unimplemented("after a restore only single calls carry the date for new xids"));
        }
        Ok(Response::new(Exchange {
            caller,
            calls: Arc::clone(&self.calls),
            frames: Some(frames),
            running: FuturesUnordered::new(),
            open: BTreeMap::new(),
            replies: Vec::new(),
            confirmations: Vec::new(),
            confirmations_due: None,
            busy: None,
            is_welcomed: false,
        }))
    }
}

/// The frames that a stream sends back.
struct Exchange {
    caller: MultiplexedCaller,
    calls: Arc<dyn CallMonitor>,
    /// None once the client has closed its side.
    frames: Option<Streaming<CallFrame>>,
    running: FuturesUnordered<Abortable<RunningCall>>,
    open: BTreeMap<u64, AbortHandle>,
    replies: Vec<MultiplexedReply>,
    /// The replies to reports that have succeeded.
    confirmations: Vec<MultiplexedReply>,
    confirmations_due: Option<Pin<Box<Sleep>>>,
    /// Held while calls are open, so that a graceful stop waits for them.
    busy: Option<Box<dyn Send>>,
    is_welcomed: bool,
}

struct RunningCall {
    id: u64,
    method: &'static str,
    began: Instant,
    reply: BoxFuture<'static, Result<Bytes, Status>>,
}

impl Future for RunningCall {
    type Output = (u64, &'static str, Instant, Result<Bytes, Status>);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.reply.poll_unpin(context).map(|reply| (self.id, self.method, self.began, reply))
    }
}

impl Exchange {
    fn start(&mut self, call: MultiplexedCall) -> Result<(), Status> {
        let id = call.id;
        let is_full = self.open.len() >= MAX_CALLS;
        let Entry::Vacant(entry) = self.open.entry(id) else {
            return Err(Status::invalid_argument(format!("two open calls of the stream have the id {id}")));
        };
        let refusal = match self.caller.call(call.method(), call.request) {
            _ if self.calls.is_stopping() => Status::unavailable("the node is stopping: call another one"),
            _ if is_full => {
                Status::resource_exhausted(format!("the stream has {MAX_CALLS} open calls: repeat this one"))
            }
            None => Status::unimplemented("this node does not know the method: make the call by itself"),
            Some((method, reply)) => {
                let (running, handle) = abortable(RunningCall { id, method, began: Instant::now(), reply });
                entry.insert(handle);
                self.running.push(running);
                return Ok(());
            }
        };
        self.replies.push(encode_reply(id, Err(refusal)));
        Ok(())
    }

    /// Starts and cancels calls, up to the first frame that is refused in part: its replies must be read first.
    fn read_frames(&mut self, context: &mut Context<'_>) -> Result<(), Status> {
        while self.replies.is_empty()
            && let Some(frames) = &mut self.frames
            && let Poll::Ready(frame) = frames.poll_next_unpin(context)
        {
            let Some(CallFrame { mut calls, cancelled }) = frame.transpose()? else {
                self.frames = None;
                break;
            };
            // The calls share the buffer of their frame. One that waits would keep all of it, and be counted for its part.
            if calls.len() > 1 && calls.iter().map(|call| call.request.len()).sum::<usize>() > SMALL_BYTES {
                calls.iter_mut().for_each(|call| call.request = Bytes::copy_from_slice(&call.request));
            }
            calls.into_iter().try_for_each(|call| self.start(call))?;
            cancelled.iter().filter_map(|id| self.open.remove(id)).for_each(|call| call.abort());
        }
        Ok(())
    }

    fn collect_replies(&mut self, context: &mut Context<'_>) {
        let mut bytes = 0;
        while bytes < FRAME_BYTES
            && let Poll::Ready(Some(ended)) = self.running.poll_next_unpin(context)
        {
            let Ok((id, method, began, reply)) = ended else { continue };
            self.open.remove(&id);
            let reply = encode_reply(id, self.calls.finish(method, began.elapsed(), reply));
            bytes += reply.body.len() + reply.message.len();
            let is_confirmation = method == ReportSettledRequest::METHOD && reply.code == 0;
            if is_confirmation { &mut self.confirmations } else { &mut self.replies }.push(reply);
        }
    }

    /// Lets confirmations share the frame of another reply, if one is to be expected.
    fn release_confirmations(&mut self, context: &mut Context<'_>) {
        if self.confirmations.is_empty() {
            return;
        }
        let may_wait = self.replies.is_empty() && !self.open.is_empty() && self.confirmations.len() < MAX_CALLS;
        let start_timer = || Box::pin(sleep(CONFIRMATION_DELAY));
        if !may_wait || self.confirmations_due.get_or_insert_with(start_timer).poll_unpin(context).is_ready() {
            self.replies.append(&mut self.confirmations);
            self.confirmations_due = None;
        }
    }
}

impl Stream for Exchange {
    type Item = Result<ReplyFrame, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        if !std::mem::replace(&mut this.is_welcomed, true) {
            return Poll::Ready(Some(Ok(this.caller.new_frame())));
        }
        this.read_frames(context)?;
        this.collect_replies(context);
        this.release_confirmations(context);
        if this.open.is_empty() {
            this.busy = None;
        } else {
            this.busy.get_or_insert_with(|| this.calls.hold());
        }
        if !this.replies.is_empty() {
            let replies = std::mem::take(&mut this.replies);
            return Poll::Ready(Some(Ok(ReplyFrame { replies, ..this.caller.new_frame() })));
        }
        if this.open.is_empty() && (this.frames.is_none() || this.calls.is_stopping()) {
            return Poll::Ready(None);
        }
        Poll::Pending
    }
}

fn encode_reply(id: u64, reply: Result<Bytes, Status>) -> MultiplexedReply {
    match reply {
        Ok(body) => MultiplexedReply { id, body, ..MultiplexedReply::default() },
        Err(status) => MultiplexedReply {
            id,
            code: status.code().into(),
            body: Bytes::copy_from_slice(status.details()),
            message: status.message().to_owned(),
        },
    }
}
