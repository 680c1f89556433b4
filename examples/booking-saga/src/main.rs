//! Books a seat on a bus in four steps. Each takes effect at once, in a database of its own.
//!
//! ```text
//!   hold the seat ─▶ charge the wallet ─▶ issue the ticket ─▶ COMMITTED ─▶ send a message
//!        ◀─ release ──────── refund ◀──── refused: ABORTED
//! ```

mod seats;
mod services;

use std::{error::Error, path::Path, process::ExitCode, time::Duration};

use rusqlite::Connection;
use verdict_client::{Options, SagaOutcome, SagaStep, Verdict};
use verdict_example_cluster::ParticipantAddress;

use self::{
    seats::{Hold, cancel_trip},
    services::{Charge, Issue, Text},
};

#[tokio::main]
async fn main() -> ExitCode {
    // The operator refuses the ticket for this reason.
    let problem = std::env::args().nth(1);
    match run(problem).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("booking-saga: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(problem: Option<String>) -> Result<(), Box<dyn Error>> {
    let folder = tempfile::tempdir()?;
    let data = folder.path();
    let resources = services::NAMES.map(|name| (name, ParticipantAddress::Stream));
    let nodes = verdict_example_cluster::start(data, &resources).await?;
    let verdict = Verdict::new(Options { deadline: Duration::from_secs(30), ..Options::new(nodes) })?;
    let _services = services::start(data, &verdict)?;

    book(&verdict, problem).await?;
    println!("{}\n", describe(data)?);

    println!("A booking holds seat B1, and waits for the operator. The trip is cancelled, and then the booking:");
    for guarded in [false, true] {
        cancel_trip_and_booking(&verdict, data, guarded).await?;
    }
    Ok(())
}

async fn book(verdict: &Verdict, problem: Option<String>) -> Result<(), Box<dyn Error>> {
    let mut trip = verdict.saga("booking of seat A3").time_limit(Duration::from_secs(60));
    trip.step(SagaStep::new("seats", &Hold { seat: "A3".to_owned(), guarded: true }))?;
    trip.step(SagaStep::new("wallet", &Charge { taka: 850 }))?;
    let ticket = trip.pivot(SagaStep::new("operator", &Issue { seat: "A3".to_owned(), problem, is_closed: false }))?;
    trip.retriable(SagaStep::new("messages", &Text { body: "bon voyage".to_owned() }))?;
    match trip.run_to_end().await? {
        SagaOutcome::Committed(results) => println!("COMMITTED, ticket {}", results.get::<u32>(ticket)?),
        SagaOutcome::Aborted(reason) => println!("ABORTED: {}", reason.text),
    }
    Ok(())
}

/// The trip is cancelled between a step and its compensation.
async fn cancel_trip_and_booking(verdict: &Verdict, data: &Path, guarded: bool) -> Result<(), Box<dyn Error>> {
    let seats = Connection::open(data.join("seats.db"))?;
    seats.busy_timeout(Duration::from_secs(5))?;
    seats::put_on_sale(&seats, "B1")?;
    let mut trip = verdict.saga(format!("booking of seat B1, guarded: {guarded}"));
    trip.step(SagaStep::new("seats", &Hold { seat: "B1".to_owned(), guarded }))?;
    trip.step(SagaStep::new("operator", &Issue { seat: "B1".to_owned(), problem: None, is_closed: true }))?;
    trip.submit().await?;
    while !cancel_trip(&seats, "B1")? {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    _ = verdict.resume(trip.xid()).rollback("the trip is cancelled").await?;
    trip.run_to_end().await?;
    let state: String = seats.query_row("SELECT state FROM seats WHERE seat = 'B1'", [], |row| row.get(0))?;
    let undo = if guarded { "releases the seat only if the booking still holds it" } else { "releases the seat" };
    println!("  the compensation {undo}: the seat is {state}");
    Ok(())
}

/// What the services' databases contain at the end.
fn describe(data: &Path) -> Result<String, Box<dyn Error>> {
    let seats = Connection::open(data.join("seats.db"))?;
    let others = Connection::open(data.join("wallet.db"))?;
    let operator = Connection::open(data.join("operator.db"))?;
    let seat: String = seats.query_row("SELECT state FROM seats WHERE seat = 'A3'", [], |row| row.get(0))?;
    let balance: i64 = others.query_row("SELECT taka FROM wallet", [], |row| row.get(0))?;
    let refunds: u32 = others.query_row("SELECT count(*) FROM entries WHERE kind = 'refund'", [], |row| row.get(0))?;
    let tickets: u32 = operator.query_row("SELECT count(*) FROM tickets", [], |row| row.get(0))?;
    let calls = services::refund_calls();
    Ok(format!("seat {seat}, wallet {balance}, tickets {tickets}, refund calls {calls}, refunds applied {refunds}"))
}
