//! A layer around all services that finds room in the node's budget for each large message, before the message is buffered.
//!
//! ```text
//!   connection ──▶ Metered ──▶ gzip, if the request has it ──▶ the service
//!                     └──────────┴──▶ Account ──▶ the budget
//! ```
//!
//! A single call keeps its room until it is answered, because the service holds the request that long. A stream has room only
//! while a message arrives: streams last for days, and the service counts the calls in them.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use http::{HeaderValue, Request, header::AUTHORIZATION};
use http_body::Frame;
use parking_lot::Mutex;
use tokio::time::{Sleep, sleep};
use tonic::{Status, body::Body};
use tower::Service;
use verdict_engine::{
    ConnectionOwner, Services,
    internal::request_budget::{Room, SMALL_BYTES, Sender, grpc_room},
};
use verdict_protocol::Role;
use verdict_support::turns::is_from_node;

use super::gzip;

/// A sender that stalls would keep its room, so a large message has this long to arrive.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(60);
/// The service refuses a longer message by its prefix. A refusal for lack of room would make its caller repeat it.
const MAX_MESSAGE_BYTES: usize = 4 << 20;
/// A flag for compression, and the length.
const PREFIX_BYTES: usize = 5;

#[derive(Clone, Debug)]
pub(crate) struct InBudget<S> {
    pub(crate) service: S,
    pub(crate) node: Services,
}

impl<S> Service<Request<Body>> for InBudget<S>
where
    S: Service<Request<Body>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // Raft must go on however busy clients are. The leader counts a forwarded call when it has unpacked it.
        if is_from_node(&request) && !gzip::is_compressed(&request) {
            return self.service.call(request).boxed();
        }
        let account = Arc::new(Account::of(&request, self.node.clone()));
        let request = request.map(|body| Body::new(Metered::new(body, Arc::clone(&account))));
        let response = self.service.call(gzip::expand(request, &account));
        response.inspect(move |_| drop(account)).boxed()
    }
}

/// The room of one request.
pub(crate) struct Account {
    node: Services,
    owner: ConnectionOwner,
    authorization: Option<HeaderValue>,
    presumed_role: Role,
    is_stream: bool,
    is_compressed: bool,
    /// None unless a message is large: for small ones no token is looked up.
    room: Mutex<Option<Room>>,
}

impl Account {
    fn of(request: &Request<Body>, node: Services) -> Self {
        let path = request.uri().path();
        Self {
            node,
            owner: request.extensions().get().cloned().unwrap_or(ConnectionOwner::Anonymous),
            authorization: request.headers().get(AUTHORIZATION).cloned(),
            // The results of steps end work, so they must not wait for the share of those who begin it.
            presumed_role: if path.starts_with("/verdict.v1.Branches/") { Role::Participant } else { Role::Client },
            is_stream: matches!(path, "/verdict.v1.Multiplexer/Exchange" | "/verdict.v1.Branches/Attach"),
            is_compressed: gzip::is_compressed(request),
            room: Mutex::new(None),
        }
    }

    /// Makes sure that the request has room for a message of this length.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<(), Status> {
        if bytes <= SMALL_BYTES {
            return Ok(());
        }
        let grown = self.room.lock().get_or_insert_with(|| self.new_room()).grow_to(bytes);
        // Earlier calls of a stream may have taken effect, so its error must not be a refusal.
        grown.map_err(|full| if self.is_stream { Status::unavailable(full.to_string()) } else { full.into() })
    }

    fn new_room(&self) -> Room {
        let token = self.authorization.as_ref().and_then(|value| value.to_str().ok());
        let token = token.map(|value| value.strip_prefix("Bearer ").unwrap_or(value));
        grpc_room(&self.node, Sender { owner: &self.owner, token, presumed_role: self.presumed_role })
    }

    /// Records that no message is on its way.
    fn pause(&self) {
        // The buffers for expanding do not shrink, and can hold a thousand times the bytes that the caller has sent.
        if self.is_stream && !self.is_compressed {
            *self.room.lock() = None;
        }
    }
}

