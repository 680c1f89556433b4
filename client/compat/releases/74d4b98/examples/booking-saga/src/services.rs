//! The wallet, the operator of the bus, and the messages. Each service has a database of its own, and connects to the
//! cluster through a stream.

use std::{
    error::Error,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use rusqlite::{Connection, Error as DbError};
use serde::{Deserialize, Serialize};
use verdict_client::Verdict;
use verdict_example_cluster::LosesReplies;
use verdict_participant::{
    Done, ParticipantOptions, Participants, ResourceManager, StepCall, StepError,
    sqlite::{BranchTable, StepHandler, Steps, TableOptions},
};

use crate::seats::{self, Seats};

/// The names of the services in the cluster's configuration.
pub(crate) const NAMES: [&str; 4] = ["seats", "wallet", "operator", "messages"];

const WALLET: &str = "
    CREATE TABLE wallet (taka INTEGER NOT NULL CHECK (taka >= 0));
    CREATE TABLE entries (kind TEXT NOT NULL, key TEXT NOT NULL, taka INTEGER NOT NULL);
    INSERT INTO wallet VALUES (5000)";
const OPERATOR: &str = "CREATE TABLE tickets (number INTEGER PRIMARY KEY, seat TEXT NOT NULL)";
const MESSAGES: &str = "CREATE TABLE sent (key TEXT PRIMARY KEY, body TEXT NOT NULL)";

/// How often the wallet was asked for a refund.
static REFUND_CALLS: AtomicU32 = AtomicU32::new(0);

pub(crate) fn refund_calls() -> u32 {
    REFUND_CALLS.load(Ordering::Relaxed)
}

/// Opens the databases and starts the services. They run until the result is dropped.
pub(crate) fn start(data: &Path, verdict: &Verdict) -> Result<Participants, Box<dyn Error>> {
    let create = |name: &str, schema: &str| {
        let path = data.join(format!("{name}.db"));
        Connection::open(&path)?.execute_batch(schema)?;
        Ok::<_, DbError>(path)
    };
    let options = TableOptions::default();
    let seats = BranchTable::open(create("seats", seats::SCHEMA)?, Steps(Seats), options)?;
    let wallet = BranchTable::open(create("wallet", WALLET)?, Steps(Wallet), options)?;
    let operator = BranchTable::open(create("operator", OPERATOR)?, Steps(Operator), options)?;
    let messages = BranchTable::open(create("messages", MESSAGES)?, Steps(Messages), options)?;
    let managers: [Arc<dyn ResourceManager>; 4] =
        [Arc::new(seats), Arc::new(LosesReplies::new(wallet, is_lost)), Arc::new(operator), Arc::new(messages)];
    let names = NAMES.map(TryInto::try_into).into_iter().collect::<Result<Vec<_>, _>>()?;
    let mut services =
        Participants::start(names.into_iter().zip(managers), verdict.clone(), ParticipantOptions::default());
    services.attach();
    Ok(services)
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Charge {
    pub(crate) taka: i64,
}

struct Wallet;

impl StepHandler for Wallet {
    type Input = Charge;

    fn run(&mut self, database: &Connection, call: &StepCall<Charge>) -> Result<Done, StepError<DbError>> {
        let taka = call.input.taka;
        if database.execute("UPDATE wallet SET taka = taka - ?1 WHERE taka >= ?1", [taka])? == 0 {
            return Err(StepError::refused("the balance is too low", "BALANCE_TOO_LOW"));
        }
        database.execute("INSERT INTO entries VALUES ('charge', ?1, ?2)", (call.key(), taka))?;
        println!("{taka} taken from the wallet");
        Ok(Done::nothing())
    }

    /// A refund is a new entry. It does not delete the charge.
    fn undo(&mut self, database: &Connection, call: &StepCall<Charge>) -> Result<(), DbError> {
        let taka = call.input.taka;
        database.execute("UPDATE wallet SET taka = taka + ?1", [taka])?;
        database.execute("INSERT INTO entries VALUES ('refund', ?1, ?2)", (call.undo_key(), taka))?;
        println!("{taka} refunded");
        Ok(())
    }
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Issue {
    pub(crate) seat: String,
    /// Why the operator refuses.
    pub(crate) problem: Option<String>,
    /// Nobody answers at the operator's office.
    pub(crate) is_closed: bool,
}

struct Operator;

impl StepHandler for Operator {
    type Input = Issue;

    fn run(&mut self, database: &Connection, call: &StepCall<Issue>) -> Result<Done, StepError<DbError>> {
        if call.input.is_closed {
            // This is no refusal: the step is repeated.
            return Err(StepError::Unavailable("the operator's office is closed".to_owned()));
        }
        if let Some(problem) = &call.input.problem {
            println!("ticket refused: {problem}");
            return Err(StepError::refused(problem, "NO_TICKET"));
        }
        database.execute("INSERT INTO tickets (seat) VALUES (?1)", [&call.input.seat])?;
        println!("ticket issued");
        Ok(Done::with(&database.last_insert_rowid()))
    }

    fn undo(&mut self, database: &Connection, call: &StepCall<Issue>) -> Result<(), DbError> {
        database.execute("DELETE FROM tickets WHERE seat = ?1", [&call.input.seat]).map(drop)
    }
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Text {
    pub(crate) body: String,
}

struct Messages;

impl StepHandler for Messages {
    type Input = Text;

    fn run(&mut self, database: &Connection, call: &StepCall<Text>) -> Result<Done, StepError<DbError>> {
        database.execute("INSERT INTO sent VALUES (?1, ?2)", (call.key(), &call.input.body))?;
        println!("message sent: {}", call.input.body);
        Ok(Done::nothing())
    }

    /// A retriable step is never undone.
    fn undo(&mut self, _: &Connection, _: &StepCall<Text>) -> Result<(), DbError> {
        Ok(())
    }
}

/// The reply to the first refund gets lost, as if the connection broke.
fn is_lost(call: &str) -> bool {
    if call != "rollback" {
        return false;
    }
    let is_first = REFUND_CALLS.fetch_add(1, Ordering::Relaxed) == 0;
    println!(
        "{}",
        if is_first { "the reply to the refund is lost" } else { "refund repeated, without a second effect" }
    );
    is_first
}
