//! What the rules of web steps need of an HTTP client.

use std::{fmt, future::poll_fn, pin::pin, task::Poll};

use bytes::Bytes;
use http::{HeaderMap, Method, StatusCode, Uri};
use verdict_participant::NotAnswered;

use super::{Answers, Target};

/// The request that does or undoes a step, or fetches its result.
#[expect(missing_debug_implementations, reason = "the URL may have a secret")]
pub struct WebRequest<'a> {
    /// Its key in the configuration.
    pub name: &'static str,
    pub target: &'a Target,
    pub method: Method,
    pub uri: Uri,
    /// The idempotency key, which is among the headers too.
    pub key: &'a str,
    pub headers: HeaderMap,
    /// None if it has no body.
    pub content_type: Option<&'static str>,
    pub body: Bytes,
    pub answers: &'a Answers,
    /// It must be passed before the first byte is written.
    pub gate: &'a dyn Gate,
}

#[derive(Debug, Default)]
pub struct WebResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// None if it is too long to read. Its start is enough unless the status [may be final](Answers::may_be_final).
    pub body: Option<Bytes>,
}

/// Sends requests over HTTP.
pub trait WebClient {
    /// # Errors
    /// [`NotAnswered`] if there is no reply.
    fn send(&self, request: WebRequest<'_>) -> impl Future<Output = Result<WebResponse, NotAnswered>> + Send;

    /// Runs `work` where it delays neither Raft nor calls.
    ///
    /// # Errors
    /// [`NotAnswered`] if it did not finish.
    fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, NotAnswered>> + Send;
}

/// Counts a request as sent, or bars it.
#[tonic::async_trait]
pub trait Gate: fmt::Debug + Sync {
    /// Whether this node has lately seen that it still leads.
    fn has_lease(&self) -> bool {
        true
    }

    /// # Errors
    /// If no majority follows this node.
    async fn renew_lease(&self) -> Result<(), NotAnswered> {
        Ok(())
    }

    /// # Errors
    /// If the request must not be sent.
    fn enter(&self) -> Result<(), NotAnswered> {
        Ok(())
    }

    /// Nothing was sent since `enter`.
    fn withdraw(&self) {}

    /// Keeps the request of an undo for operators.
    fn record_undo(&self, _method: &Method, _uri: &Uri, _body: &[u8]) {}
}

/// It bars nothing.
impl Gate for () {}

impl dyn Gate + '_ {
    /// Runs a request that first waits for a connection. Any poll may find one and write to it, so each enters the gate.
    ///
    /// # Errors
    /// If the request is barred before it has a connection.
    pub async fn pass<T>(
        &self,
        request: impl Future<Output = T>,
        is_connected: impl Fn() -> bool,
    ) -> Result<T, NotAnswered> {
        let mut request = pin!(request);
        let mut renewals = 0;
        loop {
            let passing = poll_fn(|context| {
                if !is_connected() {
                    // A lease may be over when it arrives. If that happens twice, the log is slow, and the node was not paused.
                    if renewals < 2 && !self.has_lease() {
                        return Poll::Ready(Ok::<_, NotAnswered>(None));
                    }
                    renewals = 0;
                    self.enter()?;
                }
                let polled = request.as_mut().poll(context);
                if !is_connected() {
                    self.withdraw();
                }
                polled.map(|reply| Ok(Some(reply)))
            });
            if let Some(reply) = passing.await? {
                return Ok(reply);
            }
            self.renew_lease().await?;
            renewals += 1;
        }
    }
}
