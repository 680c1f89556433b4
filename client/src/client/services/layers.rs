//! Layers of tower for HTTP and gRPC: with hyper's client and axum, and with tonic.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    mem,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header::CONTENT_TYPE, response::Parts};
use http_body::Body as HttpBody;
use http_body_util::{BodyExt as _, Full};
use tonic::{Code, Status, body::Body};
use tower::{BoxError, Layer, Service};

use super::{IncomingCall, JoinError, OutgoingCall, VOTES};
use crate::{Verdict, context::XID};

const OUTSIDE: &str = "a call of this client must be made within `atomic` or a joined request, and in the same task. \
    To allow calls that commit by themselves, use CallLayer::optional";

/// Takes the current transaction along with each request. Add it only to clients for your own services.
///
/// Within a transaction, the request and the reply are kept in memory.
#[derive(Clone, Copy, Debug, Default)]
pub struct CallLayer {
    is_optional: bool,
}

impl CallLayer {
    /// Refuses a call outside of a transaction, such as one in a spawned task.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sends such a call without a context.
    #[must_use]
    pub fn optional() -> Self {
        Self { is_optional: true }
    }
}

impl<S> Layer<S> for CallLayer {
    type Service = CallService<S>;

    fn layer(&self, inner: S) -> CallService<S> {
        CallService { inner, is_optional: self.is_optional }
    }
}

/// See [`CallLayer`].
#[derive(Clone, Debug)]
pub struct CallService<S> {
    inner: S,
    is_optional: bool,
}

impl<S, In, Out> Service<Request<In>> for CallService<S>
where
    S: Service<Request<Body>, Response = Response<Out>, Error: Into<BoxError>, Future: Send> + Clone + Send + 'static,
    In: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    Out: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Response<Body>, BoxError>>;

    /// A limiter that refuses a call here would go unnoticed, so the call itself waits for it.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        let mut inner = self.inner.clone();
        let is_optional = self.is_optional;
        let send = |request: Request<Body>| async move {
            std::future::poll_fn(|context| inner.poll_ready(context).map_err(Into::into)).await?;
            let response = inner.call(request).await.map_err(Into::into)?;
            Ok::<_, BoxError>(response.map(Body::new))
        };
        let request = request.map(Body::new);
        Box::pin(async move {
            if request.headers().contains_key(XID) {
                return send(request).await;
            }
            let uri = request.uri();
            let target = format!("{}{}", uri.host().unwrap_or_default(), uri.path());
            let call = match OutgoingCall::begin(&target).await? {
                Some(call) => call,
                None if is_optional => return send(request).await,
                None => return Err(OUTSIDE.into()),
            };
            let (call, request) = identify(call, request).await?;
            let reply = match async { Reply::read(send(request).await?).await }.await {
                Ok(reply) => reply,
                Err(error) => {
                    drop(call.fail(&*error));
                    return Err(error);
                }
            };
            end(call, reply).await
        })
    }
}

async fn identify(call: OutgoingCall, request: Request<Body>) -> Result<(OutgoingCall, Request<Body>), BoxError> {
    let (mut head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let mut digest = DefaultHasher::new();
    (&head.method, &head.uri, &body).hash(&mut digest);
    head.headers.extend(call.headers());
    Ok((call.identified_by(digest.finish()), Request::from_parts(head, Body::new(Full::new(body)))))
}

/// An error status is returned as it is, unless it is a conflict.
async fn end(call: OutgoingCall, reply: Reply) -> Result<Response<Body>, BoxError> {
    let votes = reply.find(VOTES.as_str());
    let result = match reply.judge() {
        Judgement::Failed(status) => Err(call.end_with_failure(&status, votes)),
        Judgement::Success | Judgement::Declined | Judgement::Redirect => call.end(votes).await,
    };
    match result {
        Err(failed) if failed.is_conflict() || !reply.is_error() => Err(failed.into()),
        Ok(()) | Err(_) => Ok(reply.into_response()),
    }
}

/// Runs each request that has a context in its caller's transaction, and keeps the response in memory until the work is
/// prepared. Other requests pass as they are.
#[derive(Clone, Debug)]
pub struct JoinLayer(Verdict);

impl JoinLayer {
    #[must_use]
    pub fn new(verdict: &Verdict) -> Self {
        Self(verdict.clone())
    }
}

impl<S> Layer<S> for JoinLayer {
    type Service = JoinService<S>;

    fn layer(&self, inner: S) -> JoinService<S> {
        JoinService { inner, verdict: self.0.clone() }
    }
}

/// See [`JoinLayer`].
#[derive(Clone, Debug)]
pub struct JoinService<S> {
    inner: S,
    verdict: Verdict,
}

impl<S, In, Out> Service<Request<In>> for JoinService<S>
where
    S: Service<Request<In>, Response = Response<Out>, Error: Send, Future: Send> + Clone + Send + 'static,
    In: Send + 'static,
    Out: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<In>) -> Self::Future {
        let fresh = self.inner.clone();
        let mut ready = mem::replace(&mut self.inner, fresh);
        let verdict = self.verdict.clone();
        Box::pin(async move {
            let protocol = Protocol::of(request.headers());
            let headers = mem::take(request.headers_mut());
            let joined = verdict.join(&headers).await;
            *request.headers_mut() = headers;
            let call = match joined {
                Ok(Some(call)) => call,
                Ok(None) => return Ok(ready.call(request).await?.map(Body::new)),
                Err(error) => return Ok(protocol.refuse(error.votes(), matches!(error, JoinError::Malformed(_)))),
            };
            request.extensions_mut().insert(call.context());
            let handle = async {
                let response = ready.call(request).await?.map(Body::new);
                Ok(Reply::read(response).await)
            };
            let reply = call.run(handle).await.transpose()?.and_then(Result::ok);
            Ok(answer(call, reply, protocol).await)
        })
    }
}

