//! How fast a relay publishes events of 200 bytes from PostgreSQL and MariaDB to NATS, and with how much memory.
//!
//! `cargo bench -p verdict-outbox --features mysql,nats,postgres,sqlite --bench relay -- --help` lists the sizes.

#![allow(clippy::unwrap_used, reason = "a benchmark")]

use std::{
    env, fs,
    process::Command,
    time::{Duration, Instant, SystemTime},
};

use clap::Parser;
use futures_util::StreamExt as _;
use tokio::time::{interval, sleep};
use verdict_outbox::{
    Event, Message, Operator as _, Uuid, connect,
    mysql::{
        self,
        mysql_async::{Conn, prelude::Queryable as _},
    },
    nats::{Nats, async_nats::jetstream},
    postgres::{self, tokio_postgres::Client},
    relay::{Broker as _, Connect as _, Relay},
};
use verdict_testkit::{
    broker_server::{Broker, BrokerServer},
    mariadb::MariaDb,
    postgres::PostgresServer,
};

/// The benchmark fails if the relay needs more memory for the large backlog.
const MAX_MEGABYTES: f64 = 200.0;

#[derive(Parser)]
struct Sizes {
    /// Events in each round of the comparison with simpler loops.
    #[arg(default_value_t = 20_000)]
    events: u64,
    /// The median of this many rounds is printed.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Events in the large backlog.
    #[arg(long, default_value_t = 1_000_000)]
    backlog: u64,
    /// Events that are published beside an open snapshot and a branch in doubt before these are measured.
    /// Ten minutes at 800/s are 480000.
    #[arg(long, default_value_t = 100_000)]
    dead_rows: u64,
    /// Run only the relay, so that the memory and processor time of the process are its own.
    #[arg(long, hide = true, num_args = 2)]
    relay: Vec<String>,
    /// Cargo passes it.
    #[arg(long, hide = true)]
    bench: bool,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() {
    let sizes = Sizes::parse();
    if let [dsn, url] = &sizes.relay[..] {
        let rate = drain(dsn, &Nats::new(url, "shop"), sizes.events).await;
        let (megabytes, micros) = (peak_megabytes(), processor_micros() / sizes.events as f64);
        println!(
            "  backlog of {}: {rate:.0}/s, peak memory {megabytes:.0} MB, relay {micros:.1} µs an event",
            sizes.events
        );
        assert!(megabytes <= MAX_MEGABYTES, "the relay needs more than {MAX_MEGABYTES} MB");
        return;
    }
    let nats = BrokerServer::start(Broker::Nats).await;
    println!("PostgreSQL");
    let postgres = PostgresServer::start(&["fsync=on", "max_prepared_transactions=1"]).await;
    postgres.database("shop").await;
    postgres.client("shop").await.init(1).await.unwrap();
    measure(&sizes, &postgres.dsn("app", "shop"), &nats.url()).await;
    drop(postgres);
    println!("MariaDB");
    let mariadb = MariaDb::start_with(&["innodb-buffer-pool-size=512M", "innodb-log-file-size=96M"]).await;
    mariadb.root("bank").await.init(1).await.unwrap();
    measure(&sizes, &mariadb.url("root", "bank"), &nats.url()).await;
}

async fn measure(sizes: &Sizes, dsn: &str, url: &str) {
    let (mut database, nats) = (Session::open(dsn).await, &Nats::new(url, "shop"));
    let streams = jetstream::new(nats.client().await.unwrap());
    let clear = async |database: &mut Session| {
        database.run("TRUNCATE verdict_outbox").await;
        streams.delete_stream("shop-0").await.unwrap();
    };
    let mut rates = [const { Vec::new() }; 3];
    for turn in (0..sizes.rounds).flat_map(|_| 0..3) {
        database.fill(sizes.events).await;
        rates[turn].push(match turn {
            0 => drain(dsn, nats, sizes.events).await,
            _ => simple_loop(&mut database, nats, turn == 2).await,
        });
        clear(&mut database).await;
    }
    let [relay, bare, locking] = rates.map(median);
    println!(
        "  relay {relay:.0}/s, bare loop {bare:.0}/s (ratio {:.2}), SKIP LOCKED {locking:.0}/s (ratio {:.2})",
        relay / bare,
        relay / locking
    );
    println!("  commit to broker at 100/s: p50 {:.1} ms", latency(dsn, nats).await);

    let mut reader = Session::open(dsn).await;
    reader
        .run("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ; BEGIN; SELECT count(*) FROM verdict_relay")
        .await;
    let mut branch = Session::open(dsn).await;
    let [begin, prepare, rollback] = match branch {
        Session::Postgres(_) => ["BEGIN", "PREPARE TRANSACTION 'doubt'", "ROLLBACK PREPARED 'doubt'"],
        Session::Mariadb(_) => ["XA START 'doubt'", "XA END 'doubt'; XA PREPARE 'doubt'", "XA ROLLBACK 'doubt'"],
    };
    branch.run(begin).await;
    branch.fill(1).await;
    branch.run(prepare).await;
    // Both are older than these rows, so that one pass serves both cases.
    database.fill(sizes.dead_rows).await;
    drain(dsn, nats, sizes.dead_rows).await;
    for (case, mut session, end) in
        [("open snapshot and branch in doubt", reader, "COMMIT"), ("branch in doubt", branch, rollback)]
    {
        database.fill(sizes.events).await;
        let rate = drain(dsn, nats, sizes.events).await;
        println!("  {case}, {} dead rows: {rate:.0}/s, p50 {:.1} ms", sizes.dead_rows, latency(dsn, nats).await);
        session.run(end).await;
    }
    clear(&mut database).await;

    database.fill(sizes.backlog).await;
    let mut relay = Command::new(env::current_exe().unwrap());
    assert!(relay.args([&sizes.backlog.to_string(), "--relay", dsn, url]).status().unwrap().success());
    assert_eq!(streams.get_stream("shop-0").await.unwrap().cached_info().state.messages, sizes.backlog);
    clear(&mut database).await;
}

fn start(dsn: &str, nats: &Nats) -> Relay {
    if dsn.starts_with("mysql") {
        Relay::start(
            "benchmark",
            [0],
            mysql::Database::from(connect::mysql::Connector::new(dsn).unwrap()),
            nats.clone(),
        )
    } else {
        Relay::start(
            "benchmark",
            [0],
            postgres::Database::from(connect::postgres::Connector::new(dsn).unwrap()),
            nats.clone(),
        )
    }
}

/// Events a second, from the start of a relay until it has deleted the last one.
async fn drain(dsn: &str, nats: &Nats, events: u64) -> f64 {
    let (began, relay) = (Instant::now(), start(dsn, nats));
    while relay.stats().published < events {
        sleep(Duration::from_millis(5)).await;
    }
    relay.stop().await;
    events as f64 / began.elapsed().as_secs_f64()
}

/// Events a second of a loop that only reads and publishes, or of the usual relay, which also locks and deletes.
async fn simple_loop(database: &mut Session, nats: &Nats, locks: bool) -> f64 {
    let began = Instant::now();
    let mut broker = nats.connect(0).await.unwrap();
    let (mut head, mut events) = (0, 0);
    loop {
        if locks {
            database.run("BEGIN").await;
        }
        let (from, lock) = if locks { (0, "FOR UPDATE SKIP LOCKED") } else { (head, "") };
        let batch = database.read(&format!("lane = 0 AND seq > {from} ORDER BY seq LIMIT 500 {lock}")).await;
        broker.publish(&batch).await.unwrap();
        let last = batch.last().map_or(head, |last| last.position);
        if locks {
            database
                .run(&format!("DELETE FROM verdict_outbox WHERE lane = 0 AND seq > {head} AND seq <= {last}; COMMIT"))
                .await;
        }
        if batch.is_empty() {
            return events as f64 / began.elapsed().as_secs_f64();
        }
        (head, events) = (last, events + batch.len());
    }
}

/// The median time in milliseconds from the return of a commit until a subscriber of NATS has the event.
async fn latency(dsn: &str, nats: &Nats) -> f64 {
    const EVENTS: usize = 200;
    let (mut database, client) = (Session::open(dsn).await, nats.client().await.unwrap());
    let mut arrivals = client.subscribe("shop.0.>").await.unwrap().map(|_| Instant::now());
    client.flush().await.unwrap();
    let relay = start(dsn, nats);
    database.fill(1).await;
    arrivals.next().await;
    let arrivals = tokio::spawn(arrivals.take(EVENTS).collect::<Vec<_>>());
    let (mut commits, mut ticks) = (Vec::new(), interval(Duration::from_millis(10)));
    for _ in 0..EVENTS {
        ticks.tick().await;
        database.fill(1).await;
        commits.push(Instant::now());
    }
    let times = arrivals.await.unwrap().into_iter().zip(commits);
    relay.stop().await;
    median(times.map(|(arrived, committed)| (arrived - committed).as_secs_f64() * 1000.0).collect())
}

enum Session {
    Postgres(Client),
    Mariadb(Conn),
}

impl Session {
    async fn open(dsn: &str) -> Self {
        if dsn.starts_with("mysql") {
            Self::Mariadb(connect::mysql::Connector::new(dsn).unwrap().connect().await.unwrap())
        } else {
            Self::Postgres(connect::postgres::Connector::new(dsn).unwrap().connect().await.unwrap())
        }
    }

