//! 10,000 orders are written to a database and announced through a broker. Either can fail, and the service can die between
//! the two.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use parking_lot::Mutex;
use verdict_outbox::{
    Event, Message,
    relay::{Broker, Connect, PublishError},
};

use crate::{Error, random::Random, service::Service};

/// What happens to an order.
#[derive(Clone, Copy, Default)]
struct Faults {
    database_fails: bool,
    broker_fails: bool,
    /// The process dies between its two steps.
    crash: bool,
}

#[derive(Default)]
struct Totals {
    orders: usize,
    events: usize,
    /// Orders without an event.
    lost: usize,
    /// Events without an order.
    phantom: usize,
    repeated: usize,
}

pub(crate) async fn run() -> Result<(), Box<dyn Error>> {
    let mut random = Random::new(1);
    let faults: Vec<_> = (0..10_000)
        .map(|_| Faults {
            database_fails: random.happens(0.01),
            broker_fails: random.happens(0.02),
            crash: random.happens(0.005),
        })
        .collect();
    println!("{:<25} {:>6} {:>6} {:>4} {:>7} {:>4}", "approach", "orders", "events", "lost", "phantom", "dups");

    let mut totals = Totals::default();
    for fault in faults.iter().filter(|fault| !fault.database_fails) {
        totals.orders += 1;
        let lost = fault.crash || fault.broker_fails;
        totals.lost += usize::from(lost);
        totals.events += usize::from(!lost);
    }
    print("database, then broker", &totals);

    let mut totals = Totals::default();
    for fault in faults.iter().filter(|fault| !fault.broker_fails) {
        totals.events += 1;
        let phantom = fault.crash || fault.database_fails;
        totals.phantom += usize::from(phantom);
        totals.orders += usize::from(!phantom);
    }
    print("broker, then database", &totals);

    let (totals, retries, applied) = use_outbox(&faults).await?;
    print("outbox and relay", &totals);
    println!("{:<25} {applied:>6} applied, after {retries} retries of the relay", "outbox, relay and inbox");
    Ok(())
}

fn print(approach: &str, totals: &Totals) {
    let Totals { orders, events, lost, phantom, repeated } = totals;
    println!("{approach:<25} {orders:>6} {events:>6} {lost:>4} {phantom:>7} {repeated:>4}");
}

/// Returns also how often the broker refused an event, and how many events a consumer applied.
async fn use_outbox(faults: &[Faults]) -> Result<(Totals, usize, usize), Box<dyn Error>> {
    let folder = tempfile::tempdir()?;
    let broker = FaultyBroker::default();
    let schema = "CREATE TABLE orders (number INTEGER PRIMARY KEY)";
    let mut shop = Service::start("shop", schema, folder.path(), Some(broker.clone()))?;
    for (number, fault) in (1_i64..).zip(faults) {
        let transaction = shop.database.transaction()?;
        transaction.execute("INSERT INTO orders VALUES (?1)", [number])?;
        let event = Event::new("order.placed", format!("order {number}"), "");
        shop.outbox.add(&transaction, &event)?;
        if fault.database_fails {
            transaction.rollback()?;
            continue;
        }
        broker.lock().faults.insert(event.key, *fault);
        transaction.commit()?;
    }
    shop.finish().await?;

    let mut consumer = Service::start::<FaultyBroker>("consumer", "", folder.path(), None)?;
    let broker = broker.lock();
    let mut applied = 0;
    for message in &broker.messages {
        applied += usize::from(consumer.consume(message, |_, _| Ok(None))?);
    }
    let orders = usize::try_from(shop.count("SELECT count(*) FROM orders")?)?;
    let published: BTreeSet<_> = broker.messages.iter().map(|message| &message.event.key).collect();
    let totals = Totals {
        orders,
        events: broker.messages.len(),
        lost: orders.saturating_sub(published.len()),
        phantom: published.len().saturating_sub(orders),
        repeated: broker.messages.len() - published.len(),
    };
    Ok((totals, broker.refused, applied))
}

/// A broker with these faults, each once. It stores what is sent again a second time.
#[derive(Clone, Default)]
struct FaultyBroker(Arc<Mutex<Log>>);

#[derive(Default)]
struct Log {
    faults: BTreeMap<String, Faults>,
    messages: Vec<Message>,
    refused: usize,
}

impl FaultyBroker {
    fn lock(&self) -> parking_lot::MutexGuard<'_, Log> {
        self.0.lock()
    }
}

impl Connect for FaultyBroker {
    type Connection = Self;

    async fn connect(&self, _lane: u16) -> Result<Self, verdict_outbox::Error> {
        Ok(self.clone())
    }
}

impl Broker for FaultyBroker {
    fn check(&self, _event: &Event) -> Result<(), String> {
        Ok(())
    }

    async fn publish(&mut self, messages: &[Message]) -> Result<(), PublishError> {
        let mut log = self.lock();
        for (confirmed, message) in messages.iter().enumerate() {
            let faults = log.faults.entry(message.event.key.clone()).or_default();
            if std::mem::take(&mut faults.broker_fails) {
                log.refused += 1;
                return Err(PublishError::failed(confirmed, "the broker fails"));
            }
            let crash = std::mem::take(&mut faults.crash);
            log.messages.push(message.clone());
            if crash {
                return Err(PublishError::failed(confirmed, "the relay dies before the confirmation arrives"));
            }
        }
        Ok(())
    }
}
