//! One call to a participant, from its first message until a reply.
//!
//! An attempt without a reply is reported as failed after two seconds, so that operators see it and the coordinator can
//! change its request. But its message stays open, and the next attempt continues the same call. So work may take
//! minutes, even at a server that cancels it when the caller leaves.
//!
//! A message may be lost, so attempts also send copies. The pause between them grows while the participant is alive and
//! only this step is slow. Only the first message and the latest copies stay open.
//!
//! A gRPC connection that answers has lost nothing, and each copy would take a thread of the participant. So a message
//! on such a connection gets only late copies, in case a proxy has passed it to a server that hangs.

use std::{collections::BTreeMap, sync::Arc, task::Poll, time::Duration};

use futures_util::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};
use verdict_client::wire::CallerTrace;
use verdict_participant::NotAnswered;
use verdict_protocol::{BranchId, Coordinator, Event};

use super::{
    connection::Connection,
    contacts::Failure,
    directory::Participant,
    message::Message,
    services::{EarlierSteps, check_earlier_steps, needs_check},
    web::{fence_without_request, settle_without_request},
};
use crate::{
    group::{Group, parking::Park},
    panics::catch_in_driver,
};

const ATTEMPT: Duration = Duration::from_secs(2);
/// The pause before the first copy: what a lost message costs.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
/// The pause before the first copy on a connection that answers. A branch holds locks meanwhile.
const LATE_PAUSE: Duration = Duration::from_secs(10);
/// The same for a step or an undo.
const LATE_STEP_PAUSE: Duration = Duration::from_secs(300);
const MAX_OPEN_MESSAGES: usize = 3;

/// The calls that wait for their next attempt, which reaches them through a channel. Removing one ends it. It is changed
/// only under the group's lock.
#[derive(Debug, Default)]
pub(super) struct IdleCalls(Mutex<BTreeMap<BranchId, mpsc::Sender<Message>>>);

impl IdleCalls {
    /// Passes an attempt to the open call of its branch. Returns it if there is none.
    pub(super) fn resume(&self, message: Message) -> Option<Message> {
        let Some(call) = self.0.lock().remove(&message.head().0) else { return Some(message) };
        call.try_send(message).err().map(mpsc::error::TrySendError::into_inner)
    }
}

type PendingReply = BoxFuture<'static, Result<Event, NotAnswered>>;

struct OpenMessage {
    reply: PendingReply,
    connection: Arc<Connection>,
    is_fence: bool,
    /// When it gets a copy although its connection answers.
    late_copy: Instant,
}

pub(super) struct Call {
    group: Arc<Group>,
    participant: Arc<Participant>,
    message: Message,
    began: Instant,
    /// No message is sent after it.
    deadline: Option<Instant>,
    open: Vec<OpenMessage>,
    pause: Duration,
    next_copy: Instant,
}

impl Call {
    /// Runs the call, and after it any other request that has replaced it.
    pub(super) async fn run(group: Arc<Group>, first: Message) {
        let mut next = Some(first);
        while let Some(message) = next {
            let (_, resource, stamp) = message.head();
            let participant = match group.dispatcher.participant(resource) {
                Ok(participant) => participant,
                Err(error) => {
                    return group.report(stamp.term, |leads| leads.map(|_| message.failure(Failure::unreached(error))));
                }
            };
            if matches!(message, Message::Settle { is_step: true, .. })
                && let Some(event) = Box::pin(Self::answer_locally(&group, &participant, &message)).await
            {
                return group.report(stamp.term, |leads| leads.map(|_| event));
            }
            if message.advances_saga()
                && needs_check(&group, message.head().0.xid)
                && let Some(event) = Box::pin(Self::check_earlier_steps(&group, &message)).await
            {
                return group.report(stamp.term, |leads| leads.map(|_| event));
            }
            if let Some(event) = fence_without_request(&group, &message) {
                return group.report(stamp.term, |leads| leads.map(|_| event));
            }
            let group = Arc::clone(&group);
            let began = Instant::now();
            participant.contact.begin_call(message.is_step());
            let call = Self {
                group,
                participant,
                message,
                began,
                deadline: None,
                open: Vec::new(),
                pause: FIRST_PAUSE,
                next_copy: began,
            };
            next = call.run_attempts().await;
        }
    }

    /// The result for a step that must not be told its outcome.
    async fn answer_locally(group: &Arc<Group>, participant: &Participant, message: &Message) -> Option<Event> {
        if participant.kind().calls_web_service() {
            return settle_without_request(group, message).await;
        }
        let (step, _, stamp) = message.head();
        Some(message.failure(Failure::unreached(group.keep_parked(step, stamp.term).await?)))
    }

