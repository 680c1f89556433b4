//! Watching transactions. Each watcher reads this node's events at its own pace, and receives a gap if it missed some.

use std::{collections::VecDeque, pin::Pin, sync::Arc, time::Duration};

use futures_util::{Stream, stream};
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, timeout},
};
use tonic::{Response, Status};
use verdict_proto::v1::{Gap, Mark, WatchEvent, WatchRequest, watch_event::Event};
use verdict_protocol::{Refusal, Role, TenantName, Transition};

use super::{
    access::Credentials,
    call::is_reader,
    context::ApiContext,
    error::ApiError,
    redaction::Redact as _,
    wire::{self, WatchFilter},
};
use crate::group::{BufferRead, EntryEvents};

/// After this time without an event a watcher receives a mark. If that is missing, it has lost the connection.
const MARK_EVERY: Duration = Duration::from_millis(500);

/// If no entry arrives for this long, the node asks the leader whether it has missed any. Heartbeats do not show that: a
/// node whose acknowledgements are lost still receives them, but no further entries.
const CONFIRM_EVERY: Duration = Duration::from_secs(2);

const METHOD: &str = "Transactions/Watch";

pub(super) type EventStream = Pin<Box<dyn Stream<Item = Result<WatchEvent, Status>> + Send>>;

#[derive(Debug)]
struct Watcher {
    api: Arc<ApiContext>,
    filter: WatchFilter,
    credentials: Credentials,
    /// The tenant whose transactions it sees. None if it sees those of all.
    tenant: Option<Option<TenantName>>,
    is_reader: bool,
    /// When the rights of the caller were checked last.
    checked_at: Instant,
    /// When this node last had a new entry, or was known to have all.
    confirmed_at: Instant,
    /// Events up to this index were sent, or are in `pending`.
    after: u64,
    pending: VecDeque<WatchEvent>,
    sent_at: Option<Instant>,
    /// Whether the stream ends after the events that this node has applied.
    only_past: bool,
    has_ended: bool,
    _permit: OwnedSemaphorePermit,
}

impl ApiContext {
    pub(super) async fn watch(
        self: &Arc<Self>,
        request: WatchRequest,
        credentials: Credentials,
    ) -> Result<Response<EventStream>, Status> {
        let admitted = self.admit_caller(&credentials, METHOD).await;
        self.respond(
            admitted
                .and_then(|caller| self.watcher(request, credentials, is_reader(caller.as_ref())))
                .map(Watcher::events),
        )
    }

    fn watcher(
        self: &Arc<Self>,
        request: WatchRequest,
        credentials: Credentials,
        is_reader: bool,
    ) -> Result<Watcher, ApiError> {
        let tenant = self.watched_tenant(&credentials)?;
        let filter = WatchFilter::from_wire(request.filter).map_err(ApiError::Invalid)?;
        if !self.group.is_initialized() {
            return Err(Refusal::NotInitialized.into());
        }
        self.check_contact()?;
        let permit = Arc::clone(&self.watchers).try_acquire_owned();
        let permit = permit.map_err(|_| ApiError::TooManyWatchers { limit: self.options.watch.watchers })?;
        let after = request.after_index.unwrap_or_else(|| self.events.applied());
        let pending = VecDeque::new();
        Ok(Watcher {
            api: Arc::clone(self),
            filter,
            credentials,
            tenant,
            is_reader,
            checked_at: Instant::now(),
            confirmed_at: Instant::now(),
            after,
            pending,
            sent_at: None,
            only_past: request.only_past,
            has_ended: false,
            _permit: permit,
        })
    }

    /// The tenant whose transactions a caller may watch. None if it may watch all.
    fn watched_tenant(&self, credentials: &Credentials) -> Result<Option<Option<TenantName>>, ApiError> {
        let caller = self.authorize(credentials, METHOD)?.filter(|caller| caller.role == Role::Client);
        Ok(caller.map(|caller| self.settings().tenant_of(&caller).cloned()))
    }

