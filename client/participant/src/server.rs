//! [`Participants`], which serves resource managers over gRPC or through a stream to the cluster.
//!
//! ```text
//!   gRPC call or stream ─▶ parse ─▶ find the manager ─▶ new task ─▶ ResourceManager ─▶ reply
//!                                                        └ limited in number; stop() waits for it
//! ```
//!
//! If a caller goes away, its deadline passes or its stream breaks, the task still runs to completion. A repeat of
//! the request waits for the same task.

use std::{
    collections::BTreeMap,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use thiserror::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Request, Response, Status};
use verdict_client::{
    Verdict,
    wire::{FromWire, ToWire},
};
use verdict_proto::v1::{self, participant_server::Participant};
use verdict_types::ResourceName;

use super::{
    OnePhase, Prepare, ResourceManager, Settle,
    attachment::{Attachment, StreamStatus},
    inquiry::{InquiryOptions, InquiryTasks},
    parking::reply_status,
    running::{RequestKey, Running, Started},
};

/// Options of [`Participants`].
#[derive(Clone, Copy, Debug)]
pub struct ParticipantOptions {
    /// The maximum number of concurrent requests. Others are refused, and Verdict repeats them. Over a stream, the
    /// cluster sends at most this many at a time, and at most 4,096. Repeats of a running request do not count.
    /// Default: 4,096.
    pub in_flight: u32,
    /// The maximum number of branches in a reply to Recover, which must stay below gRPC's limit of 4 MiB. Default:
    /// 50,000.
    pub recover_limit: usize,
    /// When to ask the cluster about branches in doubt.
    pub inquiry: InquiryOptions,
}

impl Default for ParticipantOptions {
    fn default() -> Self {
        Self { in_flight: 4096, recover_limit: 50_000, inquiry: InquiryOptions::default() }
    }
}

/// Serves the resource managers of this process to a Verdict cluster: through a stream that it opens to the cluster,
/// over gRPC, or both. It also asks the cluster about branches that have been prepared for too long.
///
/// Call [`Participants::stop`] for an orderly end. Dropping this stops the inquiries and the stream at once.
///
/// A participant that the cluster's configuration declares as `stream` needs no address:
///
/// ```no_run
/// # async fn attach(manager: impl verdict_participant::ResourceManager) -> Result<(), Box<dyn std::error::Error>> {
/// use std::sync::Arc;
/// use verdict_client::{Options, Verdict};
/// use verdict_participant::{ParticipantOptions, Participants};
///
/// let verdict = Verdict::new(Options::new(["127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403"]))?;
/// let mut participants =
///     Participants::start([("seats".try_into()?, Arc::new(manager) as _)], verdict, ParticipantOptions::default());
/// participants.attach();
/// // When the process ends:
/// participants.stop().await;
/// # Ok(())
/// # }
/// ```
///
/// A participant that is declared with an address is served there:
///
/// ```no_run
/// # async fn serve(manager: impl verdict_participant::ResourceManager) -> Result<(), Box<dyn std::error::Error>> {
/// use std::sync::Arc;
/// use verdict_client::{Options, Verdict};
/// use verdict_participant::{ParticipantOptions, Participants};
/// use verdict_proto::v1::participant_server::ParticipantServer;
///
/// let verdict = Verdict::new(Options::new(["127.0.0.1:7401"]))?;
/// let participants =
///     Participants::start([("seats".try_into()?, Arc::new(manager) as _)], verdict, ParticipantOptions::default());
/// tonic::transport::Server::builder()
///     .tcp_nodelay(true)
///     .add_service(ParticipantServer::new(participants.handlers()))
///     .serve("127.0.0.1:7201".parse()?)
///     .await?;
/// participants.stop().await;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Participants {
    dispatcher: Arc<Dispatcher>,
    verdict: Verdict,
    inquiries: InquiryTasks,
    attachment: Option<Attachment>,
}

/// Runs requests on the resource managers.
#[derive(Debug)]
pub(super) struct Dispatcher {
    pub(super) managers: BTreeMap<ResourceName, Arc<dyn ResourceManager>>,
    pub(super) options: ParticipantOptions,
    permits: Arc<Semaphore>,
    stopping: AtomicBool,
    prepares: Running<v1::PrepareResponse>,
    settlements: Running<v1::SettleResponse>,
    decisions: Running<v1::OnePhaseResponse>,
}

