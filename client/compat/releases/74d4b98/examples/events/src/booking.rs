//! The booking of `examples/booking-saga` by events alone. No service knows the others, and nobody knows how the booking as a
//! whole is going: each reacts to events, and writes what it did as an event in the same transaction.
//!
//! ```text
//!   trip.requested ─▶ seats ─▶ seat.held ─▶ wallet ─▶ trip.paid ─▶ operator ─▶ ticket.issued
//!                       ▲                     ▲                        └─────▶ ticket.refused ─┐
//!                       └──── releases ───────┴────── refunds ─────────────────────────────────┘
//! ```

use std::time::Duration;

use rusqlite::Connection;
use verdict_outbox::{Event, relay::memory::MemoryBroker};

use crate::{Error, service::Service};

type Handler = fn(&Connection, &Event) -> Result<Option<Event>, Box<dyn Error>>;

const SERVICES: [(&str, &str, Handler); 3] = [
    ("seats", "CREATE TABLE seats (trip TEXT PRIMARY KEY, seat TEXT NOT NULL UNIQUE)", seats),
    ("wallet", "CREATE TABLE wallet (taka INTEGER NOT NULL); INSERT INTO wallet VALUES (5000)", wallet),
    ("operator", "CREATE TABLE tickets (trip TEXT PRIMARY KEY)", operator),
];

pub(crate) async fn run() -> Result<(), Box<dyn Error>> {
    let folder = tempfile::tempdir()?;
    // The broker of this example is in the same process. With NATS, RabbitMQ, Redis or Kafka the services look the same.
    let broker = MemoryBroker::default();
    let mut services = Vec::new();
    for (name, schema, handler) in SERVICES {
        services.push((name, Service::start(name, schema, folder.path(), Some(broker.clone()))?, handler));
    }
    let mut website = Service::start("website", "", folder.path(), Some(broker.clone()))?;
    for trip in ["trip 1", "trip 2 of a full bus"] {
        let transaction = website.database.transaction()?;
        website.outbox.add(&transaction, &Event::new("trip.requested", trip, ""))?;
        transaction.commit()?;
    }

    let (mut position, mut ended) = (0, 0);
    while ended < 2 {
        tokio::time::sleep(Duration::from_millis(5)).await;
        for message in broker.messages().iter().skip(position) {
            println!("{}: {}", message.event.key, message.event.topic);
            for (name, service, handler) in &mut services {
                service.consume(message, *handler)?;
                // The broker may deliver it again.
                if service.consume(message, *handler)? {
                    return Err(format!("{name} has applied {} twice", message.event.topic).into());
                }
            }
            position += 1;
            ended += usize::from(message.event.topic.starts_with("ticket."));
        }
    }
    let [seats, wallet, tickets] =
        ["SELECT count(*) FROM seats", "SELECT taka FROM wallet", "SELECT count(*) FROM tickets"];
    let count = |service: usize, query| services[service].1.count(query);
    println!("seats held {}, wallet {}, tickets {}", count(0, seats)?, count(1, wallet)?, count(2, tickets)?);
    Ok(())
}

/// An event about the same trip.
fn follows(event: &Event, topic: &str) -> Result<Option<Event>, Box<dyn Error>> {
    Ok(Some(Event::new(topic, &event.key, "")))
}

fn seats(database: &Connection, event: &Event) -> Result<Option<Event>, Box<dyn Error>> {
    match event.topic.as_str() {
        "trip.requested" => {
            database.execute("INSERT INTO seats VALUES (?1, 'A' || (SELECT count(*) + 1 FROM seats))", [&event.key])?;
            follows(event, "seat.held")
        }
        "ticket.refused" => {
            database.execute("DELETE FROM seats WHERE trip = ?1", [&event.key])?;
            Ok(None)
        }
        _ => Ok(None),
    }
}

fn wallet(database: &Connection, event: &Event) -> Result<Option<Event>, Box<dyn Error>> {
    match event.topic.as_str() {
        "seat.held" => {
            database.execute("UPDATE wallet SET taka = taka - 850", [])?;
            follows(event, "trip.paid")
        }
        "ticket.refused" => {
            database.execute("UPDATE wallet SET taka = taka + 850", [])?;
            Ok(None)
        }
        _ => Ok(None),
    }
}

fn operator(database: &Connection, event: &Event) -> Result<Option<Event>, Box<dyn Error>> {
    match event.topic.as_str() {
        "trip.paid" if event.key.contains("full bus") => follows(event, "ticket.refused"),
        "trip.paid" => {
            database.execute("INSERT INTO tickets VALUES (?1)", [&event.key])?;
            follows(event, "ticket.issued")
        }
        _ => Ok(None),
    }
}
