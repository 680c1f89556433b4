//! The relay's work on one lane.
//!
//! ```text
//!   wait until the lane is free ─▶ take it ─▶ publish the recorded batch again ─▶ read ─▶ record ─▶ publish ─┐
//!                                                                                  ▲                         │
//!                                                                                  └─────────────────────────┘
//! ```
//!
//! An event that is in the outbox has not been confirmed as published. A batch is recorded before its first event is
//! published, in the same transaction that deletes the batch before. So the next relay publishes the same events with
//! the same positions, and a relay that was paused can only repeat what it had recorded.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    convert::Infallible,
    pin::pin,
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};

use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info, warn};
use verdict_types::Xid;

use super::{
    Activity, End, OnRefused, Shared,
    broker::{Broker, PublishError},
    holder::{Holder, describe},
    lease::{Batch, HEARTBEAT, Lease, Moves, limited, wait_until_free},
    portion::Portion,
    refusal::{check_readable, stored_reason},
    store::{BEHIND, ParkedKey, Store, StoredEvent, WAITING},
};
use crate::{Event, Message, event::micros};

/// A relay that holds many lanes is slower to take another, so that they spread.
const DELAY_PER_LANE: Duration = Duration::from_millis(100);
/// How long after an empty read the next one follows.
const IDLE: Duration = Duration::from_millis(10);
/// The first pause after a broker's error, and the longest. Each in a row doubles it.
const PAUSES: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(5));
/// How long the broker may take for a batch. Then another relay gets the lane, which may reach it.
const MAX_PUBLISH: Duration = Duration::from_secs(60);
/// The same if all attempts fail.
const MAX_FAILING: Duration = Duration::from_secs(15);
/// How long a relay that is stopped waits for the broker.
const MAX_STOPPING: Duration = Duration::from_secs(3);
/// How long a lane that has stopped at an event waits before the next attempt.
const HALT: Duration = Duration::from_secs(5);
/// After this time, a call that the broker has not answered is recorded as the lane's problem.
const SLOW: Duration = Duration::from_secs(5);
/// Events in a batch.
const BATCH: usize = 500;

pub(super) struct Lane<'a, S, B> {
    number: u16,
    lease: Lease<S>,
    broker: B,
    shared: &'a Shared,
    portion: &'a Portion,
    /// Why the lane stops after the current batch.
    halt: Option<String>,
    /// The position of the next new event.
    next_position: i64,
    /// Keys with parked events, as of `parked_at` and with those that were parked since.
    parked: HashSet<String>,
    parked_at: Option<Instant>,
}

/// Waits for the lane and publishes its events, until something ends that. `problem` has ended the attempt before.
pub(super) async fn run<S: Store, B: Broker>(
    number: u16,
    mut store: S,
    broker: B,
    shared: &Shared,
    portion: &Portion,
    mut problem: Option<String>,
) -> Result<Infallible, End> {
    let stands_by = || {
        problem = None;
        shared.report(number, Activity::Ready(true));
    };
    let state = shared.unless_stopped(wait_until_free(&mut store, stands_by)).await?;
    sleep(DELAY_PER_LANE * shared.held.load(Relaxed)).await;
    let lease = Lease::take(store, &state, Holder { name: shared.settings.options.name.clone(), problem }).await?;
    info!(source = %lease.source, unconfirmed = lease.batch().numbers.len(), "took the lane");

    shared.held.fetch_add(1, Relaxed);
    shared.counters.takeovers.fetch_add(1, Relaxed);
    if !state.holder.is_empty() {
        shared.report(number, Activity::TookOver);
    }
    let mut lane = Lane {
        lease,
        broker,
        number,
        shared,
        portion,
        halt: None,
        next_position: 0,
        parked: HashSet::new(),
        parked_at: None,
    };
    let Err(end) = super::catch_panic(lane.publish_all(micros(state.now))).await;
    shared.held.fetch_sub(1, Relaxed);
    if matches!(end, End::TakenOver) {
        shared.report(number, Activity::Fenced);
    }
    Err(end)
}

