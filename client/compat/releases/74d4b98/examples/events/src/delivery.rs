//! 1,000 credits of 100 each go to a wallet, over a network that loses each tenth message and each tenth acknowledgement.

use verdict_outbox::{Event, relay::memory::MemoryBroker};

use crate::{Error, random::Random, service::Service};

const MESSAGES: usize = 1000;
const ATTEMPTS: usize = 8;
const CREDIT: i64 = 100;

/// What happens to one attempt to deliver a message.
#[derive(Clone, Copy)]
struct Attempt {
    message_lost: bool,
    acknowledgement_lost: bool,
}

#[derive(Default)]
struct Totals {
    sends: usize,
    /// Messages that were applied at least once.
    applied: usize,
    /// Further times that they were applied.
    repeated: usize,
    balance: i64,
}

pub(crate) async fn run() -> Result<(), Box<dyn Error>> {
    let mut random = Random::new(34);
    let network: Vec<[Attempt; ATTEMPTS]> = (0..MESSAGES)
        .map(|_| {
            [(); ATTEMPTS]
                .map(|()| Attempt { message_lost: random.happens(0.1), acknowledgement_lost: random.happens(0.1) })
        })
        .collect();
    println!("A send is repeated until it is acknowledged, with a probability of 0.81. Expected for each message:");
    println!("{:.3} sends, {:.3} of them repeated although the message had arrived.\n", 1.0 / 0.81, 0.1 / 0.9);
    println!("{:<30} {:>5} {:>7} {:>4} {:>4} {:>7}", "strategy", "sends", "applied", "lost", "dups", "balance");

    let first_only: Vec<_> = network.iter().map(|attempts| &attempts[..1]).collect();
    print("at most once", &deliver(&first_only, |_| Ok(true))?);
    let all: Vec<_> = network.iter().map(|attempts| &attempts[..]).collect();
    print("at least once", &deliver(&all, |_| Ok(true))?);
    let mut known = vec![false; MESSAGES];
    print("at least once, ids remembered", &deliver(&all, |index| Ok(!std::mem::replace(&mut known[index], true)))?);
    print("outbox, relay and inbox", &deliver_events(&all).await?);
    Ok(())
}

fn print(strategy: &str, totals: &Totals) {
    let Totals { sends, applied, repeated, balance } = totals;
    let lost = MESSAGES - applied;
    let verdict = if *balance == MESSAGES as i64 * CREDIT { "correct" } else { "WRONG" };
    println!("{strategy:<30} {sends:>5} {applied:>7} {lost:>4} {repeated:>4} {balance:>7} {verdict}");
}

/// Sends each message until one attempt is acknowledged. `apply` returns whether the message changes the balance.
fn deliver(
    network: &[&[Attempt]],
    mut apply: impl FnMut(usize) -> Result<bool, Box<dyn Error>>,
) -> Result<Totals, Box<dyn Error>> {
    let mut totals = Totals::default();
    for (index, attempts) in network.iter().enumerate() {
        let mut applied = 0;
        for attempt in *attempts {
            totals.sends += 1;
            if !attempt.message_lost {
                applied += usize::from(apply(index)?);
                if !attempt.acknowledgement_lost {
                    break;
                }
            }
        }
        totals.applied += applied.min(1);
        totals.repeated += applied.saturating_sub(1);
        totals.balance += i64::try_from(applied)? * CREDIT;
    }
    Ok(totals)
}

/// The same faults between a real broker's log and a real consumer.
async fn deliver_events(network: &[&[Attempt]]) -> Result<Totals, Box<dyn Error>> {
    let folder = tempfile::tempdir()?;
    let broker = MemoryBroker::default();
    let mut shop = Service::start("shop", "", folder.path(), Some(broker.clone()))?;
    for _ in 0..MESSAGES {
        let transaction = shop.database.transaction()?;
        shop.outbox.add(&transaction, &Event::json("wallet.credited", "wallet 7", &CREDIT)?)?;
        transaction.commit()?;
    }
    shop.finish().await?;

    let schema = "CREATE TABLE wallet (balance INTEGER NOT NULL); INSERT INTO wallet VALUES (0)";
    let mut wallet = Service::start::<MemoryBroker>("wallet", schema, folder.path(), None)?;
    let messages = broker.messages();
    let mut totals = deliver(network, |index| {
        wallet.consume(&messages[index], |database, event| {
            let credit: i64 = serde_json::from_slice(&event.payload)?;
            database.execute("UPDATE wallet SET balance = balance + ?1", [credit])?;
            Ok(None)
        })
    })?;
    totals.balance = wallet.count("SELECT balance FROM wallet")?;
    Ok(totals)
}
