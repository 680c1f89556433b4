//! Closed load of transfers from PostgreSQL to MariaDB. Prints one line of JSON, like `verdict bench`.

use std::{
    error::Error,
    sync::Arc,
    time::{Duration, Instant},
};

use clap::Parser;
use verdict_client::{Outcome, Verdict};
use verdict_participant::{
    mysql::{self, Mysql, mysql_async, mysql_async::prelude::Queryable as _},
    postgres::{self, Postgres, deadpool_postgres},
};

type Fallible<T> = Result<T, Box<dyn Error + Send + Sync>>;

const DEBIT: &str = "UPDATE account SET balance = balance - 1 WHERE id = $1";
const CREDIT: &str = "UPDATE account SET balance = balance + 1 WHERE id = ?";

#[derive(Parser)]
struct Options {
    /// If it is empty, the drivers commit in two phases by themselves.
    #[arg(long)]
    nodes: String,
    #[arg(long)]
    postgres: String,
    #[arg(long)]
    mariadb: String,
    #[arg(long)]
    clients: u16,
    #[arg(long)]
    without_names: bool,
    #[arg(long, value_parser = seconds)]
    warm_up: Duration,
    #[arg(long, value_parser = seconds)]
    duration: Duration,
}

fn seconds(text: &str) -> Fallible<Duration> {
    Ok(Duration::from_secs(text.trim_end_matches('s').parse()?))
}

async fn with_drivers((bank, shop): &(deadpool_postgres::Pool, mysql_async::Pool), account: i32) -> Fallible<()> {
    let (name, bank, mut shop) = (format!("'transfer-{account}'"), bank.get().await?, shop.get_conn().await?);
    bank.batch_execute("BEGIN").await?;
    bank.execute(DEBIT, &[&account]).await?;
    shop.query_drop(format!("XA START {name}")).await?;
    shop.exec_drop(CREDIT, (account,)).await?;
    for (in_bank, in_shop) in [
        (format!("PREPARE TRANSACTION {name}"), format!("XA END {name}; XA PREPARE {name}")),
        (format!("COMMIT PREPARED {name}"), format!("XA COMMIT {name}")),
    ] {
        let (one, other) = tokio::join!(bank.batch_execute(&in_bank), shop.query_drop(in_shop));
        one?;
        other?;
    }
    Ok(())
}

async fn with_verdict((verdict, bank, shop): &(Verdict, Postgres, Mysql), account: i32) -> Fallible<()> {
    let mut transaction = verdict.transaction();
    bank.enlist(&mut transaction).await?.connection().await?.execute(DEBIT, &[&account]).await?;
    shop.enlist(&mut transaction).await?.connection().await?.exec_drop(CREDIT, (account,)).await?;
    let decision = transaction.commit().await?;
    if decision.outcome == Outcome::Committed { Ok(()) } else { Err(format!("{decision:?}").into()) }
}

#[tokio::main]
async fn main() -> Fallible<()> {
    let Options { nodes, postgres, mariadb, clients, without_names, warm_up, duration } = Options::parse();
    let pools = (postgres::pool(&postgres, clients.into())?, mysql::pool(&mariadb, clients.into())?);
    let mut resources = None;
    if !nodes.is_empty() {
        let verdict = Verdict::new(verdict_client::Options::new(nodes.split(',')))?;
        let verdict = if without_names { verdict.without_branch_names() } else { verdict };
        let bank = Postgres::open(&verdict, "bank".try_into()?, pools.0.clone()).await?;
        let shop = Mysql::open(&verdict, "shop".try_into()?, pools.1.clone()).await?;
        resources = Some(Arc::new((verdict, bank, shop)));
    }
    let start = Instant::now() + warm_up;
    let end = start + duration;
    let tellers = (0..clients.into()).map(|account| {
        let (pools, resources) = (pools.clone(), resources.clone());
        tokio::spawn(async move {
            let mut runs = Vec::new();
            while Instant::now() < end {
                let began = Instant::now();
                match &resources {
                    Some(resources) => with_verdict(resources, account).await?,
                    None => with_drivers(&pools, account).await?,
                }
                runs.push(began..Instant::now());
            }
            Fallible::Ok(runs)
        })
    });
    let mut runs = Vec::new();
    for teller in tellers.collect::<Vec<_>>() {
        runs.extend(teller.await??);
    }
    let measured = runs.iter().filter(|run| (start..end).contains(&run.end));
    let mut times: Vec<Duration> = measured.map(|run| run.end - run.start).collect();
    times.sort();
    let p99 = 1000.0 * times.get(times.len() * 99 / 100).ok_or("no transfer has ended in time")?.as_secs_f64();
    let (rate, total) = (times.len() as f64 / duration.as_secs_f64(), runs.len());
    println!(r#"{{"rate": {rate}, "failed": 0, "total": {total}, "latency_ms": {{"p99": {p99}}}}}"#);
    Ok(())
}
