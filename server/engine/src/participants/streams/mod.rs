//! Participants that connect to the leader with a stream, and receive their calls through it.
//!
//! ```text
//!   StreamParticipant ── call ──▶ queue of the resource ──▶ a stream with credit takes it ──▶ frame of asks
//!        ▲                                                                                       │
//!        └──────────────── reply, by the id of the ask ◀──────────── frame of replies ◀──────────┘
//! ```
//!
//! Calls wait for a resource, not for a stream: of several streams, one that has credit takes the next call. So a slow
//! or silent stream delays only what was sent on it. Only a listing is sent twice, and nothing is stored here: if a stream
//! ends, its calls fail, and the coordinator calls again.
//!
//! Only the leader accepts streams; other nodes answer with the leader's address. A node ends its streams when it loses
//! leadership, or when no majority confirms it.

mod participant;
mod registry;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use verdict_participant::{NotAnswered, ResourceManager};
use verdict_proto::v1::{Down, Hello, Up};
use verdict_protocol::ResourceName;

use self::{participant::StreamParticipant, registry::Registry};
use crate::tasks::Tasks;

/// How often each side sends a frame, if only an empty one. A participant looks for another leader after four are missing.
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(400);
/// A stream without a frame for this long is *quiet*: other streams of its resources take the calls.
pub(crate) const QUIET_AFTER: Duration = Duration::from_millis(800);
/// A stream without a frame for this long is ended.
pub(crate) const MAX_SILENCE: Duration = Duration::from_secs(4);

/// Streams of one node at a time, with those that have not sent a hello yet.
pub(crate) const MAX_STREAMS: usize = 1_024;
/// Resources in one hello.
const MAX_RESOURCES: usize = 64;
/// Calls of one resource that wait for credit: about one second's work of a fast participant.
const MAX_WAITING: usize = 4_096;
/// The credit of one stream is limited to this: the calls that it was sent and has not answered.
const MAX_CREDIT: u32 = 4_096;
/// Replies that a participant may send before this node has read the earlier ones.
const REPLY_CREDIT: u32 = 1_024;
/// Limits of one frame, in asks and bytes.
const MAX_FRAME_ASKS: usize = 256;
const MAX_FRAME_BYTES: usize = 256 << 10;

/// The participants' streams of a node.
#[derive(Clone, Debug)]
pub(crate) struct Streams {
    registry: Arc<Mutex<Registry>>,
    /// One permit for each stream.
    permits: Arc<Semaphore>,
    /// The tasks that send and receive frames.
    pub(crate) tasks: Tasks,
}

/// A stream that has sent its hello. It is detached when this is dropped.
#[derive(Debug)]
pub(crate) struct AttachedStream {
    streams: Streams,
    id: u64,
    /// There is something to send, or the stream has to end.
    woken: Arc<Notify>,
    _permit: OwnedSemaphorePermit,
}

/// Why a stream is not attached.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum AttachError {
    #[error("this node does not lead")]
    NotLeader,
    #[error("{0}")]
    Invalid(String),
    #[error("no resource {0} is configured: add it with `verdict resource add {0} stream`")]
    Unknown(ResourceName),
    #[error("resource {0} is called at its endpoint: `verdict resource add {0} stream` lets it connect instead")]
    NotStream(ResourceName),
}

/// The source of the error of a call that a participant has got, and may have worked on.
#[derive(Clone, Copy, Debug, Error)]
#[error("the participant's stream ended before it answered")]
pub(crate) struct Interrupted;

impl From<Interrupted> for NotAnswered {
    fn from(source: Interrupted) -> Self {
        Self::Unavailable { what: "no reply".to_owned(), source: Some(Box::new(source)) }
    }
}

/// How a participant broke the rules of its stream.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub(crate) struct Violation(&'static str);

/// What the task of a stream does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextStep {
    /// Send a frame.
    Send,
    Wait,
    /// End the stream, because this node has lost leadership.
    End,
}

impl Streams {
    pub(crate) fn new(tasks: Tasks) -> Self {
        let registry = Arc::new(Mutex::new(Registry::new()));
        Self { registry, permits: Arc::new(Semaphore::new(MAX_STREAMS)), tasks }
    }

    /// Sets the resources whose participants connect to the leader. Streams for others end.
    pub(crate) fn declare(&self, resources: BTreeSet<ResourceName>) {
        self.lock().declare(resources);
    }

