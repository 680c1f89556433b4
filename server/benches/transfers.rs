//! Transfers from PostgreSQL to MariaDB by two-phase commit, with and without Verdict. The plain client prepares and commits
//! both databases itself and records no decision. Verdict has three nodes on loopback, and replies once a decision is on two
//! disks.
//!
//! `cargo bench -p verdict-server --bench transfers -- [SECONDS]` prints, for 1, 16 and 64 clients, transfers per second and
//! p50 of both, and their ratio: medians of five rounds in which both take turns. Then it prints the time of one append to the
//! log of an idle cluster. Each client has an account of its own, so that no client waits for another's locks.
//!
//! With `-- json SECONDS CLIENTS ROUNDS` it prints only the two median rates, as JSON.

#![allow(clippy::unwrap_used, reason = "a benchmark")]

#[path = "../tests/suite/support/mod.rs"]
mod support;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use hdrhistogram::Histogram;
use support::{Cluster, database_tables};
use verdict_client::{Outcome, Verdict};
use verdict_participant::{
    mysql::{
        self, Mysql,
        mysql_async::{Conn, prelude::Queryable as _},
    },
    postgres::{
        Postgres,
        tokio_postgres::{Client, NoTls},
    },
};
use verdict_testkit::{
    mariadb::MariaDb,
    postgres::{self, PostgresServer},
};

const CLIENTS: [usize; 3] = [1, 16, 64];
const ROUNDS: usize = 5;
const MAX_CLIENTS: usize = 64;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() {
    let numbers: Vec<usize> = std::env::args().skip(1).filter_map(|arg| arg.parse().ok()).collect();
    let each = Duration::from_secs(numbers.first().map_or(2, |seconds| *seconds as u64));
    let is_json = std::env::args().any(|arg| arg == "json");
    let (all_clients, round_count) = if is_json { (vec![numbers[1]], numbers[2]) } else { (CLIENTS.to_vec(), ROUNDS) };
    let bench = Bench::start().await;
    bench.run(Mode::Verdict, 16, Duration::from_secs(1)).await;
    bench.run(Mode::Plain, 16, Duration::from_secs(1)).await;
    if !is_json {
        println!("clients   plain/s  p50 ms  verdict/s  p50 ms  ratio");
    }
    for clients in all_clients {
        let mut rounds = Vec::new();
        for round in 0..round_count {
            // The first of a round may be slowed by what the databases still do for the second of the round before.
            let (first, second) =
                if round % 2 == 0 { (Mode::Plain, Mode::Verdict) } else { (Mode::Verdict, Mode::Plain) };
            let (one, other) = (bench.run(first, clients, each).await, bench.run(second, clients, each).await);
            rounds.push(if first == Mode::Plain { (one, other) } else { (other, one) });
        }
        let median = |of: &dyn Fn(&(Round, Round)) -> f64| {
            let mut all: Vec<f64> = rounds.iter().map(of).collect();
            all.sort_by(f64::total_cmp);
            all[round_count / 2]
        };
        if is_json {
            let (plain, verdict) = (median(&|(plain, _)| plain.rate), median(&|(_, verdict)| verdict.rate));
            return println!("{}", serde_json::json!({ "plain": plain, "verdict": verdict }));
        }
        println!(
            "{clients:>7}  {:>8.0}  {:>6.2}  {:>9.0}  {:>6.2}  {:>5.2}",
            median(&|(plain, _)| plain.rate),
            median(&|(plain, _)| plain.p50_ms),
            median(&|(_, verdict)| verdict.rate),
            median(&|(_, verdict)| verdict.p50_ms),
            median(&|(plain, verdict)| verdict.rate / plain.rate),
        );
    }
    println!("one replicated append, with its call: p50 {:.2} ms", bench.append_ms().await);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Plain,
    Verdict,
}

#[derive(Clone, Copy, Debug)]
struct Round {
    rate: f64,
    p50_ms: f64,
}

struct Bench {
    cluster: Cluster,
    verdict: Verdict,
    postgres: PostgresServer,
    mariadb: MariaDb,
    accounts: Postgres,
    ledger: Mysql,
}

impl Bench {
    async fn start() -> Self {
        let postgres = PostgresServer::start(&["max_prepared_transactions=100", "max_connections=200"]).await;
        postgres.database("shop").await;
        let mariadb = MariaDb::start_with(&["max-connections=300"]).await;
        let ids = (10..10 + MAX_CLIENTS).map(|id| format!("({id}, 1000000)")).collect::<Vec<_>>().join(", ");
        postgres.client("shop").await.batch_execute(&format!("INSERT INTO account VALUES {ids}")).await.unwrap();
        let mut root = mariadb.root("bank").await;
        root.query_drop(format!("INSERT INTO accounts VALUES {ids}")).await.unwrap();

        let (dsn, url) = (postgres.dsn(postgres::APP, "shop"), mariadb.url("root", "bank"));
        let databases =
            [("accounts", "postgres", postgres.dsn_file("shop")), ("ledger", "mariadb", mariadb.url_file())];
        let cluster = Cluster::start_with_config(&database_tables(&databases, "")).await;
        let verdict = cluster.client();
        let pool = verdict_participant::postgres::pool(&dsn, MAX_CLIENTS).unwrap();
        let accounts = Postgres::open(&verdict, "accounts".try_into().unwrap(), pool).await.unwrap();
        let pool = mysql::pool(&url, MAX_CLIENTS).unwrap();
        let ledger = Mysql::open(&verdict, "ledger".try_into().unwrap(), pool).await.unwrap();
        Self { cluster, verdict, postgres, mariadb, accounts, ledger }
    }

