//! Unusual parked messages of an inbox. The code is the same for all databases.

#![cfg(feature = "sqlite")]

use std::time::{Duration, SystemTime};

use verdict_outbox::{
    Applied, Event, Message, NotApplied, Order, Uuid, Window,
    inbox::operator::{Skipped, release, skip},
    sqlite::{Blocking, Inbox},
};

use crate::common::sqlite::SqliteEntities;

const HOUR: Duration = Duration::from_secs(3600);
const WINDOW: Window = Window { retries: HOUR, outage: HOUR, redrive: HOUR, replay: HOUR };

fn message(version: i64) -> Message {
    let event = Event::new("trip.booked", "trip 7", "A3").version(version);
    Message { event, written_at: SystemTime::now(), source: Uuid::nil(), position: version }
}

async fn assert_holds_back_until_skipped(reason: &str, damage: Option<&str>) {
    for order in [Order::Arrival, Order::Version] {
        let entities = SqliteEntities::create(1);
        let (database, inbox, first) = (entities.connect(), Inbox::new("mail", WINDOW), message(1));
        database.execute_batch("BEGIN").unwrap();
        inbox.apply(&database, &first, order, |_, _| Err(NotApplied::refused(reason))).unwrap();
        if let Some(damage) = damage {
            database.execute_batch(&format!("UPDATE verdict_inbox_parked SET {damage}")).unwrap();
            release(Blocking(&database), "mail", None).await.unwrap();
        }
        assert_eq!(inbox.apply(&database, &message(2), order, |_, _| Ok(())), Ok(Applied::Parked));
        assert_eq!(inbox.apply_released(&database, |_, _| Ok(())), Ok(0));
        let skipped = skip(Blocking(&database), "mail", "trip 7").await.unwrap();
        assert_eq!(skipped, Some(Skipped::Refused(first.event.id.to_string())));
        assert_eq!(inbox.apply_released(&database, |_, _| Ok(())), Ok(1));
    }
}

#[tokio::test]
async fn a_damaged_row_is_not_overtaken() {
    for damage in ["headers = '{'", "headers = '{}'", "payload = 7"] {
        assert_holds_back_until_skipped("sold out", Some(damage)).await;
    }
}

#[tokio::test]
async fn a_refusal_is_never_taken_for_waiting() {
    for reason in ["early", "behind"] {
        assert_holds_back_until_skipped(reason, None).await;
    }
}