async fn answer(call: IncomingCall, reply: Option<Reply>, protocol: Protocol) -> Response<Body> {
    match reply.as_ref().map(Reply::judge) {
        None => call.fail("the handler did not finish its response"),
        Some(Judgement::Failed(status)) => call.fail(&format!("its status is {status}")),
        // A client that follows it would see only the votes of its second request.
        Some(Judgement::Redirect) if call.has_work() => call.fail("a request with work cannot be redirected"),
        Some(Judgement::Success | Judgement::Declined | Judgement::Redirect) => {}
    }
    match (call.prepare().await, reply) {
        (Ok(votes), Some(reply)) => reply.with_votes(votes),
        (Err(votes), Some(reply)) if reply.is_error() => reply.with_votes(votes),
        (Ok(votes) | Err(votes), _) => protocol.refuse(votes, false),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Http,
    Grpc,
}

impl Protocol {
    fn of(headers: &HeaderMap) -> Self {
        let is_grpc = headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        if is_grpc { Self::Grpc } else { Self::Http }
    }

    fn refuse(self, votes: HeaderValue, is_malformed: bool) -> Response<Body> {
        let text = votes.to_str().unwrap_or_default().to_owned();
        let mut response = match self {
            Self::Grpc => {
                Status::new(if is_malformed { Code::InvalidArgument } else { Code::Aborted }, text).into_http()
            }
            Self::Http => {
                let mut response = Response::new(Body::new(Full::new(Bytes::from(text))));
                *response.status_mut() = if is_malformed { StatusCode::BAD_REQUEST } else { StatusCode::CONFLICT };
                response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
                response
            }
        };
        response.headers_mut().insert(VOTES, votes);
        response
    }
}

/// What a status says about a call.
enum Judgement {
    Success,
    /// An answer such as "not found". The caller decides whether to commit.
    Declined,
    Redirect,
    /// Clients repeat such a call, or fall back.
    Failed(String),
}

/// A whole response.
struct Reply {
    head: Parts,
    body: Bytes,
    trailers: Option<HeaderMap>,
}

impl Reply {
    async fn read(response: Response<Body>) -> Result<Self, BoxError> {
        let (head, body) = response.into_parts();
        let body = body.collect().await?;
        Ok(Self { head, trailers: body.trailers().cloned(), body: body.to_bytes() })
    }

    fn find(&self, name: &str) -> Option<&HeaderValue> {
        self.trailers.as_ref().and_then(|trailers| trailers.get(name)).or_else(|| self.head.headers.get(name))
    }

    fn judge(&self) -> Judgement {
        if Protocol::of(&self.head.headers) == Protocol::Grpc && self.head.status.is_success() {
            return match self.find("grpc-status").map_or(Code::Unknown, |code| Code::from_bytes(code.as_bytes())) {
                Code::Ok => Judgement::Success,
                Code::InvalidArgument
                | Code::NotFound
                | Code::AlreadyExists
                | Code::PermissionDenied
                | Code::FailedPrecondition
                | Code::OutOfRange
                | Code::Unauthenticated => Judgement::Declined,
                code => Judgement::Failed(format!("{code:?}")),
            };
        }
        match self.head.status.as_u16() {
            301..=303 | 307 | 308 => Judgement::Redirect,
            408 | 429 | 500.. => Judgement::Failed(self.head.status.to_string()),
            400.. => Judgement::Declined,
            _ => Judgement::Success,
        }
    }

    fn is_error(&self) -> bool {
        matches!(self.judge(), Judgement::Declined | Judgement::Failed(_))
    }

    fn with_votes(mut self, votes: HeaderValue) -> Response<Body> {
        let is_grpc = Protocol::of(&self.head.headers) == Protocol::Grpc;
        self.trailers.as_mut().filter(|_| is_grpc).unwrap_or(&mut self.head.headers).insert(VOTES, votes);
        self.into_response()
    }

    fn into_response(self) -> Response<Body> {
        let Self { head, body, trailers } = self;
        let body = match trailers {
            Some(trailers) => Body::new(Full::new(body).with_trailers(async { Some(Ok(trailers)) })),
            None => Body::new(Full::new(body)),
        };
        Response::from_parts(head, body)
    }
}
