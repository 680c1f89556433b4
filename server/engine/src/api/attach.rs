//! Streams that participants open to the leader, from the hello to the end.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::{
    sync::mpsc,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};
use tracing::{debug, info, warn};
use verdict_proto::v1::{Down, Up, Welcome};
use verdict_protocol::{Event, ResourceName, Role};

use super::{
    access::{self, Credentials},
    context::ApiContext,
    error::ApiError,
};
use crate::{
    millis, panics,
    participants::{
        AttachError, AttachedStream, HEARTBEAT, MAX_SILENCE, MAX_STREAMS, NextStep, QUIET_AFTER, Violation,
    },
};

const METHOD: &str = "Branches/Attach";
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a follower waits for the hello.
const REDIRECT_AFTER: Duration = Duration::from_millis(50);
/// The time to send the status with which a stream ends.
const END_TIMEOUT: Duration = Duration::from_secs(1);
/// Frames that wait to be sent: one is sent while the next is gathered.
const MAX_QUEUED_FRAMES: usize = 1;

/// The frames with calls that a participant receives.
pub(super) type CallStream = ReceiverStream<Result<Down, Status>>;

/// Why a stream ended.
#[derive(Debug)]
enum StreamEnd {
    Disconnected,
    Silent,
    Violation(Violation),
    LostLeadership,
    /// The rights of the participant were withdrawn.
    Refused(ApiError),
}

impl From<AttachError> for ApiError {
    fn from(error: AttachError) -> Self {
        match error {
            AttachError::NotLeader => Self::NoLeader,
            AttachError::Invalid(problem) => Self::Invalid(problem),
            AttachError::Unknown(_) | AttachError::NotStream(_) => Self::NoSuchResource(error.to_string()),
        }
    }
}

impl ApiContext {
    /// Attaches a participant, if this node leads. The call is not forwarded: a second stream between this node and the
    /// leader would be one more that can break.
    pub(super) async fn attach(
        self: &Arc<Self>,
        up: Streaming<Up>,
        credentials: Credentials,
    ) -> Result<Response<CallStream>, Status> {
        let result = self.try_attach(up, credentials).await;
        self.respond(result)
    }

    /// Fails unless the caller may serve the resources. The leader compares the attempts at all nodes.
    fn record_attempt(&self, first: &Up, caller: Option<&verdict_client::Caller>) -> Result<(), ApiError> {
        let Some(hello) = &first.hello else { return Ok(()) };
        for resource in &hello.resources {
            access::check_serving(&self.settings(), caller, resource)?;
        }
        self.streams.record_attempt(&hello.resources);
        Ok(())
    }

