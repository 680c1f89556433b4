//! What a relay records about a lane that stands still. Time is virtual.

use std::time::Duration;

use tokio::time::sleep;
use verdict_outbox::{
    Error, Event, Uuid,
    relay::{
        Connect, LaneState, Relay, Store as _,
        memory::{MemoryBroker, MemoryOutbox},
    },
};

use crate::relay::Silent;

/// Its error is long, unfit for many databases, and never the same.
struct Down;

impl Connect for Down {
    type Connection = MemoryBroker;

    async fn connect(&self, _lane: u16) -> Result<MemoryBroker, Error> {
        Err(format!("{} {}", Uuid::new_v4(), "\0é\n".repeat(200)).into())
    }
}

async fn state_after(seconds: u64, outbox: &MemoryOutbox) -> LaneState {
    sleep(Duration::from_secs(seconds)).await;
    outbox.clone().state().await.unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
async fn relays_without_a_broker_record_why_and_hinder_no_other_relay() {
    let outbox = MemoryOutbox::default();
    let _failing = ["a", "b"].map(|name| Relay::start(name, [0], outbox.clone(), Down));
    let LaneState { n, holder, .. } = state_after(60, &outbox).await;
    assert!(n <= 21, "the relays must not overwrite a lane that has changed within 3 seconds: {n}");
    assert!(holder.len() == 255 && holder[1..].chars().all(|char| matches!(char, ' '..='~')), "{holder:?}");

    let working = Relay::start("c", [0], outbox.clone(), MemoryBroker::default());
    assert_eq!(state_after(1, &outbox).await.holder, "c");
    assert_eq!((state_after(60, &outbox).await.holder.as_str(), working.stats().fenced), ("c", 0));
    drop(working);
    assert!(state_after(10, &outbox).await.holder.starts_with("\ncannot connect to the broker: "));
}

#[tokio::test(start_paused = true)]
async fn a_silent_broker_is_recorded_before_the_relay_gives_up() {
    let outbox = MemoryOutbox::default();
    outbox.add(Event::new("booked", "trip 7", ""));
    let relay = Relay::start("a", [0], outbox.clone(), Silent);
    assert_eq!(state_after(8, &outbox).await.holder, "a\nthe broker has not confirmed a batch yet");
    relay.stop().await;
    assert_eq!(state_after(0, &outbox).await.holder, "");
}