/// Why a request was not completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum RunError {
    /// The participant is stopping.
    #[error("the participant is stopping: try again when it is back")]
    Stopping,
    /// There are as many concurrent requests as [`ParticipantOptions::in_flight`] allows.
    #[error("the participant already has {0} requests in flight, which is its limit: try again")]
    Full(u32),
    /// The resource manager panicked.
    #[error("the participant's code panicked: see its log")]
    Panicked,
}

impl From<RunError> for Status {
    fn from(error: RunError) -> Self {
        match error {
            RunError::Stopping => Self::unavailable(error.to_string()),
            RunError::Full(_) => Self::resource_exhausted(error.to_string()),
            RunError::Panicked => Self::internal(error.to_string()),
        }
    }
}

impl Participants {
    /// Starts asking the cluster about branches in doubt. To receive requests, call [`Participants::attach`] or serve
    /// [`Participants::handlers`].
    #[must_use]
    pub fn start(
        managers: impl IntoIterator<Item = (ResourceName, Arc<dyn ResourceManager>)>,
        verdict: Verdict,
        options: ParticipantOptions,
    ) -> Self {
        let dispatcher = Arc::new(Dispatcher {
            managers: managers.into_iter().collect(),
            options,
            permits: Arc::new(Semaphore::new(options.in_flight as usize)),
            stopping: AtomicBool::new(false),
            prepares: Running::default(),
            settlements: Running::default(),
            decisions: Running::default(),
        });
        let inquiries = InquiryTasks::start(&dispatcher, verdict.clone());
        Self { dispatcher, verdict, inquiries, attachment: None }
    }

    /// Opens a stream to the leader of the cluster, through which the cluster sends the requests for all resources of
    /// this process. If the stream breaks or the leader changes, it is opened again. Calling this again has no effect.
    pub fn attach(&mut self) {
        let start = || Attachment::start(self.dispatcher.clone(), self.verdict.clone());
        self.attachment.get_or_insert_with(start);
    }

    /// The status of the stream. `None` before [`Participants::attach`].
    #[must_use]
    pub fn stream_status(&self) -> Option<StreamStatus> {
        self.attachment.as_ref().map(Attachment::status)
    }

    /// The gRPC service, to be passed to `ParticipantServer::new`. It answers other machines only over TLS, unless the
    /// client's options have `insecure`.
    #[must_use]
    pub fn handlers(&self) -> Handlers {
        Handlers { dispatcher: self.dispatcher.clone(), answers_anybody: self.verdict.is_insecure() }
    }

    /// Stops gracefully: refuses new requests, waits for running ones, and sends their replies before it closes the
    /// stream.
    pub async fn stop(self) {
        if let Some(attachment) = &self.attachment {
            attachment.begin_shutdown();
        }
        self.dispatcher.stopping.store(true, Ordering::Release);
        self.inquiries.stop();
        // All permits are free once no request runs. The semaphore is never closed, so this cannot fail.
        let drained = self.dispatcher.permits.acquire_many(self.dispatcher.options.in_flight).await;
        drop(drained);
        if let Some(attachment) = self.attachment {
            attachment.finish_shutdown().await;
        }
    }
}

