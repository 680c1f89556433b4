//! `verdict outbox` and `verdict relay`, with PostgreSQL and NATS.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead as _, BufReader},
    process::{Child, Stdio},
    time::{Duration, Instant, SystemTime},
};

use crate::support::{Cluster, free_addresses, http, stderr, stdout, verdict};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::time::sleep;
use verdict_outbox::{
    Event, Inbox, Message, NotApplied, Order, Uuid, Window,
    nats::async_nats::{connect, jetstream},
    postgres::tokio_postgres::{self, Client},
};
use verdict_testkit::{
    broker_server::{Broker, BrokerServer},
    postgres::PostgresServer,
};

struct Shop {
    postgres: PostgresServer,
    nats: BrokerServer,
    folder: TempDir,
}

impl Shop {
    async fn open() -> Self {
        let (postgres, nats) = (PostgresServer::start(&[]).await, BrokerServer::start(Broker::Nats).await);
        postgres.database("shop").await;
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("broker.url"), nats.url()).unwrap();
        let dsn = postgres.dsn_file("shop");
        let config = format!(
            "[database]\nkind = \"postgres\"\ndsn_file = {dsn:?}\n\n[broker]\nkind = \"nats\"\nurl_file = \"broker.url\"\n\
             name = \"shop\"\n"
        );
        fs::write(folder.path().join("relay.toml"), config).unwrap();
        Self { postgres, nats, folder }
    }

    /// Runs `verdict outbox`. Returns its exit code, output and errors.
    fn outbox(&self, arguments: &[&str]) -> (Option<i32>, String, String) {
        let output = verdict([&["outbox"], arguments].concat()).current_dir(&self.folder).output().unwrap();
        (output.status.code(), stdout(&output), stderr(&output))
    }

    fn json(&self, arguments: &[&str]) -> Value {
        let (code, output, errors) = self.outbox(&[arguments, &["-o", "json"]].concat());
        assert_eq!(code, Some(0), "{errors}");
        serde_json::from_str(&output).unwrap()
    }

    fn relay(&self, name: &str) -> Child {
        let mut relay = verdict(["relay", "--name", name]);
        relay.current_dir(&self.folder).stderr(Stdio::null()).spawn().unwrap()
    }

    /// The keys and payloads of the published events.
    async fn published(&self) -> Vec<(String, String)> {
        let Ok(stream) = jetstream::new(connect(self.nats.url()).await.unwrap()).get_stream("shop-0").await else {
            return Vec::new();
        };
        let mut published = Vec::new();
        for sequence in 1..=stream.cached_info().state.last_sequence {
            let message = Message::try_from(&stream.get_raw_message(sequence).await.unwrap()).unwrap();
            published.push((message.event.key, String::from_utf8(message.event.payload.to_vec()).unwrap()));
        }
        published
    }

    async fn wait_for(&self, expected: &[(&str, &str)]) {
        let expected: Vec<_> = expected.iter().map(|(key, text)| ((*key).to_owned(), (*text).to_owned())).collect();
        let by = Instant::now() + Duration::from_secs(20);
        loop {
            let published = self.published().await;
            if published == expected {
                return;
            }
            assert!(Instant::now() < by, "published: {published:?}");
            sleep(Duration::from_millis(20)).await;
        }
    }
}

