//! The relay's algorithm, on an outbox and a broker in memory. Time is virtual.

use std::{
    collections::HashMap,
    future::pending,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use futures_util::future::BoxFuture;

use tokio::time::{Instant, sleep};
use verdict_outbox::{
    Error, Event, Message, Uuid,
    relay::{
        Activity, Broker, Connect, Observer, PublishError, Relay, RelayOptions, Settings, Transactions,
        memory::{MemoryBroker, MemoryOutbox},
    },
};
use verdict_types::{LogTime, Xid};

use crate::common::{
    brokers::Repeating,
    eventually,
    faults::{Faults, Faulty},
};

fn event(key: &str, version: i64) -> Event {
    Event::new("trip.booked", key, "seat").version(version)
}

fn start(outbox: &MemoryOutbox, broker: &MemoryBroker) -> Relay {
    Relay::start("test", [0], outbox.clone(), broker.clone())
}

/// Keys and versions in the order of the broker.
fn published(broker: &MemoryBroker) -> Vec<(String, i64)> {
    broker.messages().into_iter().map(|message| (message.event.key, message.event.version.unwrap())).collect()
}

async fn wait_for(broker: &MemoryBroker, expected: &[(&str, i64)]) {
    let expected: Vec<_> = expected.iter().map(|(key, version)| ((*key).to_owned(), *version)).collect();
    eventually(&format!("{expected:?}"), Duration::from_secs(60), async || published(broker) == expected).await;
}

#[tokio::test(start_paused = true)]
async fn published_events_leave_the_outbox() {
    let (outbox, broker) = (MemoryOutbox::default(), MemoryBroker::default());
    let relay = start(&outbox, &broker);
    outbox.add(event("a", 1));
    outbox.add(event("b", 1));
    wait_for(&broker, &[("a", 1), ("b", 1)]).await;
    eventually("the outbox is empty", Duration::from_secs(2), async || outbox.events().is_empty()).await;
    assert_eq!(relay.stats().published, 2);
    relay.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_stopped_relay_is_replaced_at_once_and_a_dead_one_after_its_lease() {
    let (outbox, broker) = (MemoryOutbox::default(), MemoryBroker::default());
    let relay = start(&outbox, &broker);
    outbox.add(event("a", 1));
    wait_for(&broker, &[("a", 1)]).await;
    relay.stop().await;

    outbox.add(event("a", 2));
    let began = Instant::now();
    let dies = start(&outbox, &broker);
    wait_for(&broker, &[("a", 1), ("a", 2)]).await;
    assert!(began.elapsed() < Duration::from_millis(100), "{:?}", began.elapsed());

    drop(dies);
    outbox.add(event("a", 3));
    let began = Instant::now();
    let next = start(&outbox, &broker);
    wait_for(&broker, &[("a", 1), ("a", 2), ("a", 3)]).await;
    assert!((Duration::from_secs(3)..Duration::from_secs(4)).contains(&began.elapsed()), "{:?}", began.elapsed());
    next.stop().await;
}

/// A refused event holds back later events of its key, and only those. Redriven, they go out in order.
#[tokio::test(start_paused = true)]
async fn a_refused_event_parks_its_key() {
    let (outbox, broker) = (MemoryOutbox::default(), MemoryBroker::default());
    let relay = start(&outbox, &broker);
    let refused = Event { topic: String::new(), ..event("a", 1) };
    for event in [refused, event("a", 2), event("b", 1)] {
        outbox.add(event);
    }
    wait_for(&broker, &[("b", 1)]).await;
    outbox.add(event("a", 3));
    outbox.add(event("b", 2));
    wait_for(&broker, &[("b", 1), ("b", 2)]).await;
    let parked = outbox.parked();
    let reasons: Vec<_> = parked.iter().map(|parked| parked.reason.as_str()).collect();
    assert_eq!(reasons, ["the event has no topic", "behind", "behind"]);

    // It is refused again, and parked with all that follow.
    outbox.redrive("a");
    sleep(Duration::from_secs(3)).await;
    assert_eq!(outbox.parked().len(), 3);

    outbox.discard(parked[0].stored.event.id);
    wait_for(&broker, &[("b", 1), ("b", 2), ("a", 2), ("a", 3)]).await;
    relay.stop().await;
}

/// The outbox was restored to a time before its last events.
#[tokio::test(start_paused = true)]
async fn positions_stay_above_those_that_the_broker_has() {
    let (outbox, broker) = (MemoryOutbox::default(), MemoryBroker::default());
    let relay = start(&outbox, &broker);
    outbox.add(event("a", 1));
    wait_for(&broker, &[("a", 1)]).await;
    let first = broker.messages()[0].clone();
    broker.add(Message { position: first.position + 1_000_000_000_000, ..first.clone() });
    outbox.add(event("a", 2));
    wait_for(&broker, &[("a", 1), ("a", 1), ("a", 2)]).await;
    assert!(broker.messages()[2].position > first.position + 1_000_000_000_000);
    relay.stop().await;
}

/// A broker that does not answer.
pub(crate) struct Silent;

impl Connect for Silent {
    type Connection = Self;

    async fn connect(&self, _lane: u16) -> Result<Self, Error> {
        Ok(Self)
    }
}

impl Broker for Silent {
    fn check(&self, _event: &Event) -> Result<(), String> {
        Ok(())
    }

    async fn publish(&mut self, _messages: &[Message]) -> Result<(), PublishError> {
        pending().await
    }
}

/// The clock went back, so the recorded batch has lower positions than what the broker holds.
#[tokio::test(start_paused = true)]
async fn a_recorded_batch_is_published_although_the_broker_has_later_positions() {
    let (outbox, broker) = (MemoryOutbox::default(), MemoryBroker::default());
    let dies = Relay::start("dies", [0], outbox.clone(), Silent);
    outbox.add(event("a", 2));
    sleep(Duration::from_secs(2)).await;
    drop(dies);
    let earlier =
        Message { event: event("a", 1), written_at: SystemTime::now(), source: Uuid::nil(), position: i64::MAX / 2 };
    broker.add(earlier);
    let relay = start(&outbox, &broker);
    wait_for(&broker, &[("a", 1), ("a", 2)]).await;
    relay.stop().await;
}

/// Four relays of one name work on one key, and fail and hang at any point. The broker stores what is sent
/// again: at most one batch after each takeover or error, with the same positions.
#[tokio::test(start_paused = true)]
async fn one_relay_at_a_time_publishes() {
    let (outbox, broker) = (MemoryOutbox::default(), Repeating::default());
    let seed = rand::random();
    println!("seed {seed}");
    let faults = Faults::new(seed);
    let start =
        |_| Relay::start("one name", [0], Faulty::new(outbox.clone(), &faults), Faulty::new(broker.clone(), &faults));
    let relays = [(); 4].map(start);
    for version in 1..=5000 {
        outbox.add(event("a", version));
        sleep(Duration::from_millis(20)).await;
        if version % 100 == 0 {
            outbox.redrive("a");
        }
    }
    faults.end();
    eventually("all events are published", Duration::from_secs(60), async || {
        outbox.redrive("a");
        outbox.events().is_empty() && outbox.parked().is_empty()
    })
    .await;
    let (mut positions, mut last) = (HashMap::new(), 0);
    for message in broker.stored() {
        match positions.insert(message.event.id, message.position) {
            Some(position) => assert_eq!(position, message.position, "a repeated event has another position"),
            None => {
                assert_eq!(message.event.version, Some(last + 1));
                last += 1;
            }
        }
    }
    assert_eq!(last, 5000);
    assert!(relays.iter().map(|relay| relay.stats().takeovers).sum::<u64>() > 4, "the faults lead to takeovers");
}

/// A broker that is down for a while.
#[derive(Clone)]
struct Outage {
    broker: MemoryBroker,
    is_down: Arc<AtomicBool>,
}

impl Connect for Outage {
    type Connection = Self;

    async fn connect(&self, _lane: u16) -> Result<Self, Error> {
        if self.is_down.load(Relaxed) { Err("the broker is down".into()) } else { Ok(self.clone()) }
    }
}

impl Broker for Outage {
    fn check(&self, event: &Event) -> Result<(), String> {
        self.broker.check(event)
    }

    async fn publish(&mut self, messages: &[Message]) -> Result<(), PublishError> {
        if self.is_down.load(Relaxed) {
            return Err(PublishError::failed(0, "the broker is down"));
        }
        self.broker.publish(messages).await
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_of_the_broker_parks_nothing_and_keeps_the_relay() {
    let outbox = MemoryOutbox::default();
    let broker = Outage { broker: MemoryBroker::default(), is_down: Arc::default() };
    let relays = [(); 2].map(|()| Relay::start("one name", [0], outbox.clone(), broker.clone()));
    sleep(Duration::from_secs(5)).await;
    assert_eq!(relays.iter().map(|relay| relay.stats().takeovers).sum::<u64>(), 1, "they have one name, not one lane");
    broker.is_down.store(true, Relaxed);
    for version in 1..=60 {
        outbox.add(event("a", version));
        sleep(Duration::from_secs(1)).await;
    }
    broker.is_down.store(false, Relaxed);
    eventually("all events are published", Duration::from_secs(6), async || published(&broker.broker).len() == 60)
        .await;
    // Each has tried once, in case that only the other one could not reach the broker.
    let takeovers = relays.iter().map(|relay| relay.stats().takeovers).sum::<u64>();
    assert!(takeovers <= 4, "{takeovers}");
    assert!(outbox.parked().is_empty());
}

/// The relay that works on the lane loses its connection to the broker, and another one has one.
#[tokio::test(start_paused = true)]
async fn a_relay_that_does_not_reach_the_broker_is_replaced() {
    let (outbox, broker) = (MemoryOutbox::default(), MemoryBroker::default());
    let cut_off = Outage { broker: broker.clone(), is_down: Arc::default() };
    let _first = Relay::start("cut off", [0], outbox.clone(), cut_off.clone());
    outbox.add(event("a", 1));
    wait_for(&broker, &[("a", 1)]).await;
    let _second = Relay::start("other", [0], outbox.clone(), broker.clone());
    cut_off.is_down.store(true, Relaxed);
    outbox.add(event("a", 2));
    eventually("the other relay publishes", Duration::from_secs(25), async || published(&broker).len() == 2).await;
}

/// A broker that works, and refuses one message for now.
#[derive(Clone)]
struct Full(MemoryBroker);

impl Connect for Full {
    type Connection = Self;

    async fn connect(&self, _lane: u16) -> Result<Self, Error> {
        Ok(self.clone())
    }
}

impl Broker for Full {
    fn check(&self, event: &Event) -> Result<(), String> {
        self.0.check(event)
    }

    async fn publish(&mut self, _: &[Message]) -> Result<(), PublishError> {
        Err(PublishError::Refused { confirmed: 0, source: "the queue is full".into() })
    }
}

/// The next relay would send everything again, and get the same answer.
#[tokio::test(start_paused = true)]
async fn a_relay_keeps_its_lane_while_the_broker_refuses_a_message() {
    let outbox = MemoryOutbox::default();
    let relay = Relay::start("test", [0], outbox.clone(), Full(MemoryBroker::default()));
    outbox.add(event("a", 1));
    sleep(Duration::from_secs(300)).await;
    assert_eq!(relay.stats().takeovers, 1);
    relay.stop().await;
}

/// A relay that is stopped does not wait for a broker that does not answer.
#[tokio::test(start_paused = true)]
async fn a_relay_stops_although_the_broker_does_not_answer() {
    let outbox = MemoryOutbox::default();
    let relay = Relay::start("test", [0], outbox.clone(), Silent);
    outbox.add(event("a", 1));
    sleep(Duration::from_secs(1)).await;
    let began = Instant::now();
    relay.stop().await;
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
}

/// Knows one transaction that has ended.
#[derive(Debug, Default)]
struct Ended(Mutex<Option<Xid>>);

impl Transactions for Ended {
    fn has_ended(&self, xid: Xid) -> BoxFuture<'_, Result<bool, Error>> {
        Box::pin(async move { Ok(*self.0.lock().unwrap() == Some(xid)) })
    }
}

#[tokio::test(start_paused = true)]
async fn events_wait_for_the_end_of_their_transaction() {
    let (outbox, broker) = (MemoryOutbox::default(), MemoryBroker::default());
    let transactions = Arc::new(Ended::default());
    let options = RelayOptions { after_end: Some(Arc::clone(&transactions) as _), ..RelayOptions::from("test") };
    let relay = Relay::start(options, [0], outbox.clone(), broker.clone());
    let xid = Xid::new(LogTime::from_millis(1), 0, 1);
    outbox.add(Event { xid: Some(xid), ..event("a", 1) });
    outbox.add(event("a", 2));
    outbox.add(event("b", 1));
    wait_for(&broker, &[("b", 1)]).await;
    sleep(Duration::from_secs(30)).await;
    assert_eq!(published(&broker).len(), 1);

    *transactions.0.lock().unwrap() = Some(xid);
    wait_for(&broker, &[("b", 1), ("a", 1), ("a", 2)]).await;
    relay.stop().await;
}

/// A cluster that does not answer.
#[derive(Debug)]
struct Unreachable;

impl Transactions for Unreachable {
    fn has_ended(&self, _: Xid) -> BoxFuture<'_, Result<bool, Error>> {
        Box::pin(pending())
    }
}

#[tokio::test(start_paused = true)]
async fn events_that_wait_for_an_unreachable_cluster_delay_no_others() {
    let (outbox, broker) = (MemoryOutbox::default(), MemoryBroker::default());
    let options = RelayOptions { after_end: Some(Arc::new(Unreachable)), ..RelayOptions::from("test") };
    let relay = Relay::start(options, [0], outbox.clone(), broker.clone());
    for number in 1..=5_000 {
        let xid = Some(Xid::new(LogTime::from_millis(1), 0, number));
        outbox.add(Event { xid, ..event(&format!("waits {number}"), 1) });
    }
    eventually("all of them wait", Duration::from_secs(60), async || outbox.parked().len() == 5_000).await;
    outbox.add(event("a", 1));
    eventually("the other event is published", Duration::from_secs(1), async || published(&broker).len() == 1).await;
    relay.stop().await;
}

#[derive(Debug, Default)]
struct Readiness(AtomicBool);

impl Observer for Readiness {
    fn observe(&self, _: u16, activity: Activity) {
        if let Activity::Ready(is_ready) = activity {
            self.0.store(is_ready, Relaxed);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_relay_that_stands_by_is_ready_only_while_the_lane_moves() {
    for is_holder_alive in [true, false] {
        let (outbox, broker) = (MemoryOutbox::default(), MemoryBroker::default());
        let holder = start(&outbox, &broker);
        sleep(Duration::from_secs(1)).await;
        let _holder = is_holder_alive.then_some(holder);
        let (readiness, mut settings) = (Arc::new(Readiness::default()), Settings::new("test"));
        settings.observer = Some(readiness.clone());
        let second = Relay::start_with(settings, [0], outbox, broker);
        sleep(Duration::from_secs(2)).await;
        assert_eq!((second.stats().takeovers, readiness.0.load(Relaxed)), (0, is_holder_alive));
    }
}

/// Panics at its first connection and at its first batch.
#[derive(Clone, Default)]
struct Panicking(MemoryBroker, Arc<[AtomicBool; 2]>);

impl Connect for Panicking {
    type Connection = Self;

    async fn connect(&self, _lane: u16) -> Result<Self, Error> {
        assert!(self.1[0].swap(true, Relaxed), "on purpose");
        Ok(self.clone())
    }
}

impl Broker for Panicking {
    fn check(&self, _event: &Event) -> Result<(), String> {
        Ok(())
    }

    async fn publish(&mut self, messages: &[Message]) -> Result<(), PublishError> {
        assert!(self.1[1].swap(true, Relaxed), "on purpose");
        self.0.publish(messages).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_lane_starts_again_after_a_panic() {
    let (outbox, broker) = (MemoryOutbox::default(), Panicking::default());
    outbox.add(event("a", 1));
    let relay = Relay::start("test", [0], outbox.clone(), broker.clone());
    wait_for(&broker.0, &[("a", 1)]).await;
    assert_eq!(relay.stats().repeated, 1);
    relay.stop().await;
}
