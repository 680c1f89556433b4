//! The Rust driver of the scenarios that all SDKs run. `tests/scenarios/README.md` describes its protocol.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    error::Error,
    fmt, io,
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use mysql_async::prelude::Queryable;
use parking_lot::Mutex;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use verdict_client::{
    AtomicError, BeginOnce, BranchId, BranchNumber, CallError, Options, Outcome, Reason, ResourceName, Retries,
    SagaOutcome, SagaResults, SagaStep, StepOutput, Transaction, Verdict, WatchEvent, WatchQuery, Xid, with_causes,
};
use verdict_participant::{
    Done, ParticipantOptions, Participants, Reservation, ResourceManager, StepCall, StepError,
    mysql::{self, Mysql},
    postgres::{self, Postgres, deadpool_postgres::Transaction as Local, table, tokio_postgres::Error as SqlError},
    sqlite::{BranchTable, Handler, StepHandler, Steps, TableOptions},
};

type Fallible<T> = Result<T, Box<dyn Error>>;
type WorkError = Box<dyn Error + Send + Sync>;

/// Keeps the pool of a database open.
type OpenPool = Box<dyn Send + Sync>;

const STEP_NUMBERS: RangeInclusive<BranchNumber> = 1..=64;

#[derive(Deserialize)]
struct Settings {
    nodes: Vec<String>,
}

#[derive(Deserialize)]
#[serde(tag = "do", rename_all = "lowercase")]
enum Request {
    Serve { json: String, bytes: String },
    Measure { json: String, database: String },
    Saga { key: String, steps: Vec<Step> },
    Wait { key: String, steps: Vec<Step> },
    Watch { xid: String },
    Get,
    Stream,
    Atomic { key: String, steps: Vec<Step>, rollback: Option<bool> },
    Transfer { key: Option<String>, work: Vec<Work> },
    Commit,
    Drop,
    Retry(Retry),
}

#[derive(Deserialize)]
struct Retry {
    key: Option<String>,
    work: Vec<Work>,
    attempts: u32,
    timeout_ms: u64,
    total_timeout_ms: u64,
    throws: bool,
}

#[derive(Deserialize)]
struct Work {
    resource: String,
    url: String,
    sql: String,
    #[serde(default)]
    serializable: bool,
    #[serde(default)]
    keeps_pool: bool,
}

impl Work {
    fn url_with(&self, parameter: &str) -> String {
        format!("{}{}{parameter}", self.url, if self.url.contains('?') { '&' } else { '?' })
    }

    async fn open_postgres(&self, verdict: &Verdict, resource: ResourceName) -> Result<Postgres, WorkError> {
        static KEPT: Mutex<BTreeMap<String, Postgres>> = Mutex::new(BTreeMap::new());
        if let Some(kept) = KEPT.lock().get(&self.url) {
            return Ok(kept.clone());
        }
        let pool = postgres::pool(&self.url_with("sslmode=disable"), 2)?;
        let database = Postgres::open(verdict, resource, pool).await?;
        if self.keeps_pool {
            KEPT.lock().insert(self.url.clone(), database.clone());
        }
        Ok(database)
    }

    async fn run(&self, verdict: &Verdict, transaction: &mut Transaction, sql: String) -> Result<OpenPool, WorkError> {
        let resource = ResourceName::try_from(self.resource.as_str())?;
        if self.url.starts_with("postgres") {
            let database = self.open_postgres(verdict, resource).await?;
            let session = database.enlist(transaction).await?;
            let connection = session.connection().await?;
            if self.serializable {
                connection.batch_execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE").await?;
            }
            connection.batch_execute(&sql).await?;
            Ok(Box::new(database))
        } else {
            // The server's Unix socket would bypass the proxy.
            let pool = mysql::pool(&self.url_with("ssl-mode=DISABLED"), 2)?;
            let database = Mysql::open(verdict, resource, pool).await?;
            let session = database.enlist(transaction).await?;
            session.connection().await?.query_drop(sql).await?;
            Ok(Box::new(database))
        }
    }
}

