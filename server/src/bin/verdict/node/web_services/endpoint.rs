//! The requests to one web service.

use std::{fmt, time::Duration};

use axum::{
    body::HttpBody,
    http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, header},
};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};
use serde::Deserialize;
use tokio::{net::TcpStream, time::timeout};
use verdict_connect::{
    Secret,
    tls::{Tls, TlsError},
};
use verdict_participant::{ErrorReply, NotAnswered, RetryAfter};
use verdict_protocol::{Reason, shorten};
use verdict_server::{WebReply, WebStep};

use super::{references::resolve, target::Target};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Below the five seconds after which Node.js and Apache close an idle connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
const MAX_REPLY: usize = 256 << 10;
const MAX_EXCERPT: usize = 200;

pub(crate) struct EndpointOptions {
    pub(crate) action: Target,
    /// None if there is nothing to undo.
    pub(crate) undo: Option<Target>,
    pub(crate) undo_body: UndoBody,
    /// The statuses with which the action refuses.
    pub(crate) refuse: Vec<u16>,
    /// The statuses besides 2xx that end an undo.
    pub(crate) undone: Vec<u16>,
    pub(crate) key_header: HeaderName,
    pub(crate) headers: Vec<(HeaderName, Secret)>,
    pub(crate) timeout: Duration,
    pub(crate) tls: Tls,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub(crate) enum UndoBody {
    #[default]
    Payload,
    Result,
}

pub(crate) struct Endpoint {
    options: EndpointOptions,
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    pauses: RetryAfter,
}

/// A request. `name` is its key in the configuration.
struct Outgoing<'a> {
    name: &'static str,
    target: &'a Target,
    uri: Uri,
    key: String,
    body: Bytes,
}