    async fn run(&mut self, sql: &str) {
        match self {
            Self::Postgres(client) => client.batch_execute(sql).await.unwrap(),
            Self::Mariadb(connection) => connection.query_drop(sql).await.unwrap(),
        }
    }

    async fn fill(&mut self, events: u64) {
        let (key, rest) = match self {
            Self::Postgres(_) => ("key", format!("::bytea FROM generate_series(1, {events}) seq")),
            Self::Mariadb(_) => ("`key`", format!(" FROM seq_1_to_{events}")),
        };
        let values = "SELECT 'moved', concat('bus ', seq % 1000), repeat('x', 200)";
        self.run(&format!("INSERT INTO verdict_outbox (topic, {key}, payload) {values}{rest}")).await;
    }

    async fn read(&mut self, condition: &str) -> Vec<Message> {
        let sql = format!("SELECT seq, topic, o.key, payload FROM verdict_outbox o WHERE {condition}");
        let message = |(position, topic, key, payload): (i64, String, String, Vec<u8>)| Message {
            event: Event::new(topic, key, payload),
            written_at: SystemTime::now(),
            source: Uuid::nil(),
            position,
        };
        match self {
            Self::Postgres(client) => {
                // Without statistics of the new rows, PostgreSQL would sort all of them for each batch.
                client.batch_execute("SET enable_sort = off").await.unwrap();
                let rows = client.query_typed(&sql, &[]).await.unwrap();
                rows.iter().map(|row| message((row.get(0), row.get(1), row.get(2), row.get(3)))).collect()
            }
            Self::Mariadb(connection) => connection.query_map(sql, message).await.unwrap(),
        }
    }
}

fn peak_megabytes() -> f64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let kibibytes = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1).unwrap();
    kibibytes.parse::<f64>().unwrap() * 1024.0 / 1e6
}

/// User and system time, which Linux reports in hundredths of a second.
fn processor_micros() -> f64 {
    let stat = fs::read_to_string("/proc/self/stat").unwrap();
    stat.split(' ').skip(13).take(2).map(|ticks| ticks.parse::<f64>().unwrap() * 1e4).sum()
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
