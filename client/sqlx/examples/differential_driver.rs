//! The sqlx driver of the differential check. `tests/scenarios/differential/README.md` describes its protocol.

use std::{collections::BTreeMap, env, error::Error, io, mem, time::Duration};

use futures_util::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use serde_json::{Value, json};
use sqlx::{
    AssertSqlSafe, Connection as _, Database, Executor as _, MySql, Pool, Postgres, Row as _, pool::PoolOptions,
};
use tokio::time::timeout;
use verdict_client::{CallError, Options, Outcome, Transaction, Verdict, with_causes};
use verdict_sqlx::{MySqlResource, PgResource};

type Fallible<T> = Result<T, Box<dyn Error>>;
type Texts<'a> = BoxStream<'a, sqlx::Result<Option<String>>>;

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

trait Stack: Database {
    const SET_SESSION: &str;

    /// The first column of each row.
    fn fetch<'a>(connection: &'a mut Self::Connection, sql: &str) -> Texts<'a>;

    async fn play_in_branch(
        verdict: &Verdict,
        tx: &mut Transaction,
        run: &Value,
        player: &mut Player<Self>,
    ) -> Fallible<()>;
}

impl Stack for Postgres {
    const SET_SESSION: &str = "SET SESSION CHARACTERISTICS AS TRANSACTION";

    fn fetch<'a>(connection: &'a mut Self::Connection, sql: &str) -> Texts<'a> {
        connection.fetch(AssertSqlSafe(sql.to_owned())).map(|row| row?.try_get_unchecked(0)).boxed()
    }

    async fn play_in_branch(
        verdict: &Verdict,
        tx: &mut Transaction,
        run: &Value,
        player: &mut Player<Self>,
    ) -> Fallible<()> {
        let name = text(&run["database"]["resource"]).try_into()?;
        let resource = PgResource::open(verdict, name, player.pool.clone()).await?;
        player.play(&mut *resource.enlist(tx).await?.connection().await?, run).await
    }
}

impl Stack for MySql {
    const SET_SESSION: &str = "SET SESSION TRANSACTION";

    fn fetch<'a>(connection: &'a mut Self::Connection, sql: &str) -> Texts<'a> {
        connection.fetch(AssertSqlSafe(sql.to_owned())).map(|row| row?.try_get_unchecked(0)).boxed()
    }

    async fn play_in_branch(
        verdict: &Verdict,
        tx: &mut Transaction,
        run: &Value,
        player: &mut Player<Self>,
    ) -> Fallible<()> {
        let name = text(&run["database"]["resource"]).try_into()?;
        let resource = MySqlResource::open(verdict, name, player.pool.clone()).await?;
        let session = if is_read_only(run, "transaction") {
            resource.enlist_read_only(tx).await?
        } else {
            resource.enlist(tx).await?
        };
        player.play(&mut *session.connection().await?, run).await
    }
}

fn is_read_only(run: &Value, way: &str) -> bool {
    run["setup"]["read_only"]["way"] == way
}

fn pool<DB: Stack>(url: &str, settings: Vec<String>) -> sqlx::Result<Pool<DB>> {
    let options = PoolOptions::<DB>::new().max_connections(1).after_connect(move |connection, _| {
        let settings = settings.clone();
        Box::pin(async move {
            for setting in settings {
                DB::fetch(connection, &format!("{} {setting}", DB::SET_SESSION)).try_next().await?;
            }
            Ok(())
        })
    });
    options.connect_lazy(url)
}

/// Runs steps, and records what they see.
struct Player<DB: Stack> {
    pool: Pool<DB>,
    outside: Pool<DB>,
    saw: Vec<Value>,
}

