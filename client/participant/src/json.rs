//! [`JsonParticipant`], a client for participants that serve JSON over HTTP.
//!
//! ```text
//!   POST URL/prepare           ─▶ {"vote": "PREPARED"}
//!   POST URL/commit, /rollback ─▶ {"settlement": "DONE"}
//!   POST URL/commit-one-phase  ─▶ {"conclusion": "COMMITTED"}
//!   POST URL/recover           ─▶ {"prepared": [{"xid": "…", "branch": 1}]}
//! ```
//!
//! After any status but 200 the request is repeated, no earlier than `Retry-After` allows.

use crate::error_reply::HttpStatus;
use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{Request, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::{
    client::legacy::{
        Client,
        connect::{Connected, Connection},
    },
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::timeout;
use tonic::codegen::Service;
use verdict_client::{
    Connector, Socket,
    wire::{CallerTrace, FromWire, WireError, millis},
};
use verdict_proto::v1;
use verdict_types::{BranchId, Conclusion, ResourceName, StepContext, Xid};

use super::{
    ErrorReply, NotAnswered, OnePhase, Prepare, ResourceManager, RetryAfter, Settle, Settled, Stamp, TraceSampling,
    Voted,
};

/// The largest reply that is read: enough for a list of 50,000 prepared branches.
const MAX_REPLY: usize = 4 << 20;

/// A participant that is reached with JSON over HTTP. Clones share its connections.
#[derive(Clone, Debug)]
pub struct JsonParticipant {
    resource: ResourceName,
    url: String,
    client: Client<Connect, Full<Bytes>>,
    timeout: Duration,
    traces: TraceSampling,
    pauses: Arc<RetryAfter>,
}

/// A request. Each key is always there, with null if it has no meaning for the request.
#[derive(Debug, Default, Serialize)]
struct JsonRequest {
    /// For the trace.
    #[serde(skip)]
    transaction: Option<Xid>,
    xid: String,
    branch: u32,
    resource: String,
    /// Null if it is not text.
    payload: Option<String>,
    payload_base64: String,
    stamp: Option<JsonStamp>,
    vote_timeout_ms: Option<u64>,
    fence: Option<bool>,
    step: Option<JsonStep>,
}

#[derive(Debug, Serialize)]
struct JsonStamp {
    cluster: String,
    incarnation: u64,
    term: u64,
    horizon_ms: u64,
}

#[derive(Debug, Serialize)]
struct JsonStep {
    results: Vec<JsonResult>,
    retriable: bool,
    by_hand: bool,
}

#[derive(Debug, Serialize)]
struct JsonResult {
    number: u32,
    resource: String,
    value: String,
}

#[derive(Debug, Deserialize)]
struct JsonReason {
    #[serde(default, deserialize_with = "null_as_absent")]
    text: String,
    /// The participant's own error code.
    #[serde(default, deserialize_with = "null_as_absent")]
    code: String,
    #[serde(default, deserialize_with = "null_as_absent")]
    retryable: bool,
}

#[derive(Debug, Deserialize)]
struct VoteReply {
    vote: String,
    reason: Option<JsonReason>,
    #[serde(default, deserialize_with = "null_as_absent")]
    result: String,
    #[serde(default, deserialize_with = "null_as_absent")]
    no_confirm: bool,
}

#[derive(Debug, Deserialize)]
struct SettleReply {
    settlement: String,
    reason: Option<JsonReason>,
}

#[derive(Debug, Deserialize)]
struct OnePhaseReply {
    conclusion: String,
    reason: Option<JsonReason>,
    #[serde(default, deserialize_with = "null_as_absent")]
    result: String,
}

#[derive(Debug, Deserialize)]
struct RecoverReply {
    prepared: Vec<JsonBranch>,
}

#[derive(Debug, Deserialize)]
struct JsonBranch {
    xid: String,
    branch: u32,
}

fn null_as_absent<'de, D: serde::Deserializer<'de>, T: Deserialize<'de> + Default>(json: D) -> Result<T, D::Error> {
    Option::deserialize(json).map(Option::unwrap_or_default)
}

/// Names the field that is wrong, without the value that the participant has sent.
fn describe(error: &serde_path_to_error::Error<serde_json::Error>) -> String {
    let text = error.inner().to_string();
    match text.rsplit_once(", expected ") {
        Some((_, expected)) if error.inner().is_data() => format!("`{}` must be {expected}", error.path()),
        _ => text,
    }
}

impl From<JsonReason> for v1::Reason {
    fn from(JsonReason { text, code, retryable }: JsonReason) -> Self {
        Self { code: "REFUSED".to_owned(), text, source_code: code, retryable }
    }
}

impl From<Stamp> for JsonStamp {
    fn from(stamp: Stamp) -> Self {
        let cluster = hex::encode(stamp.cluster.0);
        let Stamp { incarnation, term, horizon, .. } = stamp;
        Self { cluster, incarnation, term, horizon_ms: horizon.as_millis() }
    }
}

impl From<StepContext> for JsonStep {
    fn from(step: StepContext) -> Self {
        let results = step.results.into_iter().map(|result| JsonResult {
            number: result.number,
            resource: result.resource.into(),
            value: String::from_utf8_lossy(&result.value).into_owned(),
        });
        Self { results: results.collect(), retriable: step.retriable, by_hand: step.by_hand }
    }
}

impl JsonRequest {
    fn new(stamp: Stamp, branch: BranchId, resource: ResourceName, payload: &Bytes) -> Self {
        Self {
            transaction: Some(branch.xid),
            xid: branch.xid.to_string(),
            branch: branch.number,
            resource: resource.into(),
            payload: std::str::from_utf8(payload).ok().map(str::to_owned),
            payload_base64: BASE64_STANDARD.encode(payload),
            stamp: Some(stamp.into()),
            ..Self::default()
        }
    }
}

impl JsonParticipant {
    /// Makes a client for the participant `resource` at `url`, such as `http://127.0.0.1:8080/verdict`. Calls fail after
    /// `timeout`.
    #[must_use]
    pub fn new(resource: ResourceName, url: &str, connector: Connector, timeout: Duration) -> Self {
        let connect = Connect { connector, resource: resource.to_string() };
        let client = Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(connect);
        let url = url.trim_end_matches('/').to_owned();
        Self { resource, url, client, timeout, traces: TraceSampling::default(), pauses: Arc::default() }
    }

    /// Sends the header `traceparent` with the calls of these transactions.
    #[must_use]
    pub fn with_traces(self, traces: TraceSampling) -> Self {
        Self { traces, ..self }
    }

    /// The text of errors never contains what the participant has sent.
    async fn call<T: DeserializeOwned>(&self, name: &str, request: JsonRequest) -> Result<T, NotAnswered> {
        let error = |what: &str, source| NotAnswered::Unavailable {
            what: format!("{}/{name} {what}", self.url),
            source: Some(source),
        };
        let key = format!("{name} {}/{}", request.xid, request.branch);
        self.pauses.check(&key)?;
        let body = serde_json::to_vec(&request).map_err(|source| error("cannot be called", source.into()))?;
        let trace = request.transaction.and_then(|xid| self.traces.header(xid));
        let request = Request::post(format!("{}/{name}", self.url)).header(header::CONTENT_TYPE, "application/json");
        let request = CallerTrace::headers(trace).fold(request, |request, (name, value)| request.header(name, value));
        let request = request.body(Full::from(body)).map_err(|source| error("cannot be called", source.into()))?;
        let reply = async {
            let reply = self.client.request(request).await.map_err(|source| error("did not answer", source.into()))?;
            if reply.status() != StatusCode::OK {
                self.pauses.record(&key, reply.status(), reply.headers());
                let what = format!("{}/{name} answered with status {}", self.url, reply.status().as_u16());
                return Err(ErrorReply::wrap(what, HttpStatus(reply.status().as_u16())));
            }
            let body = Limited::new(reply.into_body(), MAX_REPLY).collect().await;
            Ok(body.map_err(|source| error("broke off its answer", source))?.to_bytes())
        };
        let reply = timeout(self.timeout, reply).await;
        let reply = reply.map_err(|late| error("did not answer in time", late.into()))??;
        let unexpected = |cause: String| {
            ErrorReply::wrap(format!("{}/{name} answered with other JSON than expected", self.url), cause)
        };
        let text = verdict_types::decode_text(&reply).map_err(|error| unexpected(error.to_string()))?;
        let mut json = serde_json::Deserializer::from_str(&text);
        let parsed = serde_path_to_error::deserialize(&mut json).map_err(|error| unexpected(describe(&error)))?;
        json.end().map(|()| parsed).map_err(|error| unexpected(error.to_string()))
    }

    async fn settle(&self, name: &str, request: Settle) -> Result<Settled, NotAnswered> {
        let Settle { stamp, branch, resource, payload } = request;
        let reply: SettleReply = self.call(name, JsonRequest::new(stamp, branch, resource, &payload)).await?;
        const KNOWN: &str = "DONE, HEURISTIC_COMMIT, HEURISTIC_ROLLBACK, HEURISTIC_MIXED or HEURISTIC_HAZARD";
        let settlement = self.parse(name, KNOWN, v1::Settlement::from_str_name(&reply.settlement))?;
        let reply = v1::SettleResponse { settlement: settlement.into(), reason: reply.reason.map(Into::into) };
        Settled::from_wire(reply).map_err(|error| self.invalid(name, error))
    }

    /// A name of an enum, which must be one of the `known` ones.
    fn parse<T>(&self, name: &str, known: &str, value: Option<T>) -> Result<T, NotAnswered> {
        let problem = || format!("{}/{name} answered with another word than {known}", self.url);
        value.ok_or_else(|| ErrorReply::wrap(problem(), ""))
    }

    fn invalid(&self, name: &str, source: WireError) -> NotAnswered {
        let what = format!("{}/{name} sent an invalid answer", self.url);
        ErrorReply::wrap(what, source)
    }
}

#[tonic::async_trait]
impl ResourceManager for JsonParticipant {
    async fn prepare(&self, request: Prepare) -> Result<Voted, NotAnswered> {
        let Prepare { stamp, branch, resource, payload, vote_timeout, credential: _, step } = request;
        let request = JsonRequest {
            vote_timeout_ms: Some(millis(vote_timeout)),
            step: step.map(Into::into),
            ..JsonRequest::new(stamp, branch, resource, &payload)
        };
        let reply: VoteReply = self.call("prepare", request).await?;
        let vote = self.parse("prepare", "PREPARED, READ_ONLY or REFUSED", v1::Vote::from_str_name(&reply.vote))?;
        let reply = v1::PrepareResponse {
            vote: vote.into(),
            reason: reply.reason.map(Into::into),
            result: reply.result.into(),
            no_confirm: reply.no_confirm,
        };
        Voted::from_wire(reply).map_err(|error| self.invalid("prepare", error))
    }

    async fn commit(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.settle("commit", request).await
    }

    async fn rollback(&self, request: Settle) -> Result<Settled, NotAnswered> {
        self.settle("rollback", request).await
    }

    async fn commit_one_phase(&self, request: OnePhase) -> Result<Conclusion, NotAnswered> {
        const NAME: &str = "commit-one-phase";
        let OnePhase { stamp, branch, resource, payload, fence, step } = request;
        let request = JsonRequest {
            fence: Some(fence),
            step: step.map(Into::into),
            ..JsonRequest::new(stamp, branch, resource, &payload)
        };
        let reply: OnePhaseReply = self.call(NAME, request).await?;
        let conclusion = self.parse(
            NAME,
            "COMMITTED or FENCED",
            v1::one_phase_response::Conclusion::from_str_name(&reply.conclusion),
        )?;
        let reply = v1::OnePhaseResponse {
            conclusion: conclusion.into(),
            reason: reply.reason.map(Into::into),
            result: reply.result.into(),
        };
        Conclusion::from_wire(reply).map_err(|error| self.invalid(NAME, error))
    }

    async fn recover(&self, limit: usize) -> Result<Vec<BranchId>, NotAnswered> {
        let request = JsonRequest { resource: self.resource.to_string(), ..JsonRequest::default() };
        let reply: RecoverReply = self.call("recover", request).await?;
        let branch = |JsonBranch { xid, branch }: JsonBranch| Ok(BranchId { xid: Xid::parse(&xid)?, number: branch });
        let branches = reply.prepared.into_iter().take(limit).map(branch).collect::<Result<_, WireError>>();
        branches.map_err(|error| self.invalid("recover", error))
    }
}

/// Opens connections to one participant.
#[derive(Clone, Debug)]
struct Connect {
    connector: Connector,
    resource: String,
}

impl Service<Uri> for Connect {
    type Response = HttpSocket;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<HttpSocket>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let Self { connector, resource } = self.clone();
        Box::pin(async move { Ok(HttpSocket(TokioIo::new(connector.open(&uri, &resource).await?))) })
    }
}

/// A connection in the form that the HTTP library needs.
struct HttpSocket(TokioIo<Box<dyn Socket>>);

impl Connection for HttpSocket {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl Read for HttpSocket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0).poll_read(cx, buffer)
    }
}

impl Write for HttpSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().0).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0).poll_shutdown(cx)
    }
}