impl Dispatcher {
    /// Runs `work` in a task of its own, so that it completes even if nothing waits for it any more.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, RunError> {
        let permit = self.admit()?;
        let task = tokio::spawn(async move {
            let result = work.await;
            drop(permit);
            result
        });
        task.await.map_err(|_| RunError::Panicked)
    }

    fn admit(&self) -> Result<OwnedSemaphorePermit, RunError> {
        if self.stopping.load(Ordering::Acquire) {
            return Err(RunError::Stopping);
        }
        self.permits.clone().try_acquire_owned().map_err(|_| RunError::Full(self.options.in_flight))
    }

    fn manager(&self, resource: &ResourceName) -> Result<Arc<dyn ResourceManager>, Status> {
        self.managers.get(resource).cloned().ok_or_else(|| {
            let names: Vec<_> = self.managers.keys().map(ResourceName::as_str).collect();
            let names = names.join(", ");
            Status::not_found(format!("no resource {resource} here, only {names}: check the cluster's configuration"))
        })
    }

    pub(super) fn prepare(&self, request: v1::PrepareRequest) -> Result<Started<v1::PrepareResponse>, Status> {
        let request = Prepare::from_wire(request)?;
        let manager = self.manager(&request.resource)?;
        let key = RequestKey::new(&request.stamp, request.branch, &request.resource, [request.step.is_some(), false]);
        self.prepares.start(key, || self.admit(), async move {
            Ok(manager.prepare(request).await.map_err(reply_status)?.to_wire())
        })
    }

    pub(super) fn commit(&self, request: v1::SettleRequest) -> Result<Started<v1::SettleResponse>, Status> {
        let request = Settle::from_wire(request)?;
        let manager = self.manager(&request.resource)?;
        let key = RequestKey::new(&request.stamp, request.branch, &request.resource, [true, false]);
        self.settlements.start(key, || self.admit(), async move {
            Ok(manager.commit(request).await.map_err(reply_status)?.to_wire())
        })
    }

    pub(super) fn rollback(&self, request: v1::SettleRequest) -> Result<Started<v1::SettleResponse>, Status> {
        let request = Settle::from_wire(request)?;
        let manager = self.manager(&request.resource)?;
        let key = RequestKey::new(&request.stamp, request.branch, &request.resource, [false, false]);
        self.settlements.start(key, || self.admit(), async move {
            Ok(manager.rollback(request).await.map_err(reply_status)?.to_wire())
        })
    }

    pub(super) fn commit_one_phase(
        &self,
        request: v1::OnePhaseRequest,
    ) -> Result<Started<v1::OnePhaseResponse>, Status> {
        let request = OnePhase::from_wire(request)?;
        let manager = self.manager(&request.resource)?;
        let key = RequestKey::new(
            &request.stamp,
            request.branch,
            &request.resource,
            [request.fence, request.step.as_ref().is_some_and(|step| step.by_hand)],
        );
        self.decisions.start(key, || self.admit(), async move {
            Ok(manager.commit_one_phase(request).await.map_err(reply_status)?.to_wire())
        })
    }

    pub(super) async fn recover(&self, request: v1::RecoverRequest) -> Result<v1::RecoverResponse, Status> {
        let resource = ResourceName::try_from(request.resource).map_err(verdict_client::wire::WireError::from)?;
        let manager = self.manager(&resource)?;
        let limit = self.options.recover_limit;
        let prepared = self.run(async move { manager.recover(limit).await }).await??;
        Ok(v1::RecoverResponse { prepared: prepared.into_iter().map(ToWire::to_wire).collect() })
    }
}

/// The gRPC service of [`Participants`].
#[derive(Clone, Debug)]
pub struct Handlers {
    dispatcher: Arc<Dispatcher>,
    answers_anybody: bool,
}

impl Handlers {
    /// A caller that is answered can commit and cancel branches. Without TLS, only this machine's callers are known.
    fn admit<T>(&self, request: Request<T>) -> Result<T, Status> {
        if !self.answers_anybody && is_plain_and_remote(&request) {
            let text = "this participant answers other machines only over TLS: serve it with `Tls::accept`, attach it \
                        instead, or set `insecure` in its client's options";
            return Err(Status::permission_denied(text));
        }
        Ok(request.into_inner())
    }
}

#[cfg(not(madsim))]
fn is_plain_and_remote<T>(request: &Request<T>) -> bool {
    // A connection with TLS has another type.
    let plain = request.extensions().get::<tonic::transport::server::TcpConnectInfo>();
    plain.and_then(|connection| connection.remote_addr).is_some_and(|caller| !caller.ip().to_canonical().is_loopback())
}

/// The simulation has no TLS.
#[cfg(madsim)]
fn is_plain_and_remote<T>(_: &Request<T>) -> bool {
    false
}

#[tonic::async_trait]
impl Participant for Handlers {
    async fn prepare(&self, request: Request<v1::PrepareRequest>) -> Result<Response<v1::PrepareResponse>, Status> {
        self.dispatcher.prepare(self.admit(request)?)?.reply.await.map(Response::new)
    }

    async fn commit(&self, request: Request<v1::SettleRequest>) -> Result<Response<v1::SettleResponse>, Status> {
        self.dispatcher.commit(self.admit(request)?)?.reply.await.map(Response::new)
    }

    async fn rollback(&self, request: Request<v1::SettleRequest>) -> Result<Response<v1::SettleResponse>, Status> {
        self.dispatcher.rollback(self.admit(request)?)?.reply.await.map(Response::new)
    }

    async fn commit_one_phase(
        &self,
        request: Request<v1::OnePhaseRequest>,
    ) -> Result<Response<v1::OnePhaseResponse>, Status> {
        self.dispatcher.commit_one_phase(self.admit(request)?)?.reply.await.map(Response::new)
    }

    async fn recover(&self, request: Request<v1::RecoverRequest>) -> Result<Response<v1::RecoverResponse>, Status> {
        self.dispatcher.recover(self.admit(request)?).await.map(Response::new)
    }
}