    async fn try_attach(
        self: &Arc<Self>,
        mut up: Streaming<Up>,
        credentials: Credentials,
    ) -> Result<CallStream, ApiError> {
        let caller = self.admit_caller(&credentials, METHOD).await?;
        if let Some(client) = caller.as_ref().filter(|caller| caller.role == Role::Client) {
            // Other clients must not take up the room for streams.
            let settings = self.settings();
            let mut names = settings.resources.keys();
            if !names.any(|name| access::check_serving(&settings, Some(client), name.as_str()).is_ok()) {
                let what = format!("call {METHOD}: no resource has the address xa:{}", client.name);
                return Err(ApiError::NotAllowed { caller: client.clone(), what });
            }
        }
        let is_elected = self.group.leader() == Some(self.options.node);
        if !(self.group.leads() || (is_elected && self.wait_until_leading().await)) {
            if let Some(_permit) = self.streams.reserve()
                && let Ok(Ok(Some(hello))) = timeout(REDIRECT_AFTER, up.message()).await
            {
                // Only the leader refuses: the settings here may be outdated.
                drop(self.record_attempt(&hello, caller.as_ref()));
            }
            return Err(self.no_leader());
        }
        let permit = self.streams.reserve().ok_or(ApiError::TooManyStreams { limit: MAX_STREAMS })?;
        let hello = match timeout(HELLO_TIMEOUT, up.message()).await {
            Ok(Ok(Some(hello))) => hello,
            Ok(Err(large)) if large.code() == tonic::Code::OutOfRange => {
                return Err(ApiError::Invalid(large.message().to_owned()));
            }
            Ok(Ok(None) | Err(_)) | Err(_) => return Err(ApiError::NoHello),
        };
        self.record_attempt(&hello, caller.as_ref())?;
        // If there is a new leader that this node does not know of yet, the participant has to connect to that one.
        self.read_barrier().await?;
        let settings = self.settings();
        let is_configured = |name: &ResourceName| settings.resources.contains_key(name);
        let (stream, resources) = self.streams.attach(hello, permit, is_configured)?;

        let (down, frames) = mpsc::channel(MAX_QUEUED_FRAMES);
        let welcome = Welcome { node: self.options.node.0, heartbeat_ms: millis(HEARTBEAT) };
        let welcome = Down { welcome: Some(welcome), asks: Vec::new(), credit: AttachedStream::FIRST_CREDIT };
        // The channel is empty, so there is room.
        drop(down.try_send(Ok(welcome)));
        let names: Vec<&str> = resources.iter().map(|name| name.as_str()).collect();
        info!(resources = names.join(", "), "a participant connected");
        for resource in &resources {
            self.group.handle(Event::ParticipantConnected { resource: resource.clone() });
            self.xa_sweeps.start(resource, (&self.group, &self.replica), &self.streams, &self.sweep_results);
        }
        let api = Arc::clone(self);
        self.streams.tasks.spawn(async move {
            let end = tokio::select! {
                biased;
                end = panics::catch(exchange_frames(&stream, &mut up, &down)) => end.unwrap_or(StreamEnd::Disconnected),
                error = api.until_refused(&credentials, &resources) => StreamEnd::Refused(error),
            };
            debug!(?end, "a participant's stream ended");
            drop(stream);
            let status = match end {
                StreamEnd::Disconnected => return,
                StreamEnd::Silent => Status::unavailable(format!("the participant was silent for {MAX_SILENCE:?}")),
                StreamEnd::Refused(error) => error.into_status(None),
                StreamEnd::Violation(violation) => {
                    warn!(%violation, "disconnected a participant that broke the rules of its stream");
                    ApiError::Invalid(violation.to_string()).into_status(None)
                }
                StreamEnd::LostLeadership => {
                    let other_leader = api.leader().filter(|(leader, _)| *leader != api.options.node);
                    api.no_leader().into_status(other_leader)
                }
            };
            drop(timeout(END_TIMEOUT, down.send(Err(status))).await);
        });
        Ok(ReceiverStream::new(frames))
    }

    /// Waits until the caller may not attach any more.
    async fn until_refused(&self, credentials: &Credentials, resources: &BTreeSet<ResourceName>) -> ApiError {
        loop {
            sleep(HEARTBEAT).await;
            let may_serve = |caller: Option<_>| {
                let settings = self.settings();
                resources.iter().try_for_each(|name| access::check_serving(&settings, caller.as_ref(), name.as_str()))
            };
            if let Err(error) = self.authorize(credentials, METHOD).and_then(may_serve) {
                return error;
            }
        }
    }
}

/// Sends and receives frames until the stream ends.
async fn exchange_frames(
    stream: &AttachedStream,
    up: &mut Streaming<Up>,
    down: &mpsc::Sender<Result<Down, Status>>,
) -> StreamEnd {
    let mut received_at = Instant::now();
    let mut heartbeat_at = received_at + HEARTBEAT;
    let mut is_quiet = false;
    loop {
        let is_due = match stream.next_step() {
            NextStep::End => return StreamEnd::LostLeadership,
            NextStep::Send => true,
            NextStep::Wait => Instant::now() >= heartbeat_at,
        };
        tokio::select! {
            biased;
            frame = up.message() => match frame {
                Ok(Some(frame)) => {
                    (received_at, is_quiet) = (Instant::now(), false);
                    if let Err(violation) = stream.receive(frame) {
                        return StreamEnd::Violation(violation);
                    }
                }
                Err(status) if status.code() == tonic::Code::OutOfRange => {
                    return StreamEnd::Refused(ApiError::Invalid(status.message().to_owned()));
                }
                Ok(None) | Err(_) => return StreamEnd::Disconnected,
            },
            () = down.closed() => return StreamEnd::Disconnected,
            permit = down.reserve(), if is_due => match permit {
                Ok(permit) => {
                    permit.send(Ok(stream.next_frame()));
                    heartbeat_at = Instant::now() + HEARTBEAT;
                }
                Err(_) => return StreamEnd::Disconnected,
            },
            () = stream.woken() => {}
            () = sleep_until(heartbeat_at), if !is_due => {}
            () = sleep_until(received_at + if is_quiet { MAX_SILENCE } else { QUIET_AFTER }) => {
                if std::mem::replace(&mut is_quiet, true) {
                    return StreamEnd::Silent;
                }
                stream.set_quiet();
            }
        }
    }
}