    /// The result for a step that must not run now.
    async fn check_earlier_steps(group: &Group, message: &Message) -> Option<Event> {
        let step = message.head().0;
        let why = match check_earlier_steps(group, step.xid).await {
            // The saga may have been aborted during the check.
            EarlierSteps::Trusted if group.read(|_, coordinator| coordinator.awaits_vote(step)) => return None,
            EarlierSteps::Trusted => "the saga is decided".to_owned(),
            EarlierSteps::Lost => "an earlier step is lost: see `verdict resource losses`".to_owned(),
            EarlierSteps::Unread(service) => format!("waits until {service} shows that it has kept an earlier step"),
        };
        Some(message.failure(Failure::StillRunning(why)))
    }

    /// Returns a request that this call cannot answer.
    async fn run_attempts(mut self) -> Option<Message> {
        loop {
            let result = self.attempt().await;
            if result.is_ok() || self.open.is_empty() {
                return self.finish(result, None);
            }
            let mut attempts = self.become_idle(result)?;
            let next = loop {
                tokio::select! {
                    biased;
                    next = attempts.recv() => break next?,
                    result = self.next_reply() => if result.is_ok() || self.open.is_empty() {
                        return self.finish(result, Some(attempts));
                    },
                    () = tokio::time::sleep(ATTEMPT) => self.end_if_unwanted(&attempts),
                }
            };
            // The open request may still wait for its connection.
            if !self.continues_with(&next) || fence_without_request(&self.group, &next).is_some() {
                return Some(next);
            }
            let may_be_slow = next.is_step() || matches!(next, Message::Prepare(_));
            if !may_be_slow || self.participant.contact.is_silent() || next.is_fence() != self.message.is_fence() {
                (self.pause, self.next_copy) = (FIRST_PAUSE, Instant::now());
            }
            self.message = next;
        }
    }

    fn continues_with(&self, next: &Message) -> bool {
        let current = self.group.dispatcher.directory.get(next.head().1);
        next.repeats(&self.message) && current.is_some_and(|current| Arc::ptr_eq(&current, &self.participant))
    }

    /// The first reply counts. An error counts only if no other message is open.
    async fn attempt(&mut self) -> Result<Event, Failure> {
        let start = Instant::now();
        // The late reply of a web service may spare the step a repeat after the abort.
        let is_web = self.participant.kind().calls_web_service();
        self.deadline = self.message.time_left().filter(|_| !is_web).map(|left| start + *left);
        let end = self.deadline.map_or(start + ATTEMPT, |deadline| deadline.min(start + ATTEMPT));
        let mut wake = start;
        let mut error = None;
        while wake < end {
            // The scheduler has a budget for attempts. Further copies would make a busy participant slower.
            if self.next_copy <= wake && self.may_send(wake) && (wake == start || !self.participant.contact.is_busy()) {
                self.send(
                    self.group.dispatcher.directory.connection(&self.participant).map_err(Failure::unreached)?,
                    wake,
                );
            }
            wake = (wake + FIRST_PAUSE).min(end);
            loop {
                tokio::select! {
                    biased;
                    result = self.next_reply() => match result {
                        Err(failure) if !self.open.is_empty() => error = Some(failure),
                        result => return result,
                    },
                    () = sleep_until(wake) => break,
                }
            }
            self.open.iter().for_each(|open| open.connection.ping_if_due(&self.group.dispatcher.tasks));
            if self.message.is_step() {
                self.group.dispatcher.probe_if_quiet(&self.group, &self.participant, self.message.head().2.term);
            }
        }
        if self.deadline == Some(end) {
            self.open.clear();
        }
        let waited = Duration::from_millis(verdict_client::wire::millis(end - self.began));
        if error.is_none() && self.message.is_step() && self.participant.contact.has_replied_lately() {
            return Err(Failure::StillRunning(format!(
                "still running: no {} within {waited:?}",
                self.message.expected()
            )));
        }
        Err(error.unwrap_or_else(|| self.participant.contact.record_timeout(self.message.expected(), waited)))
    }

    /// A web service gets no copy of an open request. The request has a timeout of its own.
    fn may_send(&self, at: Instant) -> bool {
        let needs_copy = |open: &OpenMessage| {
            open.is_fence != self.message.is_fence()
                || open.late_copy <= at
                || open.connection.may_have_lost(self.began)
        };
        self.open.is_empty() || !self.participant.kind().is_built_in() && self.open.iter().all(needs_copy)
    }