impl<S: Store, B: Broker> Lane<'_, S, B> {
    /// `now` is the database's clock in microseconds.
    async fn publish_all(&mut self, now: i64) -> Result<Infallible, End> {
        self.repeat_recorded().await?;
        // Above all earlier positions, also if the outbox was restored to an earlier time.
        self.next_position = self.next_position.max(now);
        loop {
            if self.shared.is_stopped() {
                self.record(Vec::new(), Moves::default()).await?;
                self.lease.release().await?;
                return Err(End::Stopped);
            }
            self.publish_next().await?;
            if let Some(problem) = self.halt.take() {
                self.record(Vec::new(), Moves::default()).await?;
                return Err(self.stop_at(problem).await);
            }
            *self.lease.problem() = None;
            self.report(Activity::Ready(true));
        }
    }

    /// Publishes the batch that was recorded before this relay took the lane.
    async fn repeat_recorded(&mut self) -> Result<(), End> {
        let Batch { position: first, numbers } = self.lease.batch().clone();
        self.next_position = first + offset(numbers.len());
        // Events that are gone leave gaps, so that the others keep their positions.
        let position = |event: &StoredEvent| first + offset(numbers.partition_point(|number| *number < event.seq));
        let events = limited(self.lease.store.read_batch(&numbers)).await?;
        let mut messages: Vec<_> = events.into_iter().map(|event| self.message(position(&event), event)).collect();
        let unreadable = |(index, message): (usize, &Message)| Some((index, check_readable(&message.event).err()?));
        while let Some((index, reason)) = messages.iter().enumerate().find_map(unreadable) {
            self.park_recorded(&mut messages, index, &reason).await?;
        }
        self.publish(messages, true).await
    }

    /// Reads, records and publishes the next events.
    async fn publish_next(&mut self) -> Result<(), End> {
        if self.parked_at.is_none_or(|read| read.elapsed() >= HEARTBEAT) {
            self.redrive().await?;
        }
        let events = self.lease.read(BATCH).await?;
        if events.is_empty() && Instant::now() < self.lease.renew_at() {
            sleep(IDLE).await;
            return Ok(());
        }
        let xids = events.iter().filter_map(|stored| stored.event.xid).collect();
        let open = self.lease.renew_during(self.shared.wait_for_end(xids)).await?;
        let (events, park) = self.sort_out(events, &open);
        let position = self.next_position;
        let numbers = events.iter().map(|event| event.seq).collect();
        self.record(numbers, Moves { park: &park, ..Moves::default() }).await?;
        let messages = (position..).zip(events).map(|(position, event)| self.message(position, event)).collect();
        self.publish(messages, false).await
    }

    /// Reads which keys have parked events, and returns those to the outbox that are to be published again.
    async fn redrive(&mut self) -> Result<(), End> {
        let keys = limited(self.lease.store.parked_keys()).await?;
        self.parked_at = Some(Instant::now());
        let xids = keys.iter().filter_map(|key| key.waits_for).collect();
        let open = self.lease.renew_during(self.shared.find_open(xids)).await?;
        let returns = |key: &ParkedKey| {
            key.redrive || !key.refused && !key.waits_for.is_some_and(|transaction| open.contains(&transaction))
        };
        let (redrive, parked): (Vec<_>, Vec<_>) = keys.into_iter().partition(returns);
        self.parked = parked.into_iter().map(|parked| parked.key).collect();
        if redrive.is_empty() {
            return Ok(());
        }
        if redrive.iter().any(|key| key.redrive) {
            let refreshed = self.lease.renew_during(timeout(MAX_FAILING, self.broker.refresh_limits())).await?;
            refreshed.map_err(|_| End::from("the broker does not answer"))??;
        }
        let redrive: Vec<String> = redrive.into_iter().map(|parked| parked.key).collect();
        self.record(Vec::new(), Moves { redrive: &redrive, ..Moves::default() }).await?;
        info!(keys = redrive.len(), "returned parked events to the outbox");
        Ok(())
    }

    /// Separates the events that can't be published: those that the broker refuses or whose transaction is open, and later
    /// ones of their keys.
    fn sort_out(&mut self, events: Vec<StoredEvent>, open: &BTreeSet<Xid>) -> (Vec<StoredEvent>, Vec<(i64, String)>) {
        let mut park = Vec::new();
        let mut accepted = Vec::with_capacity(events.len());
        for stored in events {
            if self.parked.contains(&stored.event.key) {
                park.push((stored.seq, BEHIND.to_owned()));
            } else if stored.event.xid.is_some_and(|xid| open.contains(&xid)) {
                self.parked.insert(stored.event.key);
                park.push((stored.seq, WAITING.to_owned()));
            } else if let Err(reason) = check_readable(&stored.event).and_then(|()| self.broker.check(&stored.event)) {
                match self.refuse(stored.seq, &stored.event, &reason) {
                    Ok(reason) => park.push((stored.seq, reason)),
                    Err(problem) => {
                        self.halt = Some(problem);
                        break;
                    }
                }
            } else {
                accepted.push(stored);
            }
        }
        self.shared.counters.parked.fetch_add(park.len() as u64, Relaxed);
        (accepted, park)
    }

    /// Returns the reason with which to park an event, or else why the lane stops at it.
    fn refuse(&mut self, seq: i64, event: &Event, reason: &str) -> Result<String, String> {
        let reason = stored_reason(reason);
        if self.shared.settings.on_refused == OnRefused::Stop {
            return Err(format!("stopped at the event with seq {seq} in verdict_outbox: {reason}"));
        }
        warn!(event = %event.id, seq, key = event.key, reason, "parked an event that cannot be published");
        self.parked.insert(event.key.clone());
        Ok(reason)
    }

    /// Parks a message of the recorded batch, with the later ones of its key.
    async fn park_recorded(&mut self, messages: &mut Vec<Message>, index: usize, reason: &str) -> Result<(), End> {
        let Batch { position, numbers } = self.lease.batch().clone();
        let numbers: BTreeMap<i64, i64> = (position..).zip(numbers).collect();
        let refused = messages.remove(index);
        let seq = numbers[&refused.position];
        let mut park = match self.refuse(seq, &refused.event, reason) {
            Ok(reason) => vec![(seq, reason)],
            Err(problem) => return Err(self.stop_at(problem).await),
        };
        let behind = messages.extract_if(index.., |message| message.event.key == refused.event.key);
        park.extend(behind.map(|message| (numbers[&message.position], BEHIND.to_owned())));
        self.shared.counters.parked.fetch_add(park.len() as u64, Relaxed);
        self.lease.park(&park).await
    }

    /// Holds the lane for a while. New connections then read the event and the broker's limits again.
    async fn stop_at(&mut self, problem: String) -> End {
        self.report(Activity::Ready(false));
        *self.lease.problem() = Some(problem.clone());
        match self.lease.renew_during(timeout(HALT, self.shared.stopped())).await {
            Ok(Ok(())) => self.give_up(&problem).await,
            Ok(Err(_)) => self.lease.release_with(Some(problem.clone())).await.err().unwrap_or_else(|| problem.into()),
            Err(end) => end,
        }
    }

    /// Records the next batch. The one before must be published.
    async fn record(&mut self, numbers: Vec<i64>, moves: Moves<'_>) -> Result<(), End> {
        let position = self.next_position;
        self.next_position += offset(numbers.len());
        self.lease.record(Batch { position, numbers }, moves).await
    }

    /// Publishes the recorded batch. Returns once the broker has stored all of it.
    async fn publish(&mut self, mut messages: Vec<Message>, mut repeated: bool) -> Result<(), End> {
        let mut pause = PAUSES.0;
        let mut progress = Instant::now();
        // The broker has messages up to this position. It recognizes a repeat only if that reaches so far.
        let mut reach = i64::MIN;
        while !messages.is_empty() {
            let count = self.portion.count(&messages).max(messages.partition_point(|it| it.position <= reach));
            if repeated {
                self.report(Activity::Repeated(count as u64));
            }
            let confirmed = match self.send(&messages[..count]).await? {
                Ok(()) => {
                    (pause, progress) = (PAUSES.0, Instant::now());
                    *self.lease.problem() = None;
                    count
                }
                Err(PublishError::PositionTaken { last }) => {
                    if messages[count..].iter().any(|message| message.position == last) {
                        reach = last;
                    } else {
                        self.move_behind(last, &mut messages).await?;
                    }
                    continue;
                }
                Err(error) if error.permanent_reason().is_some() => {
                    progress = Instant::now();
                    // A call that has to reach the broker's last message cannot become smaller.
                    let is_smallest = error.confirmed() + 1 == count || messages[count - 1].position <= reach;
                    match error.permanent_reason().filter(|_| is_smallest) {
                        Some(reason) => self.park_recorded(&mut messages, error.confirmed(), reason).await?,
                        None => self.portion.restart(),
                    }
                    error.confirmed()
                }
                Err(error) => {
                    let first = messages.get(error.confirmed()).map(|message| &message.event);
                    let (event, key) = first.map(|first| (tracing::field::display(first.id), &first.key)).unzip();
                    warn!(event, key, error = &error as &dyn std::error::Error, "cannot publish, will retry");
                    let cause = describe(std::error::Error::source(&error).unwrap_or(&error));
                    *self.lease.problem() = first.map(|first| format!("cannot publish event {}: {cause}", first.id));
                    self.report(Activity::Ready(false));
                    if self.shared.is_stopped() {
                        self.lease.release().await?;
                        return Err(End::Stopped);
                    }
                    // Ends early when the relay is stopped.
                    let _ = self.lease.renew_during(timeout(pause, self.shared.stopped())).await?;
                    pause = if error.confirmed() > 0 { PAUSES.0 } else { (pause * 2).min(PAUSES.1) };
                    repeated = true;
                    // Another relay may have taken the lane meanwhile.
                    self.lease.renew().await?;
                    if error.confirmed() > 0 || matches!(error, PublishError::Refused { .. }) {
                        progress = Instant::now();
                    } else if progress.elapsed() > MAX_FAILING {
                        return Err(self.give_up("the broker has stored nothing for a while").await);
                    }
                    error.confirmed()
                }
            };
            self.report(Activity::Published(confirmed as u64));
            messages.drain(..confirmed);
        }
        Ok(())
    }

    /// Makes one call to the broker.
    async fn send(&mut self, messages: &[Message]) -> Result<Result<(), PublishError>, End> {
        let began = Instant::now();
        let publishing = async {
            tokio::select! {
                published = timeout(MAX_PUBLISH, self.broker.publish(messages)) => published.ok(),
                () = async { self.shared.stopped().await; sleep(MAX_STOPPING).await } => None,
            }
        };
        let published = {
            let mut publishing = pin!(publishing);
            match self.lease.renew_during(timeout(SLOW, &mut publishing)).await? {
                Ok(published) => published,
                Err(_) => {
                    self.lease.problem().get_or_insert_with(|| "the broker has not confirmed a batch yet".to_owned());
                    self.lease.renew_during(publishing).await?
                }
            }
        };
        for stream in self.broker.take_rewound() {
            error!(stream, "a stream has moved backwards: the broker has lost events that it had confirmed");
            self.report(Activity::Rewound);
        }
        let is_stored = matches!(published, Some(Ok(())));
        self.portion.adapt(messages, began.elapsed(), is_stored);
        if is_stored {
            self.report(Activity::BatchStored(began.elapsed()));
        }
        match published {
            Some(published) => Ok(published),
            None => Err(self.give_up("the broker does not answer").await),
        }
    }

    /// Gives the recorded batch positions above `last`, with the same gaps.
    async fn move_behind(&mut self, last: i64, messages: &mut [Message]) -> Result<(), End> {
        warn!(last, "the broker has later positions: the batch goes behind them");
        let first = last.max(self.next_position) + 1;
        let batch = self.lease.batch();
        self.next_position = first + offset(batch.numbers.len());
        messages.iter_mut().for_each(|message| message.position += first - batch.position);
        self.lease.move_batch(first).await
    }

    fn report(&self, activity: Activity) {
        self.shared.report(self.number, activity);
    }

    /// Makes the lane free: another relay may reach the broker. This one takes a lane again once it has connected.
    async fn give_up(&mut self, problem: &str) -> End {
        match self.lease.release().await {
            Err(end) => end,
            Ok(()) if self.shared.is_stopped() => End::Stopped,
            Ok(()) => End::Failed(problem.into()),
        }
    }

    fn message(&self, position: i64, stored: StoredEvent) -> Message {
        Message { event: stored.event, written_at: stored.written_at, source: self.lease.source, position }
    }
}

fn offset(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