#[derive(Debug)]
struct OwnError;

impl fmt::Display for OwnError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("returned by the scenario")
    }
}

impl Error for OwnError {}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Step {
    resource: String,
    kind: String,
    after: Option<Vec<BranchNumber>>,
    tag: String,
    sleep_ms: u64,
    letters: usize,
    refuse: Option<String>,
    retryable: bool,
    fail_once: bool,
    value: Option<Value>,
    bytes: Vec<u8>,
}

#[derive(Default)]
struct JsonSteps {
    failed: BTreeSet<String>,
}

impl StepHandler for JsonSteps {
    type Input = Step;

    fn run(&mut self, _: &Connection, call: &StepCall<Step>) -> Result<Done, StepError<rusqlite::Error>> {
        let step = &call.input;
        thread::sleep(Duration::from_millis(step.sleep_ms));
        report_call("run", call, &by_step(|number| call.result::<Value>(number)));
        if let Some(code) = &step.refuse {
            return Err(StepError::Refused(Reason::refused("refused by the scenario", code.as_str(), step.retryable)));
        }
        if step.fail_once && self.failed.insert(call.key()) {
            return Err(StepError::Unavailable("failed by the scenario".to_owned()));
        }
        if step.letters > 0 {
            return Ok(Done::with(&"x".repeat(step.letters)));
        }
        Ok(step.value.as_ref().map_or_else(Done::nothing, Done::with))
    }

    fn undo(&mut self, _: &Connection, call: &StepCall<Step>) -> rusqlite::Result<()> {
        let own = by_step(|number| call.own_result::<Value>().filter(|_| number == call.branch.number));
        report_call("undo", call, &own);
        Ok(())
    }
}

struct ByteSteps;

impl Handler for ByteSteps {
    fn reserve(&mut self, _: &Connection, _: BranchId, payload: &[u8]) -> rusqlite::Result<Reservation> {
        let step: Step = serde_json::from_slice(payload).expect("this program has written the payload");
        Ok(Reservation::Done(StepOutput { result: step.bytes, no_confirm: true }))
    }

    fn confirm(&mut self, _: &Connection, _: BranchId, _: &[u8]) -> rusqlite::Result<()> {
        Ok(())
    }

    fn cancel(&mut self, _: &Connection, _: BranchId, _: &[u8]) -> rusqlite::Result<()> {
        Ok(())
    }
}

struct EmptySteps;

#[tonic::async_trait]
impl table::Handler for EmptySteps {
    async fn reserve(&self, _: &Local<'_>, _: BranchId, _: &[u8]) -> Result<Reservation, SqlError> {
        Ok(Reservation::Done(StepOutput { result: Default::default(), no_confirm: true }))
    }

    async fn confirm(&self, _: &Local<'_>, _: BranchId, _: &[u8]) -> Result<(), SqlError> {
        Ok(())
    }

    async fn cancel(&self, _: &Local<'_>, _: BranchId, _: &[u8]) -> Result<(), SqlError> {
        Ok(())
    }
}

struct Application {
    verdict: Verdict,
    participants: Option<Participants>,
    last_saga: Option<Xid>,
    transfer: Option<Transaction>,
    transfer_pools: Vec<OpenPool>,
}

