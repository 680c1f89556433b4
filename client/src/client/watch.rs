//! Watching transactions. A watch survives the loss of nodes.
//!
//! ```text
//!   node 2 ── 17 18 ✗        the stream breaks, or times out
//!   node 3 ───── 18 21 22 ─▶ the watch resumes after the last complete index, and drops repeated events
//! ```

use std::time::Duration;

use futures_util::{Stream, stream};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Status, Streaming};
use verdict_proto::v1::{self, transactions_client::TransactionsClient, watch_event::Event};
use verdict_types::{LogTime, Outcome, ResourceName, Xid};

use super::{
    CallError, RefusalCode, Verdict,
    error::{ErrorClass, classify},
};
use crate::wire::{FromWire as _, ToWire, WireError};

/// The timeout for the next message. A node sends at least a mark every second.
const EVENT_TIMEOUT: Duration = Duration::from_secs(2);

/// Which events to watch: those that match all filters that are set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchQuery {
    /// The log index after which to start, for example [`Watch::last_index`] of an earlier watch. `None` starts with new
    /// events.
    pub after: Option<u64>,
    /// Only this transaction.
    pub xid: Option<Xid>,
    /// Only transactions with a branch at this resource, and of their branches only those there.
    pub resource: Option<ResourceName>,
    /// Only decisions with this outcome.
    pub outcome: Option<Outcome>,
}

/// An event of a [`Watch`]. Events come in log order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// A transaction has changed.
    Transition(Transition),
    /// The events at these log indices are no longer available. Some of those at `first` may have been delivered.
    Gap {
        /// The first index.
        first: u64,
        /// The last index.
        last: u64,
    },
    /// All events up to this log index have been delivered.
    Mark {
        /// The index.
        index: u64,
    },
}

/// A change of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transition {
    /// The log index. Several transitions may have the same one.
    pub index: u64,
    /// The number of the transition among those with the same index, from 1. Filtered ones are counted, too.
    pub number: u32,
    /// When it happened, in log time.
    pub at: LogTime,
    /// The transaction.
    pub xid: Xid,
    /// The term of the leader that recorded it. Each new leader has a higher one.
    pub term: u64,
    /// Whether it is a saga.
    pub is_saga: bool,
    /// The resources of the transaction's branches known at that time. For a change of one branch, only its resource.
    pub resources: Vec<ResourceName>,
    /// What has changed.
    pub step: Step,
}

verdict_types::define_step!(Outcome);

/// Watches transactions. It continues at another node when one is lost, and delivers no transition twice.
///
/// The future of [`Watch::next`] can be dropped at any time without losing an event.
#[derive(Debug)]
pub struct Watch {
    verdict: Verdict,
    filter: v1::WatchFilter,
    position: Option<Position>,
    stream: Option<Streaming<v1::WatchEvent>>,
    /// The number of the node that the stream comes from, or of the next one to try.
    node: u64,
    /// Failures since the last new event.
    failures: u32,
    /// When the first attempt failed since a node last sent anything.
    failing_since: Option<Instant>,
    asked_members_at: Instant,
    /// Whether to end after the events that a node has now.
    only_past: bool,
}

/// Which events were delivered.
#[derive(Clone, Copy, Debug, Default)]
struct Position {
    /// All events up to this index were delivered,
    index: u64,
    /// and of the next index, all transitions up to this number.
    number: u32,
}

impl Verdict {
    /// Watches transactions. The first call of [`Watch::next`] connects to a node.
    #[must_use]
    pub fn watch(&self, query: WatchQuery) -> Watch {
        let WatchQuery { after, xid, resource, outcome } = query;
        let filter = v1::WatchFilter {
            xid: xid.map(ToWire::to_wire).unwrap_or_default(),
            resource: resource.map(String::from).unwrap_or_default(),
            outcome: outcome.map_or(v1::Outcome::Unspecified, ToWire::to_wire).into(),
        };
        Watch {
            verdict: self.clone(),
            filter,
            position: after.map(|index| Position { index, number: 0 }),
            stream: None,
            node: self.caller.random(),
            failures: 0,
            failing_since: None,
            asked_members_at: Instant::now(),
            only_past: false,
        }
    }

    /// The events after [`WatchQuery::after`] that a node has now, and the log index up to which they are complete.
    ///
    /// # Errors
    /// Those of [`Watch::next`].
    pub async fn past_events(&self, query: WatchQuery) -> Result<(Vec<WatchEvent>, u64), CallError> {
        let mut watch = Watch { only_past: true, ..self.watch(query) };
        let mut events = Vec::new();
        loop {
            match watch.next().await? {
                WatchEvent::Mark { index } => return Ok((events, index)),
                event => events.push(event),
            }
        }
    }
}

impl Watch {
    /// The last log index whose events were all delivered. To resume later, set [`WatchQuery::after`] to it.
    #[must_use]
    pub fn last_index(&self) -> Option<u64> {
        self.position.map(|position| position.index)
    }

