//! The requests to one web service.

use std::{fmt, sync::Arc, time::Duration};

use axum::{
    body::HttpBody as _,
    http::{HeaderName, HeaderValue, Method, Request, header},
};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::capture_connection},
    rt::{TokioExecutor, TokioTimer},
};
use tokio::{sync::Mutex, task::spawn_blocking, time::timeout};
use verdict_connect::{
    Secret,
    tls::{Tls, TlsError},
};
use verdict_engine::internal::{Target, WebClient, WebRequest, WebResponse, WebRules};
use verdict_participant::{NotAnswered, RetryAfter};

use super::{
    connector::{Connector, Proxy},
    decoding::decode,
};

/// Below the five seconds after which Node.js and Apache close an idle connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
const MAX_REPLY: usize = 256 << 10;

pub(crate) struct EndpointOptions {
    pub rules: Arc<WebRules>,
    pub headers: Vec<(HeaderName, Secret)>,
    pub timeout: Duration,
    pub tls: Tls,
    pub(crate) proxy: Option<Proxy>,
}

pub struct Endpoint {
    options: EndpointOptions,
    client: Client<HttpsConnector<Connector>, Full<Bytes>>,
    pauses: RetryAfter,
}

impl Endpoint {
    /// Opens no connection yet.
    pub(crate) fn new(options: EndpointOptions) -> Result<Self, TlsError> {
        let connector = HttpsConnectorBuilder::new().with_tls_config(options.tls.load()?).https_or_http();
        let mut client = Client::builder(TokioExecutor::new());
        client.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_TIMEOUT);
        let client = client.build(connector.enable_http1().wrap_connector(Connector(options.proxy.clone())));
        Ok(Self { options, client, pauses: RetryAfter::default() })
    }

    pub fn rules(&self) -> &Arc<WebRules> {
        &self.options.rules
    }

    /// Only opens a connection, because any request might have an effect.
    pub(super) async fn probe(&self) -> Result<(), NotAnswered> {
        let Some(Target { host, url, .. }) = self.rules().shapes().next().map(|it| &it.target) else { return Ok(()) };
        let connected = async { Connector(self.options.proxy.clone()).connect(url.sample().parse()?).await };
        let failed =
            |error| NotAnswered::Unavailable { what: format!("cannot connect to {host}"), source: Some(error) };
        connected.await.map(drop).map_err(failed)
    }

    /// Reads the files each time, so that a secret can change without SIGHUP.
    fn add_headers(
        &self,
        request: &mut Request<Full<Bytes>>,
        content_type: Option<&'static str>,
    ) -> Result<(), String> {
        // Some servers demand a length, and hyper leaves out 0.
        let needs_length =
            request.body().is_end_stream() && ![Method::GET, Method::HEAD, Method::DELETE].contains(request.method());
        let headers = request.headers_mut();
        headers.extend(needs_length.then_some((header::CONTENT_LENGTH, HeaderValue::from(0))));
        headers.extend(content_type.map(|name| (header::CONTENT_TYPE, HeaderValue::from_static(name))));
        headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        headers.insert(header::ACCEPT, HeaderValue::from_static("application/json, */*;q=0.8"));
        headers.insert(header::USER_AGENT, HeaderValue::from_static(concat!("verdict/", env!("CARGO_PKG_VERSION"))));
        for (name, secret) in &self.options.headers {
            headers.insert(name, Self::read_header(secret).map_err(|problem| format!("header {name}: {problem}"))?);
        }
        Ok(())
    }

    pub(crate) fn read_header(secret: &Secret) -> Result<HeaderValue, String> {
        // The file's name is not shown, because people write the secret itself there.
        let text = secret.read().map_err(|error| format!("its file cannot be read: {}", error.kind()))?;
        let value = HeaderValue::from_str(&text).ok().filter(|value| !value.is_empty());
        let mut value = value.ok_or("its value must be one line of text")?;
        value.set_sensitive(true);
        Ok(value)
    }
}

impl WebClient for Endpoint {
    async fn compute<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, NotAnswered> {
        // One at a time, so that such work takes at most one core.
        static TURN: Mutex<()> = Mutex::const_new(());
        let turn = TURN.lock().await;
        let done = spawn_blocking(move || {
            let _turn = turn;
            work()
        });
        done.await.map_err(|error| NotAnswered::unavailable(format!("its body could not be built: {error}")))
    }

    /// Returns no body if it exceeds `MAX_REPLY`.
    async fn send(&self, request: WebRequest<'_>) -> Result<WebResponse, NotAnswered> {
        let WebRequest { name, target, method, uri, key, headers, content_type, body, answers, gate } = request;
        let what = |problem: &str| format!("the {name} at {} port {} {problem}", target.host, target.port);
        let failed = |problem: &str, source| NotAnswered::Unavailable { what: what(problem), source: Some(source) };
        self.pauses.check(key)?;
        let mut request = Request::new(Full::from(body));
        (*request.method_mut(), *request.uri_mut()) = (method, uri);
        self.add_headers(&mut request, content_type).map_err(|problem| failed("cannot be sent", problem.into()))?;
        request.headers_mut().extend(headers);
        let connection = capture_connection(&mut request);
        let exchange = async {
            let reply = gate.pass(self.client.request(request), || connection.connection_metadata().is_some()).await?;
            let (head, mut body) = reply.map_err(|error| failed("did not answer", error.into()))?.into_parts();
            let (status, headers) = (head.status, head.headers);
            if answers.may_be_pending(status) {
                self.pauses.record(key, status, &headers);
            }
            if !answers.may_be_final(status) {
                let start = body.frame().await.and_then(|frame| frame.ok()?.into_data().ok());
                return Ok(WebResponse { status, headers, body: start });
            }
            let body = match Limited::new(body, MAX_REPLY).collect().await {
                Ok(body) => decode(&headers, body.to_bytes(), MAX_REPLY),
                Err(error) if error.is::<LengthLimitError>() => None,
                Err(error) => return Err(failed("broke off its answer", error)),
            };
            Ok(WebResponse { status, headers, body })
        };
        let late = |_| NotAnswered::unavailable(what(&format!("did not answer within {:?}", self.options.timeout)));
        timeout(self.options.timeout, exchange).await.map_err(late)?
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.rules().shapes().map(|shape| &shape.target)).finish()
    }
}
