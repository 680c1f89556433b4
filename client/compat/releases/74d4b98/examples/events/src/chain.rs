//! One order of a client who loses the reply at every link, and so asks again:
//!
//! ```text
//!   client ─▶ shop ─▶ saga ─▶ step ─▶ event ─▶ broker ─▶ consumer ─▶ bank
//!     order-1001          xid, number    id                  id        id
//! ```
//!
//! Each link passes on a key that stays the same when it repeats its call, so each does its work once.

use std::{
    collections::BTreeSet,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use verdict_client::{SagaOutcome, SagaStep, Verdict};
use verdict_example_cluster::{LosesReplies, ParticipantAddress};
use verdict_outbox::{
    Effect, Event, Message, Window,
    relay::{Broker, Connect, PublishError, Relay},
    sqlite::{Database, Inbox, Outbox},
};
use verdict_participant::{
    Done, ParticipantOptions, Participants, ResourceManager, StepCall, StepError,
    sqlite::{BranchTable, StepHandler, Steps, TableOptions},
};

use crate::Error;

pub(crate) async fn run() -> Result<(), Box<dyn Error>> {
    let folder = tempfile::tempdir()?;
    let nodes = verdict_example_cluster::start(folder.path(), &[("orders", ParticipantAddress::Stream)]).await?;
    let verdict = Verdict::new(verdict_client::Options::new(nodes))?;
    let path = folder.path().join("orders.db");
    let mut orders = Connection::open(&path)?;
    orders
        .execute_batch("CREATE TABLE orders (number INTEGER PRIMARY KEY, key TEXT NOT NULL, taka INTEGER NOT NULL)")?;
    let outbox = Outbox::init(&mut orders, 1)?;
    let (_orders_service, steps) = start_orders(&path, outbox.clone(), &verdict)?;
    let broker = LossyBroker::default();
    let relay = Relay::start("orders", outbox.lanes(), Database::new(&path), broker.clone());

    // The client loses the first reply.
    let first = order(&verdict, "order-1001", 850).await?;
    let second = order(&verdict, "order-1001", 850).await?;
    assert_eq!(first, second, "a repeated request has the same reply");

    while orders.query_row("SELECT count(*) FROM verdict_outbox", [], |row| row.get::<_, i64>(0))? > 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    relay.stop().await;
    let (messages, mut bank) = (broker.lock().clone(), Bank::default());
    let deliveries = pay(folder.path(), &messages, &mut bank)?;

    let placed: i64 = orders.query_row("SELECT count(*) FROM orders", [], |row| row.get(0))?;
    let events: BTreeSet<_> = messages.iter().map(|message| message.event.id).collect();
    println!("{:<28} {:>5} {:>7}", "link", "calls", "effects");
    println!("{:<28} {:>5} {:>7}", "client to shop: saga", 2, 1);
    println!("{:<28} {:>5} {:>7}", "cluster to service: order", steps.load(Relaxed), placed);
    println!("{:<28} {:>5} {:>7}", "relay to broker: event", messages.len(), events.len());
    println!("{:<28} {:>5} {:>7}", "broker to consumer: message", deliveries, 1);
    println!("{:<28} {:>5} {:>7}", "consumer to bank: payment", bank.calls, bank.payments.len());
    Ok(())
}

#[derive(Debug, Deserialize, Serialize)]
struct Order {
    taka: i64,
}

/// What the shop does with `POST /orders` and the header `Idempotency-Key`. Returns the order's number.
async fn order(verdict: &Verdict, key: &str, taka: i64) -> Result<i64, Box<dyn Error>> {
    let mut saga = verdict.saga(key);
    let step = saga.step(SagaStep::new("orders", &Order { taka }))?;
    match saga.run_to_end().await? {
        SagaOutcome::Committed(results) => Ok(results.get(step)?),
        SagaOutcome::Aborted(reason) => Err(reason.text.into()),
    }
}

/// Writes an order and its event in the transaction of the step.
struct Orders(Outbox);

impl StepHandler for Orders {
    type Input = Order;

    fn run(&mut self, database: &Connection, call: &StepCall<Order>) -> Result<Done, StepError<rusqlite::Error>> {
        let taka = call.input.taka;
        database.execute("INSERT INTO orders (key, taka) VALUES (?1, ?2)", (call.key(), taka))?;
        let number = database.last_insert_rowid();
        self.0.add(database, &Event::new("order.placed", format!("order {number}"), taka.to_string()))?;
        Ok(Done::with(&number))
    }

    fn undo(&mut self, database: &Connection, call: &StepCall<Order>) -> Result<(), rusqlite::Error> {
        database.execute("DELETE FROM orders WHERE key = ?1", [call.key()]).map(drop)
    }
}

/// Returns also how often the step is called.
fn start_orders(
    path: &Path,
    outbox: Outbox,
    verdict: &Verdict,
) -> Result<(Participants, Arc<AtomicU32>), Box<dyn Error>> {
    let calls = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&calls);
    let orders = BranchTable::open(path, Steps(Orders(outbox)), TableOptions::default())?;
    let orders: Arc<dyn ResourceManager> =
        Arc::new(LosesReplies::new(orders, move |call| call == "prepare" && counted.fetch_add(1, Relaxed) == 0));
    let mut services =
        Participants::start([("orders".try_into()?, orders)], verdict.clone(), ParticipantOptions::default());
    services.attach();
    Ok((services, calls))
}

/// A broker that stores what is sent again a second time, and whose first confirmation gets lost.
#[derive(Clone, Default)]
struct LossyBroker(Arc<Mutex<Vec<Message>>>);

impl LossyBroker {
    fn lock(&self) -> parking_lot::MutexGuard<'_, Vec<Message>> {
        self.0.lock()
    }
}

impl Connect for LossyBroker {
    type Connection = Self;

    async fn connect(&self, _lane: u16) -> Result<Self, verdict_outbox::Error> {
        Ok(self.clone())
    }
}

impl Broker for LossyBroker {
    fn check(&self, _event: &Event) -> Result<(), String> {
        Ok(())
    }

    async fn publish(&mut self, messages: &[Message]) -> Result<(), PublishError> {
        let mut stored = self.lock();
        let is_first = stored.is_empty();
        stored.extend_from_slice(messages);
        if is_first { Err(PublishError::failed(0, "the confirmation is lost")) } else { Ok(()) }
    }
}

/// A bank that takes an idempotency key, as most payment providers do.
#[derive(Default)]
struct Bank {
    calls: u32,
    payments: BTreeSet<String>,
}

impl Bank {
    fn pay(&mut self, key: String) {
        self.calls += 1;
        self.payments.insert(key);
    }
}

/// Pays for each order. The consumer dies after its first payment. Returns how many messages were delivered.
fn pay(folder: &Path, messages: &[Message], bank: &mut Bank) -> Result<u32, Box<dyn Error>> {
    let mut database = Connection::open(folder.join("payments.db"))?;
    Outbox::init(&mut database, 1)?;
    let (day, none) = (Duration::from_secs(24 * 3600), Duration::ZERO);
    let inbox = Inbox::new("payments", Window { retries: day, outage: none, redrive: none, replay: none });
    let mut deliveries = 0;
    // The broker delivers the first message again, since it was not acknowledged.
    for message in messages.iter().take(1).chain(messages) {
        deliveries += 1;
        // Each call is a transaction of its own here.
        match inbox.begin_effect(&database, message)? {
            Effect::Finished => continue,
            Effect::New | Effect::Interrupted => bank.pay(message.event.id.to_string()),
        }
        if deliveries > 1 {
            inbox.finish_effect(&database, message)?;
        }
    }
    Ok(deliveries)
}
