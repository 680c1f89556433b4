//! The Rust driver of the differential check. `tests/scenarios/differential/README.md` describes its protocol.

use std::{collections::BTreeMap, env, error::Error, io, time::Duration};

use futures_util::{StreamExt as _, TryStreamExt as _, future::ready};
use mysql_async::{Conn, OptsBuilder, PoolConstraints, PoolOpts, TxOpts, prelude::Queryable};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_postgres::{Client, SimpleQueryMessage};
use verdict_client::{CallError, Options, Outcome, Transaction, Verdict, with_causes};
use verdict_participant::{
    mysql::Mysql,
    postgres::{self, Postgres, deadpool_postgres},
};

type Fallible<T> = Result<T, Box<dyn Error>>;

#[derive(Deserialize)]
struct Settings {
    nodes: Vec<String>,
}

#[derive(Deserialize)]
#[serde(tag = "do", rename_all = "lowercase")]
enum Request {
    Stacks,
    Run(Box<Run>),
}

#[derive(Deserialize)]
struct Run {
    database: Database,
    second: Option<Second>,
    setup: Setup,
    steps: Vec<Step>,
    end: String,
    afterwards: Vec<Use>,
}

#[derive(Deserialize)]
struct Database {
    kind: String,
    url: String,
    resource: String,
}

#[derive(Deserialize)]
struct Second {
    resource: String,
    url: String,
    sql: String,
    is_first: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Setup {
    isolation: Option<Setting>,
    read_only: Option<Setting>,
}

#[derive(Deserialize)]
struct Setting {
    way: String,
    level: Option<String>,
}

#[derive(Deserialize)]
struct Step {
    #[serde(rename = "do")]
    kind: String,
    text: String,
    #[serde(default)]
    ignore: bool,
}

#[derive(Deserialize)]
struct Use {
    begin: bool,
    steps: Vec<Step>,
    end: String,
}

impl Setup {
    fn level(&self) -> Option<&str> {
        self.isolation.as_ref()?.level.as_deref()
    }

    fn is_read_only(&self, way: &str) -> bool {
        self.read_only.as_ref().is_some_and(|setting| setting.way == way)
    }
}

/// A connection of either driver.
trait Connection {
    async fn rows(&mut self, sql: &str) -> Fallible<Vec<String>>;

    /// Drops the stream after `limit` rows.
    async fn stream(&mut self, sql: &str, limit: usize) -> Fallible<Vec<String>>;
}

impl Connection for &Client {
    async fn rows(&mut self, sql: &str) -> Fallible<Vec<String>> {
        let first = |message| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        };
        Ok(self.simple_query(sql).await?.into_iter().filter_map(first).collect())
    }

    async fn stream(&mut self, sql: &str, limit: usize) -> Fallible<Vec<String>> {
        let rows = self.query_raw(sql, [0; 0]).await?.take(limit);
        Ok(rows.and_then(|row| ready(row.try_get(0).map(|n: i32| n.to_string()))).try_collect().await?)
    }
}

struct MysqlConnection<'a, Q>(&'a mut Q);

impl<Q: Queryable> Connection for MysqlConnection<'_, Q> {
    async fn rows(&mut self, sql: &str) -> Fallible<Vec<String>> {
        Ok(self.0.query(sql).await?)
    }

    async fn stream(&mut self, sql: &str, limit: usize) -> Fallible<Vec<String>> {
        let rows = self.0.query_stream::<mysql_async::Row, _>(sql).await?.take(limit);
        Ok(rows.map_ok(|row| row.get(0).unwrap_or_default()).try_collect().await?)
    }
}

#[derive(Clone)]
enum Pool {
    Postgres(deadpool_postgres::Pool),
    Mysql(mysql_async::Pool),
}

impl Pool {
    fn new(Database { kind, url, .. }: &Database, setup: &Setup) -> Fallible<Self> {
        if kind == "postgres" {
            let level = setup.level().unwrap_or("READ COMMITTED").replace(' ', "%5C%20");
            let read_only = setup.is_read_only("pool");
            let options =
                format!("-cdefault_transaction_isolation={level}%20-cdefault_transaction_read_only={read_only}");
            return Ok(Self::Postgres(postgres::pool(&format!("{url}?options={options}"), 1)?));
        }
        let level = setup.level().map(|level| format!("SET SESSION TRANSACTION ISOLATION LEVEL {level}"));
        let read_only = setup.is_read_only("pool").then(|| "SET SESSION TRANSACTION READ ONLY".to_owned());
        let one = PoolOpts::new().with_constraints(PoolConstraints::new(1, 1).ok_or("no constraints")?);
        let options = OptsBuilder::from_opts(mysql_async::Opts::from_url(url)?).prefer_socket(false).pool_opts(one);
        Ok(Self::Mysql(mysql_async::Pool::new(options.setup(level.into_iter().chain(read_only).collect()))))
    }

