//! [`Caller`]: the state that the calls of a client share, and the ways to send one.

use std::{
    any::Any,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use parking_lot::{Mutex, MutexGuard};
use rand::{Rng, rngs::StdRng};
use tokio::time::Instant;
use tonic::{
    Request, Response, Status,
    metadata::{Ascii, MetadataValue},
};
use verdict_types::Xid;

use super::{
    dating::XidDate,
    error::{CallError, RefusalCode},
    holds::Holds,
    multiplexer::{Multiplexed, Multiplexer},
    options::{Backoff, Options, OptionsError},
    routes::Routes,
    window::Windows,
};
use crate::{
    CheckedChannel,
    wire::{self, CallerTrace, WireError},
};

/// Sends the calls of one [`Verdict`](super::Verdict) handle and of its clones.
#[derive(Debug)]
pub(crate) struct Caller {
    attempt_timeout: Duration,
    backoff: Backoff,
    /// The value of the header `authorization`.
    authorization: Option<MetadataValue<Ascii>>,
    pub(super) state: Arc<Mutex<CallerState>>,
    pub(super) holds: Holds,
    windows: Windows,
    multiplexer: Multiplexer,
}

#[derive(Debug)]
pub(super) struct CallerState {
    pub(super) routes: Routes,
    pub(super) xid_date: Option<XidDate>,
    random: StdRng,
}

/// Why a reply with status OK is not the answer to the call.
#[derive(Debug)]
pub(super) enum NoAnswer {
    /// There is no answer yet. Repeat the call.
    Retry(String),
    Refused(RefusalCode, String),
}

impl From<WireError> for NoAnswer {
    fn from(error: WireError) -> Self {
        Self::Retry(format!("invalid reply: {error}"))
    }
}

type Erased = Box<dyn Any + Send>;
type ErasedReply<'a> = BoxFuture<'a, Result<Response<Erased>, Status>>;

fn erase(value: impl Any + Send) -> Erased {
    Box::new(value)
}

fn restore<T: Any>(value: Erased) -> T {
    *value.downcast().expect("the same call has erased it")
}

fn authorization(token: &str) -> Result<MetadataValue<Ascii>, OptionsError> {
    format!("Bearer {token}").parse().map_err(|_| OptionsError::Token)
}

impl Caller {
    pub(super) fn new(options: &Options) -> Result<Self, OptionsError> {
        let mut random = options.random()?;
        let mut routes = Routes::new(options, random.next_u64())?;
        if options.token.is_some() {
            routes.protect_token()?;
        }
        let Options { attempt_timeout, backoff, .. } = *options;
        let authorization = options.token.as_deref().map(authorization).transpose()?;
        let state = Arc::new(Mutex::new(CallerState { routes, xid_date: None, random }));
        Ok(Self {
            attempt_timeout,
            backoff,
            authorization,
            state,
            holds: Holds::default(),
            windows: Windows::default(),
            multiplexer: Multiplexer::default(),
        })
    }

    /// The same caller with another token.
    pub(super) fn with_token(&self, token: &str) -> Result<Self, OptionsError> {
        let authorization = Some(authorization(token)?);
        self.state().routes.protect_token()?;
        let state = Arc::clone(&self.state);
        Ok(Self {
            attempt_timeout: self.attempt_timeout,
            backoff: self.backoff,
            authorization,
            state,
            holds: Holds::default(),
            windows: Windows::default(),
            multiplexer: Multiplexer::default(),
        })
    }

    /// The same caller for calls that take at least this long.
    pub(super) fn with_attempt_timeout(&self, at_least: Duration) -> Self {
        let authorization = self.authorization.clone();
        let state = Arc::clone(&self.state);
        Self {
            attempt_timeout: self.attempt_timeout.max(at_least),
            backoff: self.backoff,
            authorization,
            holds: Holds::default(),
            windows: Windows::default(),
            multiplexer: Multiplexer::default(),
            state,
        }
    }

    /// Records the members that a reply names, and its date for new xids.
    pub(super) fn learn_members(&self, metadata: &tonic::metadata::MetadataMap) {
        if let Some(members) = metadata.get(wire::MEMBERS).and_then(|value| value.to_str().ok()) {
            self.state().routes.set_members(members);
        }
        self.learn_date(metadata);
    }

    pub(super) fn learn_date(&self, metadata: &tonic::metadata::MetadataMap) {
        if let Some(date) = XidDate::read(metadata) {
            self.state().xid_date = Some(date);
        }
    }

    /// A request with the token, if there is one.
    pub(super) fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        if let Some(authorization) = &self.authorization {
            request.metadata_mut().insert("authorization", authorization.clone());
        }
        request
    }

    pub(super) fn random(&self) -> u64 {
        self.state().random.next_u64()
    }

    pub(super) fn jitter(&self, duration: Duration) -> Duration {
        super::options::jitter(duration, &mut self.state().random)
    }

    /// The configured nodes in turn: `number` grows by one to get the next node.
    pub(super) fn node(&self, number: u64, failures: u32) -> (String, CheckedChannel) {
        self.state().routes.nth(number, failures)
    }

    /// The pause after `failures` failures in a row.
    pub(super) fn pause(&self, failures: u32) -> Duration {
        self.backoff.pause(failures, &mut self.state().random)
    }

    pub(super) fn attempt_timeout(&self) -> Duration {
        self.attempt_timeout
    }

    /// Sends `message` until `read` finds the answer in a reply, for at most `deadline`. The call must be idempotent.
    pub(super) async fn call<M, R, T, F>(
        &self,
        deadline: Duration,
        message: M,
        send: impl Fn(CheckedChannel, Request<M>) -> F + Sync,
        read: impl Fn(R) -> Result<T, NoAnswer> + Sync,
    ) -> Result<T, CallError>
    where
        M: Clone + Sync + 'static,
        R: Send + 'static,
        T: Send + 'static,
        F: Future<Output = Result<Response<R>, Status>> + Send,
    {
        self.call_about(None, deadline, message, send, read).await
    }

    /// As [`Self::call`]. `unsent` is the xid of a transaction whose first call this is.
    pub(super) async fn call_about<M, R, T, F>(
        &self,
        unsent: Option<Xid>,
        deadline: Duration,
        message: M,
        send: impl Fn(CheckedChannel, Request<M>) -> F + Sync,
        read: impl Fn(R) -> Result<T, NoAnswer> + Sync,
    ) -> Result<T, CallError>
    where
        M: Clone + Sync + 'static,
        R: Send + 'static,
        T: Send + 'static,
        F: Future<Output = Result<Response<R>, Status>> + Send,
    {
        let attempt = |_: &str, channel, max_wait| {
            let reply = send(channel, self.timed_request(message.clone(), max_wait));
            async { Ok(reply.await?.map(erase)) }.boxed()
        };
        self.retry_erased(deadline, unsent, &attempt, &|reply| read(restore(reply)).map(erase)).await.map(restore)
    }

    /// The one copy of [`Self::retry`] for all methods that are called rarely.
    fn retry_erased<'a, 'reply: 'a>(
        &'a self,
        deadline: Duration,
        unsent: Option<Xid>,
        attempt: &'a (dyn Fn(&str, CheckedChannel, Duration) -> ErasedReply<'reply> + Sync),
        read: &'a (dyn Fn(Erased) -> Result<Erased, NoAnswer> + Sync),
    ) -> BoxFuture<'a, Result<Erased, CallError>> {
        Box::pin(self.retry(Instant::now(), deadline, None, unsent, attempt, read))
    }

    /// As [`Self::call`], for the calls of which a client makes many. A call that starts work is [paced](super::window),
    /// unless `is_sent` shows that the cluster may know its transaction: then only the cluster may refuse it.
    pub(super) async fn call_multiplexed<M: Multiplexed, T>(
        &self,
        deadline: Duration,
        message: M,
        (xid, is_sent): (Option<Xid>, &AtomicBool),
        read: impl Fn(M::Reply) -> Result<T, NoAnswer>,
    ) -> Result<T, CallError> {
        let start = Instant::now();
        let window = if is_sent.load(Relaxed) { None } else { self.windows.of(&message) };
        let slot = match window {
            Some(window) => Some(window.enter(deadline / 4).await.ok_or_else(|| CallError::Refused {
                code: RefusalCode::Overloaded,
                text: "the call was not sent: this client starts more work than the cluster takes now".to_owned(),
            })?),
            None => None,
        };
        let unsent = if is_sent.swap(true, Relaxed) { None } else { xid };
        // A call in a stream has no headers.
        let multiplexer = CallerTrace::current().is_none().then_some(&self.multiplexer);
        let attempt =
            |node: &str, channel: CheckedChannel, max_wait| match multiplexer.and_then(|it| it.start(node, &message)) {
                Some(call) => call.reply().left_future(),
                None => self
                    .send_single(node.to_owned(), channel, self.timed_request(message.clone(), max_wait))
                    .right_future(),
            };
        let result = self.retry(start, deadline, slot, unsent, attempt, read).await;
        if result.as_ref().is_err_and(CallError::is_misdated) {
            is_sent.store(false, Relaxed);
        }
        result
    }

    /// Makes a gRPC call, and opens a stream for the next ones if this client is busy.
    async fn send_single<M: Multiplexed>(
        &self,
        node: String,
        channel: CheckedChannel,
        request: Request<M>,
    ) -> Result<Response<M::Reply>, Status> {
        let reply = M::send_single(channel.clone(), request).await?;
        if reply.metadata().contains_key(wire::MULTIPLEXER)
            && let Some(stream) = self.multiplexer.record_offer(&node)
        {
            let state = Arc::clone(&self.state);
            drop(tokio::spawn(stream.run(channel, self.request(()), move |frame| {
                let routes = &mut state.lock().routes;
                routes.set_members(&frame.members);
                // A node that only refuses or forwards in vain is judged by its replies to each call.
                if frame.replies.iter().any(|reply| reply.code == 0) {
                    let leader = Some(frame.leader_address.as_str()).filter(|address| !address.is_empty());
                    routes.record_answer(&node, leader, Instant::now());
                }
            })));
        }
        Ok(reply)
    }

    pub(super) fn timed_request<M>(&self, message: M, max_wait: Duration) -> Request<M> {
        let mut request = self.request(message);
        request.set_timeout(max_wait);
        CallerTrace::write(request.metadata_mut(), None);
        request
    }

    /// A poisoned lock is harmless: the state only determines which node is tried next.
    pub(super) fn state(&self) -> MutexGuard<'_, CallerState> {
        self.state.lock()
    }
}
