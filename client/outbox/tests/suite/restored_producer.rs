//! A producer's database goes back in time, and new events get known versions. The code is the same for all databases.

#![cfg(feature = "sqlite")]

use std::time::{Duration, SystemTime};

use verdict_outbox::{
    Applied::{self, Before, Now, Parked},
    Event, Message, Order, Uuid, Window,
    inbox::operator::{parked, release, skip},
    sqlite::{Blocking, Inbox, SCHEMA, rusqlite::Connection},
};

const HOUR: Duration = Duration::from_secs(3600);
const WINDOW: Window = Window { retries: HOUR, outage: HOUR, redrive: HOUR, replay: HOUR };
const WENT_BACK: &str = "the producer went back: another event had this version";
const MONTH_SECONDS: u64 = 30 * 24 * 3600;

fn message(version: i64, second: u64) -> Message {
    let event = Event::new("trip.booked", "trip 7", "A3").version(version);
    let written_at = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
    Message { event, written_at, source: Uuid::nil(), position: version }
}

/// Messages with these versions, one each second.
fn messages<const N: usize>(versions: [i64; N], first_second: u64) -> [Message; N] {
    std::array::from_fn(|index| message(versions[index], first_second + index as u64))
}

struct Consumer {
    database: Connection,
    inbox: Inbox,
}

impl Consumer {
    fn new() -> Self {
        let database = Connection::open_in_memory().unwrap();
        database.execute_batch(SCHEMA).unwrap();
        database.execute_batch("BEGIN").unwrap();
        Self { database, inbox: Inbox::new("mail", WINDOW) }
    }

    fn apply(&self, messages: &[Message]) -> Vec<Applied> {
        let apply = |message| self.inbox.apply(&self.database, message, Order::Version, |_, _| Ok(())).unwrap();
        messages.iter().map(apply).collect()
    }

    fn newer(&self, messages: &[Message]) -> Vec<bool> {
        messages.iter().map(|message| self.inbox.newer_event(&self.database, message).unwrap()).collect()
    }

    fn apply_released(&self) -> Vec<Message> {
        let mut handled = Vec::new();
        let handler = |_: &Connection, message: &Message| {
            handled.push(message.clone());
            Ok(())
        };
        self.inbox.apply_released(&self.database, handler).unwrap();
        handled
    }

    async fn redrive(&self) -> Vec<Message> {
        release(Blocking(&self.database), "mail", None).await.unwrap();
        self.apply_released()
    }

    async fn reasons(&self) -> Vec<String> {
        parked(Blocking(&self.database), 10).await.unwrap().into_iter().map(|message| message.reason).collect()
    }

    /// Cleans the inbox as of this second.
    fn clean(&self, second: u64) -> u64 {
        self.inbox.once(&self.database, &message(1, second)).unwrap();
        self.inbox.clean(&self.database).unwrap()
    }
}

#[tokio::test]
async fn new_events_are_parked_until_a_redrive() {
    // At 98 the new primary's clock is behind.
    for restored_at in [200, 102, 98] {
        let consumer = Consumer::new();
        let old = [message(1, 1), message(2, 2), message(3, 102), message(4, 103)];
        let new = messages([3, 4, 5], restored_at);
        assert_eq!(consumer.apply(&old), [Now; 4]);
        assert_eq!(consumer.apply(&new), [Parked; 3]);
        assert_eq!(consumer.reasons().await, [WENT_BACK, "early", "early"]);
        assert_eq!(consumer.apply(&[&old[..], &new].concat()), [Before; 7]);
        assert_eq!(consumer.redrive().await, new);
        assert_eq!(consumer.apply(&[&old[..], &new].concat()), [Before; 7]);
    }
}

#[tokio::test]
async fn a_skipped_event_stays_a_repeat() {
    let consumer = Consumer::new();
    let new = messages([2, 3], 200);
    consumer.apply(&messages([1, 2, 3], 100));
    assert_eq!(consumer.apply(&new), [Parked; 2]);
    skip(Blocking(&consumer.database), "mail", "trip 7").await.unwrap();
    assert_eq!(consumer.apply_released(), new[1..]);
    assert_eq!(consumer.apply(&new), [Before; 2]);
}

