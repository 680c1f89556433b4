//! [`Attachment`], which keeps a stream open to the leader. The cluster sends requests to participants through it.
//!
//! ```text
//!   find the leader ─▶ hello ─▶ welcome ─▶ requests ▶ tasks ▶ replies … ─▶ the stream ends ─┐
//!        ▲                └─ not the leader, refused, disconnected ─────────────────────────┤
//!        └────────────── after a pause, or at once if another leader is named ──────────────┘
//! ```
//!
//! If a stream breaks, its requests still run to completion, but their replies are lost. The cluster then repeats the
//! requests, and participants are idempotent. So nothing is lost and nothing is done twice.

mod stream;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use tonic::{Code, Status};
use verdict_client::{StreamRetry, Verdict};

use self::stream::{ParticipantStream, StreamEnd};
use super::server::Dispatcher;

/// If a stream was open for this long, its end counts as the first failure.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// How long sending the last replies may take when the participant stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after the cluster has refused the stream. Somebody has to change a configuration first.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);

/// The timeout for opening a stream. It doubles each time that it passes, up to [`MAX_OPEN_TIMEOUT`].
const OPEN_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_OPEN_TIMEOUT: Duration = Duration::from_secs(4);
/// The pause between attempts stops growing after this many failures, so that participants reconnect soon after an
/// election.
const MAX_PAUSE_FAILURES: u32 = 5;

/// The status of the stream that [`Participants::attach`](super::Participants::attach) keeps open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamStatus {
    /// There is no stream now. It is opened again automatically.
    Detached {
        /// The reason, in a sentence.
        why: String,
    },
    /// The stream is open.
    Attached {
        /// The node that it goes to, which is the leader.
        node: u64,
    },
}

/// A background task that keeps a stream open to the leader.
#[derive(Debug)]
pub(super) struct Attachment {
    status: Arc<Mutex<StreamStatus>>,
    /// A signal: closed when the participant stops. It never has a permit.
    shutdown: Arc<Semaphore>,
    task: JoinHandle<()>,
}

impl Attachment {
    pub(super) fn start(dispatcher: Arc<Dispatcher>, verdict: Verdict) -> Self {
        let status = Arc::new(Mutex::new(StreamStatus::Detached { why: "the stream is being opened".to_owned() }));
        let shutdown = Arc::new(Semaphore::new(0));
        let task = AttachmentTask { dispatcher, verdict, status: Arc::clone(&status), shutdown: Arc::clone(&shutdown) };
        Self { status, shutdown, task: tokio::spawn(task.run()) }
    }

    pub(super) fn status(&self) -> StreamStatus {
        self.status.lock().clone()
    }

    /// Tells the cluster to send no more requests.
    pub(super) fn begin_shutdown(&self) {
        self.shutdown.close();
    }

    /// Waits until the last replies are sent.
    pub(super) async fn finish_shutdown(mut self) {
        // After the timeout, dropping `self` aborts the task.
        drop(timeout(SHUTDOWN_TIMEOUT, &mut self.task).await);
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[derive(Debug)]
struct AttachmentTask {
    dispatcher: Arc<Dispatcher>,
    verdict: Verdict,
    status: Arc<Mutex<StreamStatus>>,
    shutdown: Arc<Semaphore>,
}

impl AttachmentTask {
    async fn run(self) {
        let router = self.verdict.stream_router();
        let mut failures = 0;
        let mut timeouts = 0;
        let mut redirected = false;
        loop {
            let started = Instant::now();
            let mut silent_since = started;
            let (node, channel) = router.next_node();
            let open_timeout = OPEN_TIMEOUT.saturating_mul(1 << timeouts.min(16)).min(MAX_OPEN_TIMEOUT);
            let error = match ParticipantStream::open(&self.dispatcher, &router, channel, open_timeout).await {
                Ok((stream, number)) => {
                    router.stream_opened(&node);
                    tracing::info!(node = number, address = node, "attached to the cluster");
                    self.set_status(StreamStatus::Attached { node: number });
                    let end = tokio::select! {
                        biased;
                        end = stream.run(&self.shutdown) => end,
                        never = router.follow_members() => match never {},
                    };
                    (timeouts, silent_since) = (0, Instant::now());
                    match end {
                        StreamEnd::Shutdown => return,
                        StreamEnd::Broken(error) => error,
                    }
                }
                Err(error) => {
                    timeouts += u32::from(started.elapsed() >= open_timeout);
                    error
                }
            };
            let why = router.balancer_error().unwrap_or_else(|| format!("{node}: {}", error.message()));
            self.set_status(StreamStatus::Detached { why });
            if self.shutdown.is_closed() {
                return;
            }
            if started.elapsed() >= STABLE_AFTER {
                failures = 0;
            }
            let pause = match router.stream_failed(&node, silent_since, &error) {
                StreamRetry::Now if !std::mem::replace(&mut redirected, true) => continue,
                StreamRetry::Now => Duration::ZERO,
                StreamRetry::After(pause) => pause,
                StreamRetry::Refused(code) => {
                    tracing::error!(node, %code, error = error.message(), "the cluster refuses the stream");
                    self.verdict.jitter(REFUSED_PAUSE)
                }
            };
            redirected = false;
            failures += 1;
            let pause = router.pause(failures.min(MAX_PAUSE_FAILURES)).max(pause);
            tracing::debug!(node, failures, ?pause, error = error.message(), "not attached to the cluster, will retry");
            tokio::select! {
                biased;
                _ = self.shutdown.acquire() => return,
                () = sleep(pause) => {}
            }
        }
    }

    fn set_status(&self, status: StreamStatus) {
        *self.status.lock() = status;
    }
}

/// The error of a stream that cannot be used any more.
fn broken(what: &str) -> Status {
    Status::new(Code::Unavailable, what)
}