/// As a program in another language does it.
async fn add(client: &Client, key: &str, payload: &str) {
    let insert = "INSERT INTO verdict_outbox (topic, key, payload) VALUES ('trip.booked', $1, $2)";
    client.execute(insert, &[&key, &payload.as_bytes()]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL and NATS"]
async fn relays_publish_events_and_take_over_from_a_killed_one() {
    let shop = Shop::open().await;
    let (code, _, errors) = shop.outbox(&["status"]);
    assert_eq!(code, Some(1));
    assert!(errors.contains("run `verdict outbox init`"), "{errors}");
    assert_eq!(shop.outbox(&["init"]).1.trim(), "the outbox has 1 lane");

    let client = shop.postgres.client("shop").await;
    let mut one = shop.relay("one");
    add(&client, "trip 7", "A3").await;
    shop.wait_for(&[("trip 7", "A3")]).await;
    assert_eq!(shop.json(&["status"])[0]["holder"], "one");
    let other = shop.relay("other");
    one.kill().unwrap();
    one.wait().unwrap();
    add(&client, "trip 7", "A4").await;
    let began = Instant::now();
    shop.wait_for(&[("trip 7", "A3"), ("trip 7", "A4")]).await;
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());

    stop(other).await;
    assert_eq!(shop.json(&["status"])[0]["holder"], "");
    assert_eq!(shop.json(&["status"])[0]["events"], 0, "published events are deleted");

    add(&client, "trip 7", "A5").await;
    client.batch_execute("UPDATE verdict_outbox SET lane = 3").await.unwrap();
    let (code, _, errors) = shop.outbox(&["status"]);
    assert_eq!(code, Some(1));
    assert!(errors.contains("lanes that do not exist"), "{errors}");
}

/// A relay that is stopped at any point, also while it changes its lane, is replaced. When it goes on, it adds nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL and NATS"]
async fn a_relay_that_is_paused_is_replaced_and_adds_nothing_later() {
    let shop = Shop::open().await;
    shop.outbox(&["init"]);
    let client = shop.postgres.client("shop").await;
    let paused = shop.relay("paused");
    add(&client, "trip 0", "").await;
    shop.wait_for(&[("trip 0", "")]).await;
    let other = shop.relay("other");
    let insert = "INSERT INTO verdict_outbox (topic, key, payload) SELECT 'trip.booked', 'trip ' || n, '' \
                  FROM generate_series(1, 3000) n";
    client.execute(insert, &[]).await.unwrap();
    sleep(Duration::from_millis(30)).await;
    kill_process(Pid::from_child(&paused), Signal::STOP).unwrap();
    let began = Instant::now();
    add(&client, "last", "").await;
    let is_empty = async || {
        let left = client.query_one("SELECT count(*) FROM verdict_outbox", &[]).await.unwrap();
        left.get::<_, i64>(0) == 0
    };
    while !is_empty().await {
        assert!(began.elapsed() < Duration::from_secs(7), "nobody takes over");
        sleep(Duration::from_millis(20)).await;
    }
    kill_process(Pid::from_child(&paused), Signal::CONT).unwrap();
    sleep(Duration::from_secs(1)).await;
    let published: Vec<_> = shop.published().await.into_iter().map(|(key, _)| key).collect();
    let expected = (0..=3000).map(|trip| format!("trip {trip}")).chain(["last".to_owned()]);
    assert_eq!(published, expected.collect::<Vec<_>>());
    stop(paused).await;
    stop(other).await;
}

/// Relays, the broker and the database are killed and paused at random. I15: what is published is what was committed, in the
/// order of each key. `VERDICT_SOAK_SECONDS=600` makes it last longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL and NATS"]
async fn nothing_is_lost_or_doubled_whatever_is_killed() {
    let mut shop = Shop::open().await;
    shop.outbox(&["init"]);
    let client = shop.postgres.client("shop").await;
    client.batch_execute("CREATE TABLE trip (id int PRIMARY KEY, version bigint NOT NULL)").await.unwrap();
    drop(client);
    let seconds = std::env::var("VERDICT_SOAK_SECONDS").map_or(20, |seconds| seconds.parse().unwrap());
    let until = Instant::now() + Duration::from_secs(seconds);
    let dsn = shop.postgres.dsn("app", "shop");
    let writers: Vec<_> = (0..4).map(|writer| tokio::spawn(write_until(until, dsn.clone(), writer))).collect();

    let seed = rand::random();
    println!("seed {seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let mut relays = [shop.relay("one"), shop.relay("other")];
    while Instant::now() < until {
        sleep(Duration::from_millis(random.random_range(200..2500))).await;
        let relay = random.random_range(0..2);
        match random.random_range(0..10) {
            0..4 => {
                relays[relay].kill().unwrap();
                relays[relay].wait().unwrap();
                relays[relay] = shop.relay("again");
            }
            4..7 => {
                let pid = Pid::from_child(&relays[relay]);
                kill_process(pid, Signal::STOP).unwrap();
                sleep(Duration::from_millis(random.random_range(10..5000))).await;
                kill_process(pid, Signal::CONT).unwrap();
            }
            7..9 => shop.nats.restart().await,
            _ => {
                shop.postgres.kill();
                shop.postgres.start_again().await;
            }
        }
    }
    for writer in writers {
        writer.await.unwrap();
    }
    let client = shop.postgres.client("shop").await;
    let versions = client.query("SELECT 'trip ' || id, version FROM trip ORDER BY 1", &[]).await.unwrap();
    let mut expected = BTreeMap::new();
    for row in versions {
        expected.insert(row.get::<_, String>(0), row.get::<_, i64>(1));
    }
    let by = Instant::now() + Duration::from_secs(60);
    while client.query_one("SELECT count(*) FROM verdict_outbox", &[]).await.unwrap().get::<_, i64>(0) > 0 {
        assert!(Instant::now() < by, "events are left");
        sleep(Duration::from_millis(100)).await;
    }
    let mut published = BTreeMap::new();
    for (key, version) in shop.published().await {
        let last = published.insert(key.clone(), version.parse::<i64>().unwrap()).unwrap_or_default();
        assert_eq!(published[&key], last + 1, "{key}");
    }
    assert_eq!(published, expected);
    println!("{} events", expected.values().sum::<i64>());
    for relay in relays {
        stop(relay).await;
    }
}

/// Increases the versions of trips, and writes each as an event. Connects again after an error.
async fn write_until(until: Instant, dsn: String, writer: u64) {
    let mut random = StdRng::seed_from_u64(writer);
    while Instant::now() < until {
        let Ok((client, connection)) = tokio_postgres::connect(&dsn, tokio_postgres::NoTls).await else {
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        tokio::spawn(connection);
        let change = "WITH changed AS (INSERT INTO trip VALUES ($1, 1) ON CONFLICT (id) DO UPDATE SET version = trip.version + 1 \
                      RETURNING id, version) \
                      INSERT INTO verdict_outbox (topic, key, version, payload) \
                      SELECT 'trip.booked', 'trip ' || id, version, convert_to(version::text, 'UTF8') FROM changed";
        while Instant::now() < until && client.execute(change, &[&random.random_range(0..50)]).await.is_ok() {
            sleep(Duration::from_millis(random.random_range(0..10))).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL and NATS"]
async fn an_event_that_the_broker_refuses_holds_back_its_key_until_it_is_discarded() {
    let shop = Shop::open().await;
    shop.outbox(&["init"]);
    let client = shop.postgres.client("shop").await;
    let relay = shop.relay("one");
    // The server accepts 1 MiB.
    add(&client, "trip 7", &"x".repeat(2 << 20)).await;
    add(&client, "trip 7", "A4").await;
    add(&client, "trip 8", "A1").await;
    shop.wait_for(&[("trip 8", "A1")]).await;
    let parked = shop.json(&["parked"]);
    assert_eq!(parked.as_array().unwrap().len(), 2);
    assert!(parked[0]["reason"].as_str().unwrap().contains("max_payload"), "{parked}");
    assert!(shop.outbox(&["parked"]).1.contains("behind an earlier event of its key"));

    // The same in the browser.
    let (cluster, address) = (Cluster::start().await, free_addresses(1).remove(0));
    let node = &cluster.nodes[&1];
    let mut console = verdict(["console", "--listen", &address, "--node", node, "--outbox", "relay.toml"])
        .current_dir(&shop.folder)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let printed = BufReader::new(console.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
    let secret = ("Verdict-Console-Secret", printed.rsplit('/').next().unwrap());
    let page = http(&address, "GET /outbox", &[secret], "").body;
    assert!(page.contains("max_payload") && page.contains("behind an earlier event of its key"), "{page}");
    let form = [("Content-Type", "application/x-www-form-urlencoded"), secret];
    assert_eq!(
        http(&address, "POST /outbox", &form, &format!("outbox=0&event={}", parked[1]["id"].as_str().unwrap())).status,
        303
    );
    cluster
        .wait_for("it is refused again", |_| {
            let parked = shop.json(&["parked"]);
            // The list is empty while the events are on their way.
            parked.as_array().unwrap().iter().filter(|event| event["redrive"] == false).count() == 2
        })
        .await;
    console.kill().unwrap();
    console.wait().unwrap();

    let parked = shop.json(&["parked"]);
    let id = parked[0]["id"].as_str().unwrap();
    assert_eq!(shop.outbox(&["discard", id]).0, Some(0));
    shop.wait_for(&[("trip 8", "A1"), ("trip 7", "A4")]).await;
    let (code, _, errors) = shop.outbox(&["discard", id]);
    assert_eq!(code, Some(1));
    assert!(errors.contains("`verdict outbox parked` lists them"), "{errors}");
    stop(relay).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL and NATS"]
async fn a_message_that_a_consumer_refuses_is_shown_and_skipped() {
    let shop = Shop::open().await;
    shop.outbox(&["init"]);
    let inbox = |arguments: &[&str]| {
        let output = verdict([&["inbox"], arguments].concat()).current_dir(&shop.folder).output().unwrap();
        (output.status.code(), stdout(&output) + &stderr(&output))
    };
    assert_eq!(inbox(&["parked"]), (Some(0), "no messages are parked\n".to_owned()));

    let day = Duration::from_secs(86_400);
    let consumer = Inbox::new("wallet", Window { retries: day, outage: day, redrive: day, replay: day });
    let event = Event::new("trip.booked", "wallet 7", "");
    let message = Message { event, written_at: SystemTime::now(), source: Uuid::nil(), position: 1 };
    let mut client = shop.postgres.client("shop").await;
    let transaction = client.transaction().await.unwrap();
    let refuse = async |_: &mut &tokio_postgres::Transaction<'_>, _: &Message| Err(NotApplied::refused("it is closed"));
    consumer.apply(&transaction, &message, Order::Arrival, refuse).await.unwrap();
    transaction.commit().await.unwrap();

    let (_, parked) = inbox(&["parked"]);
    assert!(parked.contains("it is closed") && parked.contains(&message.event.id.to_string()), "{parked}");
    let wallet = ["--consumer", "wallet", "--key", "wallet 7"];
    assert!(inbox(&[&["redrive"], &wallet[..]].concat()).1.contains("will apply 1 message"));
    assert!(inbox(&[&["skip"], &wallet[..]].concat()).1.contains("goes on without it"));
    let (code, again) = inbox(&[&["skip"], &wallet[..]].concat());
    assert!(code == Some(1) && again.contains("has no parked messages"), "{again}");
}

#[test]
fn an_invalid_configuration_is_explained() {
    let folder = tempfile::tempdir().unwrap();
    for (text, problem) in [
        ("[database]\nkind = \"oracle\"", "unknown variant `oracle`"),
        ("[database]\nkind = \"sqlite\"\npath = \"shop.db\"\n[brokers]", "unknown field `brokers`"),
        ("[database]\nkind = \"postgres\"\ndsn_file = \"missing.dsn\"", "missing.dsn"),
        ("[database]\nkind = \"sqlite\"\npath = \"shop.db\"", "the table [broker] is missing"),
    ] {
        fs::write(folder.path().join("relay.toml"), text).unwrap();
        let output = verdict(["relay"]).current_dir(&folder).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{}", stderr(&output));
        assert!(stderr(&output).contains(problem), "{}", stderr(&output));
    }
}

async fn stop(mut relay: Child) {
    kill_process(Pid::from_child(&relay), Signal::TERM).unwrap();
    let by = Instant::now() + Duration::from_secs(10);
    while relay.try_wait().unwrap().is_none() {
        assert!(Instant::now() < by, "the relay does not stop");
        sleep(Duration::from_millis(20)).await;
    }
    assert!(relay.wait().unwrap().success());
}