    /// Waits for the next event.
    ///
    /// # Errors
    /// - [`CallError::Unknown`] if no node was reachable for the client's deadline. Call this again to continue.
    /// - [`RefusalCode::Overloaded`] if no node can take another watch. Call this again to continue.
    /// - Another [`CallError::Refused`] if the query is invalid.
    pub async fn next(&mut self) -> Result<WatchEvent, CallError> {
        loop {
            if self.asked_members_at.elapsed() >= super::stream_router::ASK_MEMBERS_EVERY {
                self.asked_members_at = Instant::now();
                let router = self.verdict.stream_router();
                drop(tokio::spawn(async move { router.ask_members().await }));
            }
            let received = match &mut self.stream {
                None => self.connect().await,
                Some(stream) => match timeout(EVENT_TIMEOUT, stream.message()).await {
                    Ok(Ok(Some(event))) => match self.accept(event) {
                        Ok(Some(watched)) => return Ok(watched),
                        Ok(None) => Ok(()),
                        Err(error) => Err(error.into()),
                    },
                    Ok(Ok(None)) if self.only_past => {
                        return Ok(WatchEvent::Mark { index: self.last_index().unwrap_or_default() });
                    }
                    Ok(Ok(None)) => Err(Status::unavailable("the node ended the stream")),
                    Ok(Err(status)) => Err(status),
                    Err(_) => Err(Status::deadline_exceeded(format!("the node sent nothing for {EVENT_TIMEOUT:?}"))),
                },
            };
            if let Err(status) = received {
                self.stream = None;
                self.move_on(status).await?;
            }
        }
    }

    /// The events as a stream. It ends after an error if calling [`Watch::next`] again would not help.
    pub fn into_stream(self) -> impl Stream<Item = Result<WatchEvent, CallError>> + Send {
        stream::unfold(Some(self), |watch| async {
            let mut watch = watch?;
            let next = watch.next().await;
            let code = next.as_ref().err().and_then(CallError::code);
            let can_continue = code.is_none_or(|code| code == RefusalCode::Overloaded);
            Some((next, can_continue.then_some(watch)))
        })
    }

    async fn connect(&mut self) -> Result<(), Status> {
        let (_, channel) = self.verdict.caller.node(self.node, self.failures);
        let after_index = self.last_index();
        let request = v1::WatchRequest { filter: Some(self.filter.clone()), after_index, only_past: self.only_past };
        let mut client = TransactionsClient::new(channel);
        // It grows while one node after the other fails: the cluster may be merely slow.
        let waited = self.failing_since.map(|since| since.elapsed()).unwrap_or_default();
        let within = self.verdict.caller.attempt_timeout().max((waited / 2).min(EVENT_TIMEOUT));
        let answer = timeout(within, client.watch(self.verdict.caller.request(request))).await;
        let response = answer.map_err(|_| Status::deadline_exceeded("the node did not answer"))??;
        self.verdict.caller.learn_members(response.metadata());
        self.stream = Some(response.into_inner());
        Ok(())
    }

    /// Switches to the next node after a pause. Fails if no node was reachable within the deadline, or if the query is
    /// refused.
    async fn move_on(&mut self, status: Status) -> Result<(), CallError> {
        if let ErrorClass::Refused(code) = classify(&status) {
            return Err(CallError::Refused { code, text: status.message().to_owned() });
        }
        let (node, _) = self.verdict.caller.node(self.node, self.failures);
        self.node = self.node.wrapping_add(1);
        self.failures = self.failures.saturating_add(1);
        let pause = self.verdict.caller.pause(self.failures);
        let waited = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        if waited + pause >= self.verdict.deadline {
            self.failing_since = None;
            if let ErrorClass::Overloaded { .. } = classify(&status) {
                return Err(CallError::Refused { code: RefusalCode::Overloaded, text: status.message().to_owned() });
            }
            let attempts = self.failures;
            let last = Box::new(status);
            return Err(CallError::Unknown { waited, attempts, node, last });
        }
        tracing::debug!(node, ?pause, %status, "watch interrupted, will continue at another node");
        sleep(pause).await;
        Ok(())
    }

    /// Records the event as delivered. Returns `None` if it was delivered before, or if this version does not know it.
    fn accept(&mut self, event: v1::WatchEvent) -> Result<Option<WatchEvent>, WireError> {
        let v1::WatchEvent { index, number, more, event } = event;
        self.failing_since = None;
        let seen = self.position.unwrap_or_default();
        let is_new = self.position.is_none() || index > seen.index;
        let watched = match event {
            Some(Event::Mark(_)) => is_new.then_some(WatchEvent::Mark { index }),
            Some(Event::Gap(v1::Gap { first })) => {
                is_new.then(|| WatchEvent::Gap { first: first.max(seen.index + 1), last: index })
            }
            Some(Event::Transition(transition)) => {
                let is_repeated = index == seen.index + 1 && number <= seen.number;
                let transition = Transition::from_wire((index, number, transition))?;
                (is_new && !is_repeated).then_some(WatchEvent::Transition(transition))
            }
            None => None,
        };
        if is_new && (watched.is_some() || !more) {
            let (index, number) = if more { (index - 1, number) } else { (index, 0) };
            self.position = Some(Position { index, number });
        }
        if watched.is_some() {
            self.failures = 0;
        }
        Ok(watched)
    }
}