/// A request's body, which fails at the prefix of a message that has no room.
struct Metered {
    body: Body,
    account: Arc<Account>,
    messages: Messages,
    /// Set while a large message arrives. For a single call that lasts until its body ends.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl Metered {
    fn new(body: Body, account: Arc<Account>) -> Self {
        Self { body, account, messages: Messages::default(), deadline: None }
    }

    fn count(&mut self, data: &[u8]) -> Result<(), Status> {
        let Progress { has_ended_one, longest_begun } = self.messages.advance(data);
        if has_ended_one && self.account.is_stream {
            self.deadline = None;
            self.account.pause();
        }
        // A message that has arrived whole in a stream is passed on at once.
        let needed = if self.account.is_stream { self.messages.unfinished_length() } else { longest_begun };
        if (SMALL_BYTES + 1..=MAX_MESSAGE_BYTES).contains(&needed) {
            self.account.reserve(needed)?;
            self.deadline.get_or_insert_with(|| Box::pin(sleep(ARRIVAL_TIMEOUT)));
        }
        Ok(())
    }

    fn is_late(&mut self, context: &mut Context<'_>) -> bool {
        self.deadline.as_mut().is_some_and(|deadline| deadline.poll_unpin(context).is_ready())
    }
}

impl http_body::Body for Metered {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        match &polled {
            Poll::Ready(Some(Ok(frame))) => frame.data_ref().map_or(Ok(()), |data| self.count(data))?,
            Poll::Pending if self.is_late(context) => {
                let text = format!("a large message did not arrive within {ARRIVAL_TIMEOUT:?}: call again");
                return Poll::Ready(Some(Err(Status::unavailable(text))));
            }
            Poll::Ready(_) | Poll::Pending => {}
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// Follows the borders of messages, which are not those of the connection's frames.
#[derive(Default)]
struct Messages {
    prefix: [u8; PREFIX_BYTES],
    /// How many bytes of the current message have arrived, with its prefix.
    arrived: usize,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Progress {
    has_ended_one: bool,
    /// Of the messages whose prefix was completed.
    longest_begun: usize,
}

impl Messages {
    fn advance(&mut self, mut data: &[u8]) -> Progress {
        let mut progress = Progress::default();
        while let Some((first, rest)) = data.split_first() {
            if self.arrived < PREFIX_BYTES {
                self.prefix[self.arrived] = *first;
                self.arrived += 1;
                data = rest;
                progress.longest_begun = progress.longest_begun.max(self.unfinished_length());
            } else {
                let taken = data.len().min(self.unfinished_length() - (self.arrived - PREFIX_BYTES));
                self.arrived += taken;
                data = &data[taken..];
            }
            if self.arrived.checked_sub(PREFIX_BYTES) == Some(self.unfinished_length()) {
                self.arrived = 0;
                progress.has_ended_one = true;
            }
        }
        progress
    }

    /// The length of the current message. Zero until its prefix has arrived.
    fn unfinished_length(&self) -> usize {
        let [_, length @ ..] = self.prefix;
        if self.arrived < PREFIX_BYTES { 0 } else { u32::from_be_bytes(length) as usize }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_length_is_found_wherever_the_frames_end() {
        let data = [&[0, 0, 0, 0, 2, 255, 255][..], &[0; 5], &[1, 0, 1, 0, 0, 255]].concat();
        for length in 1..=data.len() {
            let mut messages = Messages::default();
            let steps: Vec<_> = data.chunks(length).map(|frame| messages.advance(frame)).collect();
            assert_eq!(steps.iter().map(|step| step.longest_begun).max(), Some(65_536));
            assert!(steps[6 / length].has_ended_one && steps[11 / length].has_ended_one);
            assert_eq!(messages.unfinished_length(), 65_536);
        }
    }
}
