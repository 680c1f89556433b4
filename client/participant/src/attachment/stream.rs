//! [`ParticipantStream`], one stream from opening to closing.
//!
//! Credit limits both directions. The cluster can send only as many requests as the participant has granted, and a
//! request's credit is granted again with its reply. So the limit includes replies that wait for credit from the
//! cluster. A repeat that joins a running request gives its credit back at once.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, Stream, StreamExt as _, future::BoxFuture, stream, stream::FuturesUnordered};
use prost::Message as _;
use tokio::{
    sync::{Semaphore, mpsc},
    time::{Instant, sleep_until, timeout},
};
use tonic::{Status, Streaming};
use verdict_client::StreamRouter;
use verdict_proto::v1::{self, ask, branches_client::BranchesClient, reply};

use super::{super::server::Dispatcher, broken};
use crate::running::Started;

/// The stream is broken if nothing arrives for this many of the cluster's heartbeat intervals.
const MAX_MISSED_HEARTBEATS: u32 = 4;
/// The maximum number of concurrent requests.
const MAX_CREDIT: u32 = 4_096;
/// The maximum number of waiting repeats that hold no credit.
const MAX_REPEATS: usize = 65_536;
/// The number of outgoing frames in the queue: the next frame collects replies while one is being sent.
const QUEUED_FRAMES: usize = 1;
/// The maximum number of replies in a frame, and its maximum size in bytes. A single reply may be longer, up to gRPC's
/// 4 MiB.
const FRAME_REPLIES: usize = 256;
const FRAME_BYTES: usize = 256 << 10;

/// How a stream ended.
pub(super) enum StreamEnd {
    /// The participant stopped, and all replies were sent.
    Shutdown,
    /// The stream broke.
    Broken(Status),
}

/// An open stream.
pub(super) struct ParticipantStream {
    up: mpsc::Sender<v1::Up>,
    down: Streaming<v1::Down>,
    requests: Requests,
}

/// The requests of a stream, and their replies.
struct Requests {
    dispatcher: Arc<Dispatcher>,
    running: FuturesUnordered<BoxFuture<'static, v1::Reply>>,
    /// Replies that were not sent yet.
    replies: Vec<v1::Reply>,
    /// The ids of the repeats that hold no credit.
    repeats: BTreeSet<u64>,
    /// Their credit, as far as it was not sent yet.
    freed: u32,
    /// How many requests the cluster may still send.
    granted: u32,
    /// How many replies may still be sent.
    credit: u32,
    heartbeat: Duration,
    shutdown: Shutdown,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Shutdown {
    No,
    Requested,
    /// The cluster was told to send no more requests.
    Announced,
}

impl ParticipantStream {
    /// Opens a stream: sends a hello and waits for the welcome. Also returns the id of the node at the other end.
    pub(super) async fn open(
        dispatcher: &Arc<Dispatcher>,
        router: &StreamRouter,
        channel: verdict_client::CheckedChannel,
        within: Duration,
    ) -> Result<(Self, u64), Status> {
        let granted = dispatcher.options.in_flight.clamp(1, MAX_CREDIT);
        let (up, frames) = mpsc::channel(QUEUED_FRAMES);
        let resources = dispatcher.managers.keys().cloned().map(String::from).collect();
        let hello = v1::Up { hello: Some(v1::Hello { resources }), credit: granted, ..v1::Up::default() };
        let opening = async {
            let frames = stream::once(async { hello }).chain(into_stream(frames));
            let response = BranchesClient::new(channel).attach(router.request(frames)).await?;
            router.learn_members(&response);
            let mut down = response.into_inner();
            match down.message().await? {
                Some(v1::Down { welcome: Some(welcome), asks, credit }) if asks.is_empty() => {
                    Ok((down, welcome, credit))
                }
                Some(_) | None => Err(broken("the node did not send a welcome")),
            }
        };
        let opened = timeout(within, opening).await;
        let (down, welcome, credit) = opened.map_err(|_| broken("the stream was not opened in time"))??;
        let requests = Requests {
            dispatcher: Arc::clone(dispatcher),
            running: FuturesUnordered::new(),
            replies: Vec::new(),
            repeats: BTreeSet::new(),
            freed: 0,
            granted,
            credit,
            heartbeat: Duration::from_millis(welcome.heartbeat_ms.max(1)),
            shutdown: Shutdown::No,
        };
        Ok((Self { up, down, requests }, welcome.node))
    }