impl Application {
    async fn answer(&mut self, request: Request) -> Fallible<Value> {
        match request {
            Request::Serve { json, bytes } => {
                let tables = [open_table(json, Steps(JsonSteps::default()))?, open_table(bytes, ByteSteps)?];
                let participants = Participants::start(tables, self.verdict.clone(), ParticipantOptions::default());
                self.participants.insert(participants).attach();
                Ok(json!({}))
            }
            Request::Measure { json, database } => {
                let table = table::BranchTable::open(postgres::pool(&database, 1)?, EmptySteps, Default::default());
                let tables = [(json.try_into()?, Arc::new(table.await?) as Arc<dyn ResourceManager>)];
                let participants = Participants::start(tables, self.verdict.clone(), ParticipantOptions::default());
                self.participants.insert(participants).attach();
                Ok(json!({}))
            }
            Request::Saga { key, steps } => self.run_saga(key, &steps, false).await,
            Request::Wait { key, steps } => self.run_saga(key, &steps, true).await,
            Request::Watch { xid } => {
                let (xid, outcome) = (Some(Xid::parse(&xid)?), Some(Outcome::Committed));
                let mut watch = self.verdict.watch(WatchQuery { xid, outcome, ..WatchQuery::default() });
                watch.next().await?;
                println!("{{}}");
                while !matches!(watch.next().await?, WatchEvent::Transition(_)) {}
                Ok(describe_decision(Outcome::Committed, None))
            }
            Request::Stream => Ok(
                json!({ "status": format!("{:?}", self.participants.as_ref().and_then(Participants::stream_status)) }),
            ),
            Request::Get => {
                let xid = self.last_saga.ok_or("no saga has run")?;
                Ok(describe_results(&self.verdict.results(xid).await?))
            }
            Request::Atomic { key, steps, rollback } => self.run_transaction(key, &steps, rollback == Some(true)).await,
            Request::Transfer { key, work } => self.begin_transfer(key, work).await,
            Request::Commit => {
                let decision = self.transfer.as_ref().ok_or("no transfer has begun")?.commit().await?;
                Ok(describe_decision(decision.outcome, decision.reason))
            }
            Request::Drop => {
                self.transfer = None;
                Ok(json!({}))
            }
            Request::Retry(request) => Ok(self.retry(&request).await),
        }
    }

    async fn retry(&self, request: &Retry) -> Value {
        let mut retries = Retries::default().attempts(request.attempts);
        if request.timeout_ms > 0 {
            retries = retries.timeout(Duration::from_millis(request.timeout_ms));
        }
        if request.total_timeout_ms > 0 {
            retries = retries.total_timeout(Duration::from_millis(request.total_timeout_ms));
        }
        let attempts = AtomicU32::new(0);
        let attempt = async |transaction: &mut Transaction| {
            let number = attempts.fetch_add(1, Relaxed) + 1;
            for work in &request.work {
                work.run(&self.verdict, transaction, work.sql.replace("{attempt}", &number.to_string())).await?;
            }
            if request.throws { Err(OwnError.into()) } else { Ok(()) }
        };
        let result = match &request.key {
            Some(key) => self.verdict.retrying_once(key, retries, attempt).await,
            None => self.verdict.retrying_with(retries, attempt).await,
        };
        let end = match &result {
            Ok(()) => "committed",
            Err(AtomicError::Work(error)) if error.is::<OwnError>() => "own error",
            Err(AtomicError::Existing(_)) => "existing",
            Err(_) => "failed",
        };
        json!({ "end": end, "attempts": attempts.into_inner(), "text": result.err().map(|error| with_causes(&error)) })
    }

    async fn run_saga(&mut self, key: String, steps: &[Step], waits: bool) -> Fallible<Value> {
        let mut saga = self.verdict.saga(key);
        for step in steps {
            let mut planned = SagaStep::new(step.resource.as_str(), step);
            if let Some(after) = &step.after {
                planned = planned.after(after.iter().copied());
            }
            match step.kind.as_str() {
                "pivot" => saga.pivot(planned)?,
                "retriable" => saga.retriable(planned)?,
                _ => saga.step(planned)?,
            };
        }
        self.last_saga = Some(saga.xid());
        let outcome = if waits { saga.start().await?.end().await? } else { saga.run_to_end().await? };
        Ok(match outcome {
            SagaOutcome::Committed(results) => {
                let mut reply = describe_results(&results);
                reply["outcome"] = json!("COMMITTED");
                reply
            }
            SagaOutcome::Aborted(reason) => describe_decision(Outcome::Aborted, Some(reason)),
        })
    }