impl<DB: Stack> Player<DB> {
    async fn play(&mut self, connection: &mut DB::Connection, block: &Value) -> Fallible<()> {
        for step in list(&block["steps"]) {
            match Box::pin(self.play_step(connection, step)).await {
                Ok(rows) if text(&step["text"]).starts_with("SELECT") => self.saw.push(json!(rows)),
                Ok(_) => {}
                Err(_) if step["ignore"] == true || step["do"] == "nested" => self.saw.push(json!("error")),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn play_step(&mut self, connection: &mut DB::Connection, step: &Value) -> Fallible<Vec<Option<String>>> {
        let sql = text(&step["text"]);
        match text(&step["do"]) {
            "outside" => Ok(DB::fetch(&mut *self.outside.acquire().await?, sql).try_collect().await?),
            "half_stream" => Ok(DB::fetch(connection, sql).take(1).try_collect().await?),
            "cancel" => {
                timeout(Duration::from_millis(20), DB::fetch(connection, sql).try_next()).await??;
                Err("too fast".into())
            }
            "nested" => {
                let mut nested = connection.begin().await?;
                self.play(&mut nested, step).await?;
                if step["fail"] == true {
                    return Err("not wanted".into());
                }
                nested.commit().await?;
                Ok(Vec::new())
            }
            _ => Ok(DB::fetch(connection, sql).try_collect().await?),
        }
    }

    /// A transaction that is dropped rolls back.
    async fn play_locally(&mut self, block: &Value) -> Fallible<()> {
        if block["begin"] == false {
            return self.play(&mut *self.pool.acquire().await?, block).await;
        }
        let begin = if is_read_only(block, "transaction") { "START TRANSACTION READ ONLY" } else { "BEGIN" };
        let mut transaction = self.pool.begin_with(begin).await?;
        self.play(&mut transaction, block).await?;
        match text(&block["end"]) {
            "commit" => Ok(transaction.commit().await?),
            "rollback" => Ok(transaction.rollback().await?),
            _ => Ok(()),
        }
    }
}

struct Driver {
    verdict: Verdict,
    seconds: BTreeMap<String, PgResource>,
}

impl Driver {
    async fn work_in_second(&mut self, tx: &mut Transaction, second: &Value) -> Fallible<()> {
        let url = format!("{}?sslmode=disable", text(&second["url"]));
        if !self.seconds.contains_key(&url) {
            let (name, pool) = (text(&second["resource"]).try_into()?, pool(&url, Vec::new())?);
            self.seconds.insert(url.clone(), PgResource::open(&self.verdict, name, pool).await?);
        }
        let session = self.seconds[&url].enlist(tx).await?;
        session.connection().await?.execute(AssertSqlSafe(text(&second["sql"]))).await?;
        Ok(())
    }

    async fn work<DB: Stack>(&mut self, tx: &mut Transaction, run: &Value, player: &mut Player<DB>) -> Fallible<()> {
        if run["second"]["is_first"] == true {
            self.work_in_second(tx, &run["second"]).await?;
            return DB::play_in_branch(&self.verdict, tx, run, player).await;
        }
        DB::play_in_branch(&self.verdict, tx, run, player).await?;
        self.work_in_second(tx, &run["second"]).await
    }

    /// Returns the outcome and the error.
    async fn run_branch<DB: Stack>(&mut self, run: &Value, player: &mut Player<DB>) -> (&'static str, String) {
        let mut tx = self.verdict.transaction();
        let error = self.work(&mut tx, run, player).await.err().map(|error| with_causes(&*error));
        let decision = match &error {
            None if run["end"] == "commit" => tx.commit().await,
            _ => tx.rollback("not wanted").await,
        };
        match decision {
            Ok(decision) if decision.outcome == Outcome::Committed => ("committed", String::new()),
            Ok(decision) => ("rolled back", format!("{} {:?}", error.unwrap_or_default(), decision.reason)),
            Err(error @ CallError::Refused { .. }) => ("rolled back", with_causes(&error)),
            Err(error) => ("unknown", with_causes(&error)),
        }
    }

    async fn run<DB: Stack>(&mut self, run: &Value) -> Fallible<Value> {
        let level = run["setup"]["isolation"]["level"].as_str().map(|level| format!("ISOLATION LEVEL {level}"));
        let settings = level.into_iter().chain(is_read_only(run, "pool").then(|| "READ ONLY".to_owned())).collect();
        let url = text(&run["database"]["url"]);
        let mut player = Player::<DB> { pool: pool(url, settings)?, outside: pool(url, Vec::new())?, saw: Vec::new() };
        let (outcome, error) = if run["second"].is_null() {
            match player.play_locally(run).await {
                Ok(()) if run["end"] == "commit" => ("committed", String::new()),
                result => ("rolled back", result.err().map(|error| with_causes(&*error)).unwrap_or_default()),
            }
        } else {
            self.run_branch(run, &mut player).await
        };
        let saw = mem::take(&mut player.saw);
        for next in list(&run["afterwards"]) {
            if player.play_locally(next).await.is_err() {
                player.saw.push(json!("error"));
            }
        }
        tokio::join!(player.pool.close(), player.outside.close());
        Ok(json!({ "outcome": outcome, "error": error, "saw": saw, "afterwards": player.saw }))
    }
}

#[tokio::main(flavor = "multi_thread", worker_threads = 1)]
async fn main() -> Fallible<()> {
    let settings: Value = serde_json::from_str(&env::args().nth(1).ok_or("the settings are missing")?)?;
    let verdict = Verdict::new(Options::new(list(&settings["nodes"]).iter().map(text)))?;
    let mut driver = Driver { verdict, seconds: BTreeMap::new() };
    let steps = ["nested", "cancel", "stream", "half_stream"];
    for line in io::stdin().lines() {
        let request: Value = serde_json::from_str(&line?)?;
        let reply = match text(&request["stack"]) {
            "sqlx-postgres" => driver.run::<Postgres>(&request).await?,
            "sqlx-mysql" => driver.run::<MySql>(&request).await?,
            _ => json!({
                "sqlx-postgres": {
                    "databases": ["postgres"], "steps": steps, "flags": ["guard"],
                    "isolation": ["pool"], "read_only": ["pool"],
                },
                "sqlx-mysql": {
                    "databases": ["mariadb", "mysql"], "steps": steps,
                    "isolation": ["pool"], "read_only": ["pool", "transaction"],
                },
            }),
        };
        println!("{reply}");
    }
    Ok(())
}
