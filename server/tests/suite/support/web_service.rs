//! An HTTP service that records its requests, and replies as a test tells it.

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    Router,
    http::{HeaderMap, Method, StatusCode, Uri},
};
use parking_lot::Mutex;
use tokio::{net::TcpListener, sync::watch, task::JoinHandle, time::Instant};

use super::free_addresses;

#[derive(Clone, Debug)]
pub(crate) struct Seen {
    /// Such as `POST /rooms`.
    pub(crate) line: String,
    pub(crate) headers: HeaderMap,
    pub(crate) body: String,
    pub(crate) at: Instant,
}

impl Seen {
    pub(crate) fn key(&self) -> &str {
        self.headers["idempotency-key"].to_str().unwrap()
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Answer {
    With(u16, &'static str),
    RetryAfter(u16, &'static str),
    Header(u16, &'static str, &'static str),
    Gzip(Vec<u8>),
    /// With status 200.
    Html(&'static str),
    /// Only when the test gives another answer.
    Later,
}

pub(crate) struct WebService {
    pub(crate) address: String,
    seen: Arc<Mutex<Vec<Seen>>>,
    /// By the first segment of the path. All others get an empty object.
    answers: watch::Sender<BTreeMap<&'static str, Answer>>,
    serving: JoinHandle<()>,
}

impl WebService {
    pub(crate) async fn start() -> Self {
        Self::start_at(free_addresses(1).remove(0)).await
    }

    pub(crate) async fn start_at(address: String) -> Self {
        let seen = Arc::<Mutex<Vec<Seen>>>::default();
        let (answers, mut told) = watch::channel(BTreeMap::new());
        let record = Arc::clone(&seen);
        let handle = move |method: Method, uri: Uri, headers, body| async move {
            record.lock().push(Seen { line: format!("{method} {uri}"), headers, body, at: Instant::now() });
            let segment = uri.path().split('/').nth(1).unwrap();
            let answers = told.wait_for(|answers| !matches!(answers.get(segment), Some(Answer::Later))).await;
            let (status, header, body) = match answers.ok().and_then(|answers| answers.get(segment).cloned()) {
                Some(Answer::With(status, body)) => (status, None, body.into()),
                Some(Answer::RetryAfter(status, pause)) => (status, Some([("retry-after", pause)]), Vec::new()),
                Some(Answer::Header(status, name, value)) => (status, Some([(name, value)]), Vec::new()),
                Some(Answer::Gzip(body)) => (200, Some([("content-encoding", "gzip")]), body),
                Some(Answer::Html(body)) => (200, Some([("content-type", "text/html; charset=utf-8")]), body.into()),
                _ => (200, None, "{}".into()),
            };
            (StatusCode::from_u16(status).unwrap(), header, body)
        };
        let listener = TcpListener::bind(&address).await.unwrap();
        let serving = tokio::spawn(async { axum::serve(listener, Router::new().fallback(handle)).await.unwrap() });
        Self { address, seen, answers, serving }
    }

    /// The table of a resource whose action is at `/NAME`, and whose undo at `/undo-NAME`.
    pub(crate) fn table(&self, name: &str) -> String {
        format!("[web.{name}]\naction = 'http://{0}/{name}'\nundo = 'http://{0}/undo-{name}'\n", self.address)
    }

    pub(crate) fn answer(&self, segment: &'static str, answer: Answer) {
        self.answers.send_modify(|answers| answers.extend([(segment, answer)]));
    }

    pub(crate) fn seen(&self) -> Vec<Seen> {
        self.seen.lock().clone()
    }

    pub(crate) fn count(&self, line: &str) -> usize {
        self.seen.lock().iter().filter(|request| request.line == line).count()
    }

    /// The requests, without those that repeat the one before.
    pub(crate) fn lines(&self) -> Vec<String> {
        let mut lines: Vec<_> = self.seen().into_iter().map(|request| request.line).collect();
        lines.dedup();
        lines
    }
}

impl Drop for WebService {
    fn drop(&mut self) {
        self.serving.abort();
    }
}