    async fn rows(&self, sql: &str) -> Fallible<Vec<String>> {
        match self {
            Self::Postgres(pool) => (&**pool.get().await? as &Client).rows(sql).await,
            Self::Mysql(pool) => MysqlConnection(&mut pool.get_conn().await?).rows(sql).await,
        }
    }
}

/// Runs steps, and records what they see.
struct Player {
    outside: Pool,
    saw: Vec<Value>,
}

impl Player {
    async fn play(&mut self, mut connection: impl Connection, steps: &[Step]) -> Fallible<()> {
        for Step { kind, text, ignore } in steps {
            let rows = match kind.as_str() {
                "outside" => self.outside.rows(text).await,
                "stream" => connection.stream(text, usize::MAX).await,
                "half_stream" => connection.stream(text, 1).await,
                "cancel" => {
                    timeout(Duration::from_millis(20), connection.rows(text)).await?.and(Err("too fast".into()))
                }
                _ => connection.rows(text).await,
            };
            match rows {
                Ok(rows) if text.starts_with("SELECT") => self.saw.push(json!(rows)),
                Ok(_) => {}
                Err(_) if *ignore => self.saw.push(json!("error")),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// A transaction that is dropped rolls back.
    async fn play_locally(&mut self, pool: &Pool, steps: &[Step], end: &str, read_only: bool) -> Fallible<()> {
        match pool {
            Pool::Postgres(pool) => {
                let mut client = pool.get().await?;
                let transaction = client.transaction().await?;
                self.play(transaction.client(), steps).await?;
                match end {
                    "commit" => transaction.commit().await?,
                    "rollback" => transaction.rollback().await?,
                    _ => {}
                }
            }
            Pool::Mysql(pool) => {
                let mut options = TxOpts::new();
                options.with_readonly(read_only.then_some(true));
                let mut transaction = pool.start_transaction(options).await?;
                self.play(MysqlConnection(&mut transaction), steps).await?;
                match end {
                    "commit" => transaction.commit().await?,
                    "rollback" => transaction.rollback().await?,
                    _ => {}
                }
            }
        }
        Ok(())
    }

    async fn play_afterwards(&mut self, pool: &Pool, Use { begin, steps, end }: &Use) -> Fallible<()> {
        match pool {
            _ if *begin => self.play_locally(pool, steps, end, false).await,
            Pool::Postgres(pool) => self.play(&**pool.get().await? as &Client, steps).await,
            Pool::Mysql(pool) => self.play(MysqlConnection::<Conn>(&mut pool.get_conn().await?), steps).await,
        }
    }
}

#[derive(Clone)]
enum Resource {
    Postgres(Postgres),
    Mysql(Mysql),
}

struct Driver {
    verdict: Verdict,
    pools: BTreeMap<String, Pool>,
    resources: BTreeMap<String, Resource>,
}

impl Driver {
    /// Returns the pool with its key.
    fn pool(&mut self, purpose: &str, database: &Database, setup: &Setup) -> Fallible<(String, Pool)> {
        let key = format!("{purpose} {} {:?} {}", database.url, setup.level(), setup.is_read_only("pool"));
        if !self.pools.contains_key(&key) {
            self.pools.insert(key.clone(), Pool::new(database, setup)?);
        }
        Ok((key.clone(), self.pools[&key].clone()))
    }

    async fn resource(&mut self, database: &Database, setup: &Setup) -> Fallible<Resource> {
        let (key, pool) = self.pool("work", database, setup)?;
        let (key, name) = (format!("{key} {}", database.resource), database.resource.as_str().try_into()?);
        if !self.resources.contains_key(&key) {
            let resource = match pool {
                Pool::Postgres(pool) => Resource::Postgres(Postgres::open(&self.verdict, name, pool).await?),
                Pool::Mysql(pool) => Resource::Mysql(Mysql::open(&self.verdict, name, pool).await?),
            };
            self.resources.insert(key.clone(), resource);
        }
        Ok(self.resources[&key].clone())
    }

    async fn work_in_second(&mut self, transaction: &mut Transaction, second: &Second) -> Fallible<()> {
        let url = format!("{}?sslmode=disable", second.url);
        let key = format!("second {url}");
        if !self.resources.contains_key(&key) {
            let (name, pool) = (second.resource.as_str().try_into()?, postgres::pool(&url, 1)?);
            self.resources.insert(key.clone(), Resource::Postgres(Postgres::open(&self.verdict, name, pool).await?));
        }
        let Resource::Postgres(resource) = &self.resources[&key] else { return Err("not PostgreSQL".into()) };
        Ok(resource.enlist(transaction).await?.connection().await?.batch_execute(&second.sql).await?)
    }

    async fn work(&mut self, transaction: &mut Transaction, run: &Run, player: &mut Player) -> Fallible<()> {
        if let Some(second) = run.second.as_ref().filter(|second| second.is_first) {
            self.work_in_second(transaction, second).await?;
        }
        match self.resource(&run.database, &run.setup).await? {
            Resource::Postgres(resource) => {
                let session = resource.enlist(transaction).await?;
                player.play(&*session.connection().await?, &run.steps).await?;
            }
            Resource::Mysql(resource) => {
                let session = match run.setup.is_read_only("transaction") {
                    true => resource.enlist_read_only(transaction).await?,
                    false => resource.enlist(transaction).await?,
                };
                player.play(MysqlConnection::<Conn>(&mut *session.connection().await?), &run.steps).await?;
            }
        }
        if let Some(second) = run.second.as_ref().filter(|second| !second.is_first) {
            self.work_in_second(transaction, second).await?;
        }
        Ok(())
    }

    /// Returns the outcome and the error.
    async fn run_branch(&mut self, run: &Run, player: &mut Player) -> (&'static str, String) {
        let mut transaction = self.verdict.transaction();
        let error = self.work(&mut transaction, run, player).await.err().map(|error| with_causes(&*error));
        let decision = match &error {
            None if run.end == "commit" => transaction.commit().await,
            _ => transaction.rollback("not wanted").await,
        };
        match decision {
            Ok(decision) if decision.outcome == Outcome::Committed => ("committed", String::new()),
            Ok(decision) => ("rolled back", format!("{} {:?}", error.unwrap_or_default(), decision.reason)),
            Err(error @ CallError::Refused { .. }) => ("rolled back", with_causes(&error)),
            Err(error) => ("unknown", with_causes(&error)),
        }
    }

    async fn run(&mut self, run: &Run) -> Fallible<Value> {
        let (_, pool) = self.pool("work", &run.database, &run.setup)?;
        let (_, outside) = self.pool("outside", &run.database, &Setup::default())?;
        let mut player = Player { outside, saw: Vec::new() };
        let (outcome, error) = if run.second.is_some() {
            self.run_branch(run, &mut player).await
        } else {
            match player.play_locally(&pool, &run.steps, &run.end, run.setup.is_read_only("transaction")).await {
                Ok(()) if run.end == "commit" => ("committed", String::new()),
                result => ("rolled back", result.err().map(|error| with_causes(&*error)).unwrap_or_default()),
            }
        };
        let saw = std::mem::take(&mut player.saw);
        for next in &run.afterwards {
            if player.play_afterwards(&pool, next).await.is_err() {
                player.saw.push(json!("error"));
            }
        }
        Ok(json!({ "outcome": outcome, "error": error, "saw": saw, "afterwards": player.saw }))
    }
}

#[tokio::main(flavor = "multi_thread", worker_threads = 1)]
async fn main() -> Fallible<()> {
    let settings: Settings = serde_json::from_str(&env::args().nth(1).ok_or("the settings are missing")?)?;
    let verdict = Verdict::new(Options::new(settings.nodes))?;
    let mut driver = Driver { verdict, pools: BTreeMap::new(), resources: BTreeMap::new() };
    for line in io::stdin().lines() {
        let reply = match serde_json::from_str(&line?)? {
            Request::Stacks => json!({
                "tokio-postgres": {
                    "databases": ["postgres"], "steps": ["cancel", "stream", "half_stream"], "flags": ["guard"],
                    "isolation": ["pool"], "read_only": ["pool"],
                },
                "mysql_async": {
                    "databases": ["mariadb", "mysql"], "steps": ["cancel", "stream", "half_stream"],
                    "isolation": ["pool"], "read_only": ["pool", "transaction"],
                },
            }),
            Request::Run(run) => driver.run(&run).await?,
        };
        println!("{reply}");
    }
    Ok(())
}