    /// Fails if the cluster may continue without this node.
    fn check_contact(&self) -> Result<(), ApiError> {
        if let Some(error) = self.stopped() {
            return Err(error);
        }
        let leader = self.group.leader().ok_or(ApiError::NoLeader)?;
        if self.has_contact(leader) && !self.disk_hangs() { Ok(()) } else { Err(ApiError::NoLeader) }
    }
}

impl Watcher {
    fn events(self) -> EventStream {
        Box::pin(stream::unfold(Some(self), |watcher| async {
            let mut watcher = watcher.filter(|watcher| !watcher.has_ended)?;
            match watcher.next().await {
                Ok(event) => Some((Ok(event), Some(watcher))),
                Err(error) => Some((Err(error.into_status(watcher.api.leader())), None)),
            }
        }))
    }

    async fn next(&mut self) -> Result<WatchEvent, ApiError> {
        // The rights of the caller may have been withdrawn meanwhile.
        if self.checked_at.elapsed() >= MARK_EVERY {
            self.tenant = self.api.watched_tenant(&self.credentials)?;
            self.checked_at = Instant::now();
        }
        let event = loop {
            if let Some(event) = self.pending.pop_front() {
                break event;
            }
            let Some(sent_at) = self.sent_at else { break self.mark()? };
            let api = Arc::clone(&self.api);
            let changed = api.events.changed();
            let read = api.events.read(self.after);
            let until_mark = MARK_EVERY.saturating_sub(sent_at.elapsed());
            match read {
                BufferRead::Gap { to } => {
                    let first = self.after + 1;
                    self.after = to;
                    break WatchEvent { index: to, event: Some(Event::Gap(Gap { first })), ..WatchEvent::default() };
                }
                BufferRead::Events { entries, to } => {
                    (self.after, self.confirmed_at) = (to, Instant::now());
                    entries.iter().for_each(|entry| self.add_pending(entry));
                    if self.pending.is_empty() && until_mark.is_zero() {
                        break self.mark()?;
                    }
                }
                BufferRead::Nothing if self.only_past => {
                    self.has_ended = true;
                    break self.mark()?;
                }
                BufferRead::Nothing if self.confirmed_at.elapsed() >= CONFIRM_EVERY => {
                    api.replica.read_barrier().await.map_err(|_| api.no_leader())?;
                    self.confirmed_at = Instant::now();
                }
                BufferRead::Nothing => {
                    if timeout(until_mark, changed).await.is_err() {
                        break self.mark()?;
                    }
                }
            }
        };
        self.sent_at = Some(Instant::now());
        Ok(event)
    }

    fn add_pending(&mut self, entry: &EntryEvents) {
        let filter = &self.filter;
        let tenant = &self.tenant;
        let is_visible = |transition: &Transition| tenant.as_ref().is_none_or(|tenant| *tenant == transition.tenant);
        let numbered = (1..).zip(entry.transitions.iter());
        let matching = numbered.filter(|(_, transition)| filter.matches(transition) && is_visible(transition));
        let begin = self.pending.len();
        for (number, transition) in matching {
            let mut transition = wire::transition(entry, transition);
            if self.is_reader {
                transition.reason.redact(&self.api.settings());
            }
            let event = Some(Event::Transition(transition));
            self.pending.push_back(WatchEvent { index: entry.position.index, number, more: true, event });
        }
        if let Some(last) = self.pending.range_mut(begin..).next_back() {
            last.more = false;
        }
    }

    /// An event without a transition: everything up to its index was sent. That index is always applied already.
    fn mark(&self) -> Result<WatchEvent, ApiError> {
        self.api.check_contact()?;
        let index = self.after.min(self.api.events.applied());
        Ok(WatchEvent { index, event: Some(Event::Mark(Mark {})), ..WatchEvent::default() })
    }
}