    /// Answers requests until the stream breaks, or until `shutdown` is closed and all replies are sent.
    pub(super) async fn run(self, shutdown: &Semaphore) -> StreamEnd {
        let Self { up, mut down, mut requests } = self;
        let mut up = Some(up);
        let mut last_received = Instant::now();
        let mut next_heartbeat = last_received + requests.heartbeat;
        loop {
            if requests.is_shut_down() {
                // Closes our side. The cluster closes its side once it has read everything.
                up = None;
            }
            let must_send = up.is_some() && (requests.has_news() || Instant::now() >= next_heartbeat);
            tokio::select! {
                biased;
                frame = down.message() => {
                    last_received = Instant::now();
                    match frame {
                        Ok(Some(frame)) => {
                            if let Err(error) = requests.start(frame) {
                                return StreamEnd::Broken(error);
                            }
                        }
                        Ok(None) if up.is_none() => return StreamEnd::Shutdown,
                        Ok(None) => return StreamEnd::Broken(broken("the cluster closed the stream")),
                        Err(status) => return StreamEnd::Broken(status),
                    }
                }
                Some(reply) = requests.running.next(), if !requests.running.is_empty() => requests.collect(reply),
                _ = shutdown.acquire(), if requests.shutdown == Shutdown::No => requests.shutdown = Shutdown::Requested,
                permit = reserve(up.as_ref()), if must_send => {
                    match permit {
                        Some(permit) => permit.send(requests.next_frame()),
                        None => return StreamEnd::Broken(broken("the stream broke")),
                    }
                    next_heartbeat = Instant::now() + requests.heartbeat;
                }
                () = sleep_until(next_heartbeat), if !must_send && up.is_some() => {}
                () = sleep_until(last_received + requests.heartbeat * MAX_MISSED_HEARTBEATS) => {
                    return StreamEnd::Broken(broken("the cluster sent no heartbeat in time"));
                }
            }
        }
    }
}

impl Requests {
    /// Starts the requests of a frame.
    fn start(&mut self, frame: v1::Down) -> Result<(), Status> {
        self.credit = self.credit.saturating_add(frame.credit);
        for v1::Ask { id, body } in frame.asks {
            self.granted = self
                .granted
                .checked_sub(1)
                .ok_or_else(|| broken("the cluster sent more requests than it was granted"))?;
            let started = start_request(&self.dispatcher, body);
            if started.as_ref().is_ok_and(|started| started.is_repeat)
                && self.repeats.len() < MAX_REPEATS
                && self.repeats.insert(id)
            {
                self.freed += 1;
            }
            self.running.push(answer(id, started).boxed());
        }
        Ok(())
    }

    /// Collects a reply and all others that are ready, so that they share a frame.
    fn collect(&mut self, reply: v1::Reply) {
        self.replies.push(reply);
        while let Some(Some(reply)) = self.running.next().now_or_never() {
            self.replies.push(reply);
        }
    }

    /// Whether the participant is stopping and has sent all replies.
    fn is_shut_down(&self) -> bool {
        self.shutdown == Shutdown::Announced && self.running.is_empty() && self.replies.is_empty()
    }

    /// Whether there is something to send before the next heartbeat.
    fn has_news(&self) -> bool {
        self.shutdown == Shutdown::Requested || self.freed > 0 || (!self.replies.is_empty() && self.credit > 0)
    }

    /// Makes the next frame, with as many replies as its limits and the credit allow.
    fn next_frame(&mut self) -> v1::Up {
        let most = FRAME_REPLIES.min(usize::try_from(self.credit).unwrap_or(usize::MAX));
        let mut bytes = 0;
        let fits = self.replies.iter().take(most).take_while(|reply| {
            bytes += reply.encoded_len();
            bytes <= FRAME_BYTES
        });
        let count = fits.count().max(1).min(most).min(self.replies.len());
        let rest = self.replies.split_off(count);
        let replies = std::mem::replace(&mut self.replies, rest);
        let answered = u32::try_from(count).unwrap_or(u32::MAX);
        self.credit = self.credit.saturating_sub(answered);
        let leaving = self.shutdown != Shutdown::No;
        let held: u32 = replies.iter().map(|reply| u32::from(!self.repeats.remove(&reply.id))).sum();
        let freed = std::mem::take(&mut self.freed);
        let credit = if leaving { 0 } else { held + freed };
        self.granted += credit;
        if leaving {
            self.shutdown = Shutdown::Announced;
        }
        v1::Up { hello: None, replies, credit, leaving }
    }
}

async fn reserve(up: Option<&mpsc::Sender<v1::Up>>) -> Option<mpsc::Permit<'_, v1::Up>> {
    up?.reserve().await.ok()
}

fn into_stream(frames: mpsc::Receiver<v1::Up>) -> impl Stream<Item = v1::Up> {
    stream::unfold(frames, |mut frames| async move { frames.recv().await.map(|frame| (frame, frames)) })
}

fn start_request(dispatcher: &Arc<Dispatcher>, body: Option<ask::Body>) -> Result<Started<reply::Body>, Status> {
    fn wrap<T: 'static>(Started { is_repeat, reply }: Started<T>, body: fn(T) -> reply::Body) -> Started<reply::Body> {
        Started { is_repeat, reply: reply.map(move |reply| reply.map(body)).boxed() }
    }
    Ok(match body.ok_or_else(|| Status::unimplemented("this participant does not know the request: update it"))? {
        ask::Body::Prepare(request) => wrap(dispatcher.prepare(request)?, reply::Body::Prepare),
        ask::Body::Commit(request) => wrap(dispatcher.commit(request)?, reply::Body::Settle),
        ask::Body::Rollback(request) => wrap(dispatcher.rollback(request)?, reply::Body::Settle),
        ask::Body::CommitOnePhase(request) => wrap(dispatcher.commit_one_phase(request)?, reply::Body::CommitOnePhase),
        ask::Body::Recover(request) => {
            let dispatcher = Arc::clone(dispatcher);
            let reply = async move { dispatcher.recover(request).await.map(reply::Body::Recover) };
            Started { is_repeat: false, reply: reply.boxed() }
        }
    })
}

async fn answer(id: u64, started: Result<Started<reply::Body>, Status>) -> v1::Reply {
    let body = async { started?.reply.await }.await.unwrap_or_else(|status| {
        let code = i32::from(status.code()).unsigned_abs();
        reply::Body::NotAnswered(v1::NotAnswered { code, text: status.message().to_owned() })
    });
    v1::Reply { id, body: Some(body) }
}