impl Endpoint {
    /// Opens no connection yet.
    pub(crate) fn new(options: EndpointOptions) -> Result<Self, TlsError> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let connector = HttpsConnectorBuilder::new().with_tls_config(options.tls.load()?).https_or_http();
        let mut client = Client::builder(TokioExecutor::new());
        client.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_TIMEOUT);
        let client = client.build(connector.enable_http1().wrap_connector(tcp));
        Ok(Self { options, client, pauses: RetryAfter::default() })
    }

    pub(super) async fn act(&self, step: &WebStep) -> Result<WebReply, NotAnswered> {
        let body = match resolve(&step.payload, &step.results) {
            Ok(body) => body,
            // Each attempt has the same payload and results, so none was sent.
            Err(problem) => return Ok(WebReply::Refused(Reason::refused(problem, "INVALID_REFERENCE", false))),
        };
        let (target, key) = (&self.options.action, format!("{}/{}", step.branch.xid, step.branch.number));
        let uri = target.uri(&[]).map_err(NotAnswered::unavailable)?;
        let (status, body) =
            self.send(Outgoing { name: "action", target, uri, key, body }, &self.options.refuse).await?;
        if status.is_success() {
            return Ok(WebReply::Done(body.map(Into::into)));
        }
        let text = String::from_utf8_lossy(body.as_deref().unwrap_or_default());
        let text = if text.trim().is_empty() { format!("status {status}") } else { text.trim().to_owned() };
        Ok(WebReply::Refused(Reason::refused(text, status.as_str(), false)))
    }

    pub(super) async fn undo(&self, step: &WebStep, result: &[u8]) -> Result<(), NotAnswered> {
        let Some(target) = &self.options.undo else { return Ok(()) };
        let unusable = |problem: String| ErrorReply::wrap(format!("its undo cannot be sent: {problem}"), "");
        let body = match self.options.undo_body {
            _ if target.method == Method::DELETE => Bytes::new(),
            UndoBody::Payload => resolve(&step.payload, &step.results).map_err(unusable)?,
            UndoBody::Result if result.is_empty() => return Err(unusable("the step has no result".to_owned())),
            UndoBody::Result => Bytes::copy_from_slice(result),
        };
        let (uri, key) =
            (target.uri(result).map_err(unusable)?, format!("{}/{}/undo", step.branch.xid, step.branch.number));
        self.send(Outgoing { name: "undo", target, uri, key, body }, &self.options.undone).await.map(drop)
    }

    /// Only opens a connection, because any request might have an effect.
    pub(super) async fn probe(&self) -> Result<(), NotAnswered> {
        let Target { host, port, .. } = &self.options.action;
        let connected = TcpStream::connect((host.as_str(), *port)).await;
        connected.map(drop).map_err(|error| NotAnswered::unavailable(format!("cannot connect to {host}: {error}")))
    }

    /// Fails unless the status is 2xx or one of `answers`. Returns no body if it exceeds `MAX_REPLY`.
    async fn send(&self, request: Outgoing<'_>, answers: &[u16]) -> Result<(StatusCode, Option<Bytes>), NotAnswered> {
        let Outgoing { name, target, uri, key, body } = request;
        let what = |problem: &str| format!("the {name} at {} port {} {problem}", target.host, target.port);
        let failed = |problem: &str, source| NotAnswered::Unavailable { what: what(problem), source: Some(source) };
        self.pauses.check(&key)?;
        let mut request = Request::new(Full::from(body));
        (*request.method_mut(), *request.uri_mut()) = (target.method.clone(), uri);
        self.add_headers(&mut request, &key).map_err(|problem| failed("cannot be sent", problem.into()))?;
        let exchange = async {
            let reply = self.client.request(request).await.map_err(|error| failed("did not answer", error.into()))?;
            let status = reply.status();
            if !status.is_success() && !answers.contains(&status.as_u16()) {
                self.pauses.record(&key, status, reply.headers());
                let excerpt = excerpt(reply).await;
                return Err(ErrorReply::wrap(what(&format!("answered with status {}{excerpt}", status.as_u16())), ""));
            }
            match Limited::new(reply.into_body(), MAX_REPLY).collect().await {
                Ok(body) => Ok((status, Some(body.to_bytes()))),
                Err(error) if error.is::<LengthLimitError>() => Ok((status, None)),
                Err(error) => Err(failed("broke off its answer", error)),
            }
        };
        let late = |_| NotAnswered::unavailable(what(&format!("did not answer within {:?}", self.options.timeout)));
        timeout(self.options.timeout, exchange).await.map_err(late)?
    }

    /// Reads the files each time, so that a secret can change without SIGHUP.
    fn add_headers(&self, request: &mut Request<Full<Bytes>>, key: &str) -> Result<(), String> {
        let has_body = request.method() != Method::DELETE;
        let headers = request.headers_mut();
        headers.extend(has_body.then_some((header::CONTENT_TYPE, HeaderValue::from_static("application/json"))));
        headers.insert(header::ACCEPT, HeaderValue::from_static("application/json, */*;q=0.8"));
        headers.insert(header::USER_AGENT, HeaderValue::from_static(concat!("verdict/", env!("CARGO_PKG_VERSION"))));
        headers.insert(&self.options.key_header, HeaderValue::from_str(key).map_err(|error| error.to_string())?);
        for (name, secret) in &self.options.headers {
            headers.insert(name, Self::read_header(secret).map_err(|problem| format!("header {name}: {problem}"))?);
        }
        Ok(())
    }

    pub(crate) fn read_header(secret: &Secret) -> Result<HeaderValue, String> {
        let text = secret.read().map_err(|error| error.to_string())?;
        let value = HeaderValue::from_str(&text).ok().filter(|value| !value.is_empty());
        let mut value = value.ok_or("its value must be one line of text")?;
        value.set_sensitive(true);
        Ok(value)
    }
}

/// The start of an error's body, or the target of a redirect without its query.
async fn excerpt(reply: Response<impl HttpBody<Data = Bytes> + Unpin>) -> String {
    let location = reply.headers().get(header::LOCATION).and_then(|value| value.to_str().ok()?.split('?').next());
    let bytes = match location {
        Some(location) => Bytes::copy_from_slice(location.as_bytes()),
        None => reply.into_body().frame().await.and_then(|frame| frame.ok()?.into_data().ok()).unwrap_or_default(),
    };
    let text = String::from_utf8_lossy(&bytes).split_whitespace().collect::<Vec<_>>().join(" ");
    if text.is_empty() { text } else { format!(": {}", shorten(&text, MAX_EXCERPT)) }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "web service at {}", self.options.action.host)
    }
}