#[tokio::test]
async fn events_that_were_overtaken_are_parked_too() {
    let consumer = Consumer::new();
    let [third, fourth, fifth] = messages([3, 4, 5], 200);
    consumer.apply(&messages([1, 2, 3, 4], 100));
    assert_eq!(consumer.apply(&[fifth, fourth.clone(), third.clone()]), [Now, Parked, Parked]);
    assert_eq!(consumer.redrive().await, [third, fourth]);
}

#[tokio::test]
async fn cleaning_hides_no_new_event_and_parks_no_repeat() {
    let consumer = Consumer::new();
    // The transaction of version 4 began before that of version 3.
    let old = [message(1, 1), message(2, 2), message(3, 4), message(4, 3)];
    let new = messages([3, 4], MONTH_SECONDS);
    consumer.apply(&old);
    assert_eq!(consumer.clean(MONTH_SECONDS), 3);
    assert_eq!(consumer.apply(&old), [Before; 4]);
    assert_eq!(consumer.apply(&new), [Parked; 2]);
    assert_eq!(consumer.apply(&old), [Before; 4]);
    assert_eq!(consumer.redrive().await, new);
    consumer.clean(2 * MONTH_SECONDS);
    assert_eq!(consumer.apply(&[&old[..], &new].concat()), [Before; 6]);
}

#[tokio::test]
async fn a_key_without_version_records_parks_no_repeat() {
    let consumer = Consumer::new();
    let old = messages([1, 2, 3, 4], 100);
    consumer.database.execute_batch("INSERT INTO verdict_inbox_key VALUES ('mail', 'trip 7', 3)").unwrap();
    assert_eq!(consumer.apply(&old), [Before, Before, Before, Now]);
    assert_eq!(consumer.apply(&old), [Before; 4]);
    assert_eq!(consumer.apply(&[message(3, 200)]), [Parked]);
    assert_eq!(consumer.apply(&old), [Before; 4]);
}

#[tokio::test]
async fn of_two_early_events_with_one_version_none_is_lost() {
    let consumer = Consumer::new();
    let [first, lost, new, next] = messages([1, 2, 2, 3], 100);
    assert_eq!(consumer.apply(&[lost, new.clone(), next.clone()]), [Parked; 3]);
    // As release 0.1.5 has parked them.
    consumer.database.execute_batch("UPDATE verdict_inbox_parked SET reason = 'early'").unwrap();
    assert_eq!(consumer.apply(&[first]), [Now]);
    assert_eq!(consumer.reasons().await, [WENT_BACK, "early"]);
    assert_eq!(consumer.redrive().await, [new, next]);
}

#[test]
fn the_state_that_was_written_last_wins() {
    let consumer = Consumer::new();
    let [first, second, third, fourth] = messages([1, 2, 3, 4], 100);
    let old = [first, third, second, fourth];
    let new = messages([3, 4, 5], 110);
    assert_eq!(consumer.newer(&old), [true, true, false, true]);
    assert_eq!(consumer.newer(&new[..1]), [true]);
    assert_eq!(consumer.newer(&old), [false; 4]);
    assert_eq!(consumer.newer(&new), [false, true, true]);
    assert_eq!(consumer.newer(&[message(4, 105), message(2, 200)]), [false, true]);
}

/// The other SDKs' tests have the same id.
#[test]
fn all_sdks_write_the_same_version_record() {
    let consumer = Consumer::new();
    let mut first = message(1, 1);
    first.event.id = Uuid::nil();
    consumer.apply(&[first]);
    let id: String = consumer.database.query_row("SELECT id FROM verdict_inbox", [], |row| row.get(0)).unwrap();
    assert_eq!(id, "043dcc104586063800000000000000112c93");
}