    async fn run_transaction(&self, key: String, steps: &[Step], rollback: bool) -> Fallible<Value> {
        let BeginOnce::Started(mut transaction) = self.verdict.begin_once(key, Duration::ZERO).await? else {
            return Ok(json!({ "error": "EXISTING" }));
        };
        for step in steps {
            transaction.add(ResourceName::try_from(step.resource.as_str())?, serde_json::to_vec(step)?.into())?;
        }
        let decision = if rollback { transaction.rollback("not wanted").await? } else { transaction.commit().await? };
        Ok(describe_decision(decision.outcome, decision.reason))
    }

    async fn begin_transfer(&mut self, key: Option<String>, work: Vec<Work>) -> Fallible<Value> {
        let begun = match key {
            Some(key) => self.verdict.begin_once(key, Duration::ZERO).await?,
            None => BeginOnce::Started(self.verdict.transaction()),
        };
        let BeginOnce::Started(transfer) = begun else { return Ok(json!({ "error": "EXISTING" })) };
        let transfer = self.transfer.insert(transfer);
        self.transfer_pools.clear();
        for work in work {
            let pool = work.run(&self.verdict, transfer, work.sql.clone()).await;
            self.transfer_pools.push(pool.map_err(|error| error as Box<dyn Error>)?);
        }
        Ok(json!({ "xid": transfer.xid().to_string() }))
    }
}

fn open_table(name: String, handler: impl Handler) -> Fallible<(ResourceName, Arc<dyn ResourceManager>)> {
    let table = BranchTable::open(format!("{name}.db"), handler, TableOptions::default())?;
    let manager: Arc<dyn ResourceManager> = Arc::new(table);
    Ok((ResourceName::try_from(name)?, manager))
}

fn by_step(read: impl Fn(BranchNumber) -> Option<Value>) -> Map<String, Value> {
    STEP_NUMBERS.filter_map(|number| Some((number.to_string(), read(number)?))).collect()
}

fn report_call(verb: &str, call: &StepCall<Step>, seen: &Map<String, Value>) {
    let name = format!("{verb} {}", call.branch.number);
    println!("{}", json!({ "call": name, "tag": call.input.tag, "seen": seen }));
}

fn describe_results(results: &SagaResults) -> Value {
    let value = |number| results.get::<Value>(number).unwrap_or_else(|_| json!("not JSON"));
    let values = by_step(|number| results.raw(number).map(|_| value(number)));
    let raw = by_step(|number| results.raw(number).map(|bytes| json!(bytes)));
    json!({ "results": values, "raw": raw, "dropped": results.are_dropped() })
}

fn describe_decision(outcome: Outcome, reason: Option<Reason>) -> Value {
    let outcome = outcome.to_string();
    let Some(Reason { code, text, source_code, retryable }) = reason else { return json!({ "outcome": outcome }) };
    let code = code.to_string();
    json!({ "outcome": outcome, "code": code, "source_code": source_code, "reason": text, "retryable": retryable })
}

#[tokio::main]
async fn main() -> Fallible<()> {
    let settings: Settings = serde_json::from_str(&env::args().nth(1).ok_or("expected the settings, as JSON")?)?;
    let verdict = Verdict::new(Options::new(settings.nodes))?;
    let mut application =
        Application { verdict, participants: None, last_saga: None, transfer: None, transfer_pools: Vec::new() };
    // This blocks only the main thread. The participants run on the runtime's workers.
    for line in io::stdin().lines() {
        let reply = match application.answer(serde_json::from_str(&line?)?).await {
            Ok(reply) => reply,
            Err(error) => {
                let code = error.downcast::<CallError>()?.code();
                json!({ "error": code.map_or_else(|| "UNKNOWN".to_owned(), |code| code.to_string()) })
            }
        };
        println!("{reply}");
    }
    Ok(())
}