    /// Reserves room for one more stream. Returns `None` if there are too many.
    pub(crate) fn reserve(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_owned().ok()
    }

    /// Returns a resource manager that calls this resource over its streams.
    pub(crate) fn participant(&self, resource: ResourceName) -> Arc<dyn ResourceManager> {
        Arc::new(StreamParticipant::new(resource, self.clone()))
    }

    /// Accepts streams from now on.
    pub(crate) fn start_accepting(&self) {
        self.lock().accepts = true;
    }

    /// Accepts no more streams, and ends those that are attached.
    pub(crate) fn stop_accepting(&self) {
        let mut registry = self.lock();
        registry.accepts = false;
        registry.end_all();
    }

    /// Ends all attached streams. New ones are still accepted.
    pub(crate) fn end_all(&self) {
        self.lock().end_all();
    }

    pub(crate) fn check_attached(&self, resource: &ResourceName) -> Result<(), String> {
        self.lock().check_attached(resource).map_err(|error| error.to_string())
    }

    pub(crate) fn record_attempt(&self, resources: &[String]) {
        for resource in resources.iter().take(MAX_RESOURCES) {
            if let Some(count) = self.lock().attempts.get_mut(resource) {
                *count += 1;
            }
        }
    }

    /// How often participants have tried to attach at this node, by resource.
    pub(crate) fn attempts(&self) -> BTreeMap<String, u64> {
        self.lock().attempts.clone()
    }

    /// Whether some resource needs a stream, and all streams are quiet or missing.
    pub(crate) fn misses_all(&self) -> bool {
        self.lock().misses_all()
    }

    /// The resources whose streams are all quiet or missing.
    pub(crate) fn missed(&self) -> BTreeSet<String> {
        self.lock().missed()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// Attaches a stream, given its first frame. `is_configured` tells whether the configuration has a resource at all.
    pub(crate) fn attach(
        &self,
        first: Up,
        permit: OwnedSemaphorePermit,
        is_configured: impl Fn(&ResourceName) -> bool,
    ) -> Result<(AttachedStream, BTreeSet<ResourceName>), AttachError> {
        let invalid = |text: &str| AttachError::Invalid(text.to_owned());
        let hello: Hello = first.hello.ok_or_else(|| invalid("the first frame must be a hello"))?;
        if first.credit == 0 {
            return Err(invalid("credit: a participant takes at least one request at a time"));
        }
        if hello.resources.is_empty() || hello.resources.len() > MAX_RESOURCES {
            let problem = format!("hello.resources: name 1 to {MAX_RESOURCES}, not {}", hello.resources.len());
            return Err(AttachError::Invalid(problem));
        }
        let mut resources = BTreeSet::new();
        let mut registry = self.lock();
        for name in hello.resources {
            let resource = ResourceName::try_from(name)
                .map_err(|error| AttachError::Invalid(format!("hello.resources: {error}")))?;
            if !registry.is_declared(&resource) {
                let error = if is_configured(&resource) { AttachError::NotStream } else { AttachError::Unknown };
                return Err(error(resource));
            }
            resources.insert(resource);
        }
        if !registry.accepts {
            return Err(AttachError::NotLeader);
        }
        let woken = Arc::new(Notify::new());
        let id = registry.attach(resources.clone(), first.credit, Arc::clone(&woken));
        Ok((AttachedStream { streams: self.clone(), id, woken, _permit: permit }, resources))
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock()
    }
}

impl AttachedStream {
    /// The credit for replies that is sent with the welcome.
    pub(crate) const FIRST_CREDIT: u32 = REPLY_CREDIT;

    pub(crate) fn next_step(&self) -> NextStep {
        self.streams.lock().next_step(self.id)
    }

    /// Waits until the next step may have changed.
    pub(crate) async fn woken(&self) {
        self.woken.notified().await;
    }

    /// Returns the next frame to send. An empty one is a heartbeat.
    pub(crate) fn next_frame(&self) -> Down {
        self.streams.lock().next_frame(self.id)
    }

    /// Lasts until its next frame.
    pub(crate) fn set_quiet(&self) {
        self.streams.lock().set_quiet(self.id);
    }

    pub(crate) fn receive(&self, frame: Up) -> Result<(), Violation> {
        self.streams.lock().receive(self.id, frame)
    }
}

impl Drop for AttachedStream {
    fn drop(&mut self) {
        self.streams.lock().detach(self.id);
    }
}