    /// Lets all clients make transfers without a pause.
    async fn run(&self, mode: Mode, clients: usize, duration: Duration) -> Round {
        let stop = Arc::new(AtomicBool::new(false));
        let mut workers = Vec::new();
        for id in (10..).take(clients) {
            let stop = Arc::clone(&stop);
            workers.push(match mode {
                Mode::Plain => {
                    let (payer, payee) = self.connections().await;
                    tokio::spawn(plain(payer, payee, id, stop))
                }
                Mode::Verdict => {
                    let (accounts, ledger) = (self.accounts.clone(), self.ledger.clone());
                    tokio::spawn(with_verdict(self.verdict.clone(), accounts, ledger, id, stop))
                }
            });
        }
        let began = Instant::now();
        tokio::time::sleep(duration).await;
        stop.store(true, Ordering::Relaxed);
        let mut histogram = Histogram::<u64>::new(3).unwrap();
        for worker in workers {
            for latency in worker.await.unwrap() {
                histogram.record(latency).unwrap();
            }
        }
        let rate = histogram.len() as f64 / began.elapsed().as_secs_f64();
        Round { rate, p50_ms: histogram.value_at_quantile(0.5) as f64 / 1000.0 }
    }

    async fn connections(&self) -> (Client, Conn) {
        let dsn = self.postgres.dsn(postgres::APP, "shop");
        let (client, connection) = verdict_participant::postgres::tokio_postgres::connect(&dsn, NoTls).await.unwrap();
        drop(tokio::spawn(connection));
        (client, self.mariadb.root("bank").await)
    }

    /// The time to enlist a branch, which is one append and nothing else.
    async fn append_ms(&self) -> f64 {
        let (verdict, mut histogram) = (self.cluster.client(), Histogram::<u64>::new(3).unwrap());
        for _ in 0..200 {
            let mut transaction = verdict.transaction();
            let began = Instant::now();
            transaction.enlist("accounts".try_into().unwrap(), "".into()).await.unwrap();
            histogram.record(u64::try_from(began.elapsed().as_micros()).unwrap()).unwrap();
            transaction.rollback("only measured").await.unwrap();
        }
        histogram.value_at_quantile(0.5) as f64 / 1000.0
    }
}

const DEBIT: &str = "UPDATE account SET balance = balance - 1 WHERE id = $1";
const CREDIT: &str = "UPDATE accounts SET balance = balance + 1 WHERE id = ?";

/// Latencies in microseconds.
async fn plain(payer: Client, mut payee: Conn, id: i32, stop: Arc<AtomicBool>) -> Vec<u64> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let mut latencies = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let name = format!("plain {}", NEXT.fetch_add(1, Ordering::Relaxed));
        let began = Instant::now();
        let (debit, credit) = (
            async {
                payer.batch_execute("BEGIN").await.unwrap();
                payer.execute(DEBIT, &[&id]).await.unwrap();
                payer.batch_execute(&format!("PREPARE TRANSACTION '{name}'")).await.unwrap();
            },
            async {
                payee.query_drop(format!("XA START '{name}'")).await.unwrap();
                payee.exec_drop(CREDIT, (id,)).await.unwrap();
                payee.query_drop(format!("XA END '{name}'; XA PREPARE '{name}'")).await.unwrap();
            },
        );
        tokio::join!(debit, credit);
        let (commit_debit, commit_credit) = (format!("COMMIT PREPARED '{name}'"), format!("XA COMMIT '{name}'"));
        let (one, other) = tokio::join!(payer.batch_execute(&commit_debit), payee.query_drop(commit_credit));
        one.unwrap();
        other.unwrap();
        latencies.push(u64::try_from(began.elapsed().as_micros()).unwrap());
    }
    latencies
}

async fn with_verdict(verdict: Verdict, accounts: Postgres, ledger: Mysql, id: i32, stop: Arc<AtomicBool>) -> Vec<u64> {
    let mut latencies = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let began = Instant::now();
        let mut transaction = verdict.transaction();
        let payer = accounts.enlist(&mut transaction).await.unwrap();
        let payee = ledger.enlist(&mut transaction).await.unwrap();
        let debit = async { payer.connection().await.unwrap().execute(DEBIT, &[&id]).await.unwrap() };
        let credit = async { payee.connection().await.unwrap().exec_drop(CREDIT, (id,)).await.unwrap() };
        tokio::join!(debit, credit);
        let decision = transaction.commit().await.unwrap();
        assert_eq!(decision.outcome, Outcome::Committed, "{decision:?}");
        latencies.push(u64::try_from(began.elapsed().as_micros()).unwrap());
    }
    latencies
}