    fn send(&mut self, connection: Arc<Connection>, at: Instant) {
        let manager = Arc::clone(&connection.manager);
        let mut message = self.message.clone();
        let queued_at = Instant::now();
        if let Some((left, deadline)) = message.time_left().zip(self.deadline) {
            *left = deadline - at;
        }
        if self.open.len() == MAX_OPEN_MESSAGES {
            drop(self.open.remove(1));
        }
        let group = Arc::clone(&self.group);
        let reply = match self.participant.slots.clone() {
            None => catch_in_driver(message.send(manager, group)).boxed(),
            Some(slots) => Box::pin(async move {
                let _slot = slots.take(message.head().1).await;
                if let Some(left) = message.time_left() {
                    *left = left.saturating_sub(queued_at.elapsed()).max(Duration::from_millis(1));
                }
                catch_in_driver(message.send(manager, group)).await
            }),
        };
        let trace = self.group.dispatcher.traces.lock().get(self.message.head().0.xid);
        let reply = if trace.is_some() { CallerTrace::scope(trace, reply).boxed() } else { reply };
        let (reply, late_pause) =
            if self.message.is_step() { (self.parking_if_asked(reply), LATE_STEP_PAUSE) } else { (reply, LATE_PAUSE) };
        let late_copy = at + late_pause.max(at - self.began);
        self.open.push(OpenMessage { reply, connection, is_fence: self.message.is_fence(), late_copy });
        self.next_copy = at + self.pause;
        self.pause = self.pause.saturating_mul(if self.pause < ATTEMPT { 2 } else { 4 });
    }

    fn parking_if_asked(&self, reply: PendingReply) -> PendingReply {
        let group = Arc::clone(&self.group);
        let (step, _, stamp) = self.message.head();
        let when = (stamp.term, self.message.follows_decision());
        Box::pin(async move {
            let reply = reply.await;
            if let Some(park) = reply.as_ref().err().and_then(Park::in_error) {
                Box::pin(group.park(step, when, park)).await;
            }
            reply
        })
    }

    async fn next_reply(&mut self) -> Result<Event, Failure> {
        let reply = std::future::poll_fn(|context| {
            for place in 0..self.open.len() {
                if let Poll::Ready(reply) = self.open[place].reply.poll_unpin(context) {
                    drop(self.open.remove(place));
                    return Poll::Ready(reply);
                }
            }
            Poll::Pending
        });
        let reply = reply.await;
        let result = self.participant.contact.record(reply, Some(self.began));
        if matches!(result, Err(Failure::Unreached(_))) {
            // Messages get lost, so the silence of the others does not mean that the work is slow.
            (self.pause, self.next_copy) = (FIRST_PAUSE, self.began);
        }
        result
    }

    fn event(&self, result: Result<Event, Failure>, coordinator: &mut Coordinator) -> Event {
        if matches!(result, Ok(_) | Err(Failure::Replied(_))) {
            coordinator.record_sign_of_life(self.message.head().1);
        }
        result.unwrap_or_else(|failure| self.message.failure(failure))
    }

    /// Reports a failed attempt. Returns the channel of the next one, unless none will come.
    fn become_idle(&self, result: Result<Event, Failure>) -> Option<mpsc::Receiver<Message>> {
        let (branch, _, stamp) = self.message.head();
        let mut attempts = None;
        self.group.report(stamp.term, |coordinator| {
            let coordinator = coordinator?;
            if self.is_wanted(coordinator) {
                let (sender, receiver) = mpsc::channel(1);
                self.group.dispatcher.idle.0.lock().insert(branch, sender);
                attempts = Some(receiver);
            }
            Some(self.event(result, coordinator))
        });
        attempts
    }

    fn is_wanted(&self, coordinator: &Coordinator) -> bool {
        let branch = self.message.head().0;
        match self.message {
            Message::Prepare(_) | Message::Decide(_) => coordinator.awaits_vote(branch),
            Message::SettleStep(_) | Message::Settle { .. } => coordinator.is_called(branch),
        }
    }

    fn end_if_unwanted(&self, attempts: &mpsc::Receiver<Message>) {
        let (branch, _, stamp) = self.message.head();
        self.group.report(stamp.term, |coordinator| {
            if !attempts.is_closed() && !coordinator.is_some_and(|coordinator| self.is_wanted(coordinator)) {
                self.group.dispatcher.idle.0.lock().remove(&branch);
            }
            None
        });
    }

    /// Reports the last result. If the coordinator has just asked for something else, returns that instead.
    fn finish(&self, result: Result<Event, Failure>, attempts: Option<mpsc::Receiver<Message>>) -> Option<Message> {
        let (branch, _, stamp) = self.message.head();
        let mut other = None;
        self.group.report(stamp.term, |coordinator| {
            match attempts.map(|mut attempts| attempts.try_recv()) {
                Some(Ok(next)) if result.is_err() || !self.continues_with(&next) => {
                    other = Some(next);
                    return None;
                }
                Some(Err(mpsc::error::TryRecvError::Disconnected)) => return None,
                Some(Err(mpsc::error::TryRecvError::Empty)) => {
                    self.group.dispatcher.idle.0.lock().remove(&branch);
                    // The next attempt is scheduled already.
                    result.as_ref().ok()?;
                }
                Some(Ok(_)) | None => {}
            }
            Some(self.event(result, coordinator?))
        });
        other
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.participant.contact.end_call(self.message.is_step());
    }
}
