//! Unusual rows in each database, and tables of earlier releases.
#![cfg(all(feature = "postgres", feature = "mysql", feature = "sqlite"))]

use std::time::Duration;

use futures_util::FutureExt as _;
use verdict_outbox::{
    Event, Inbox, Operator, Window,
    connect::mysql::Connector,
    mysql::{self, mysql_async::prelude::Queryable as _},
    postgres,
    relay::{Advance, BEHIND, Connect, MAX_BATCH_BYTES, Relay, Store, memory::MemoryBroker},
};
use verdict_testkit::{database_server::Product, mariadb::MariaDb, postgres::PostgresServer};

use crate::common::{Entities as _, eventually, postgres::PostgresEntities, sqlite::SqliteEntities};

const WAIT: Duration = Duration::from_secs(60);
const WINDOW: Window = Window { retries: WAIT, outage: WAIT, redrive: WAIT, replay: WAIT };

/// Runs a new relay until it has published these keys.
async fn assert_publishes(database: impl Connect<Connection: Store>, keys: &[&str]) {
    let _ = tracing_subscriber::fmt().with_test_writer().try_init();
    let broker = MemoryBroker::default();
    let relay = Relay::start("test", [0], database, broker.clone());
    eventually("the events are published", WAIT, async || broker.messages().len() >= keys.len()).await;
    relay.stop().await;
    assert_eq!(broker.messages().iter().map(|message| &message.event.key).collect::<Vec<_>>(), keys);
}

/// The outbox holds a bad event of `k`, a good one of `k`, and one of `other`.
async fn assert_parks_the_first(
    database: impl Connect<Connection: Store> + Clone,
    outbox: &mut impl Operator,
    cause: &str,
) {
    assert_publishes(database.clone(), &["other"]).await;
    let parked = outbox.parked(10).await.unwrap();
    assert!(parked[0].reason.contains(cause) && parked[1].reason == BEHIND, "{parked:?}");
    assert!(outbox.discard_with_reason(parked[0].id, "damaged").await.unwrap());
    assert_publishes(database.clone(), &["k"]).await;
    let source = async || database.connect(0).await.unwrap().state().await.unwrap().unwrap().source;
    let old = source().await;
    outbox.replace_sources().await.unwrap();
    assert_ne!(source().await, old);
}

fn three_events() -> [Event; 3] {
    ["k", "k", "other"].map(|key| Event::new("a", key, ""))
}

fn large_headers() -> impl Iterator<Item = Event> {
    (0..100).map(|_| Event::new("a", "k", "").header("h", "x".repeat(60_000)))
}

async fn assert_batch_is_bounded(database: impl Connect<Connection: Store>) {
    let batch = database.connect(0).await.unwrap().read(&[], 500).await.unwrap();
    assert_eq!(batch.len(), MAX_BATCH_BYTES.div_ceil(60_000));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unusual_rows_in_sqlite() {
    let shop = SqliteEntities::create(1);
    let mut database = shop.connect();
    for damage in [
        "id = 'order-17'",
        "version = 'one'",
        "payload = 7",
        "at = 'now'",
        "key = x'6b'",
        "topic = CAST(x'ff' AS TEXT)",
        "xid = 7",
        "headers = 'tenant=7'",
        "headers = '[]'",
    ] {
        let events = three_events();
        events.iter().for_each(|event| crate::common::sqlite::commit_event(&shop.outbox, &database, event));
        database.execute_batch(&format!("UPDATE verdict_outbox SET {damage} WHERE id = '{}'", events[0].id)).unwrap();
        assert_parks_the_first(shop.relay(), &mut database, "unreadable").await;
    }
    large_headers().for_each(|event| crate::common::sqlite::commit_event(&shop.outbox, &database, &event));
    assert_batch_is_bounded(shop.relay()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn unusual_rows_in_postgresql() {
    let shop = PostgresEntities::start(1).await;
    let mut client = shop.client().await;
    let insert = "INSERT INTO verdict_outbox (topic, key, payload, at) \
                  VALUES ('', 'k', '', now()), ('a', 'k', '', 'infinity'), ('a', 'other', '', '-infinity')";
    client.batch_execute(insert).await.unwrap();
    assert_eq!(client.lanes().await.unwrap()[0].events, 3);
    assert_parks_the_first(shop.relay(), &mut client, "no topic").await;
    client.query_one("SELECT FROM verdict_discarded WHERE reason = 'damaged'", &[]).await.unwrap();
    for event in large_headers() {
        crate::common::postgres::commit_event(&shop.outbox, &client, &event).await;
    }
    assert_batch_is_bounded(shop.relay()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn text_that_is_no_utf8_is_parked_in_postgresql() {
    let server = PostgresServer::start(&[]).await;
    let create = async |name: &str| {
        let create = format!("CREATE DATABASE {name} OWNER app TEMPLATE template0 LOCALE 'C' ENCODING '{name}'");
        server.superuser("postgres").await.batch_execute(&create).await.unwrap();
        let mut client = server.client(name).await;
        let outbox = postgres::Outbox::init(&mut client, 1).await.unwrap();
        (client, outbox, postgres::Database::new(server.dsn("app", name).parse().unwrap()))
    };
    let (mut client, outbox, database) = create("sql_ascii").await;
    for column in ["topic", "headers"] {
        let events = three_events();
        for event in &events {
            crate::common::postgres::commit_event(&outbox, &client, event).await;
        }
        let damage = format!(r"UPDATE verdict_outbox SET {column} = convert_from('\xe9', 'SQL_ASCII') WHERE id = $1");
        client.execute(&damage, &[&events[0].id]).await.unwrap();
        assert_parks_the_first(database.clone(), &mut client, &format!("{column} is no UTF-8")).await;
    }

    // The relay parks the key again after a redrive, and publishes it once it is repaired.
    let insert =
        r"INSERT INTO verdict_outbox (topic, key, payload) VALUES ('a', convert_from('\xe9', 'SQL_ASCII'), '')";
    client.batch_execute(insert).await.unwrap();
    for redrives in [0, 1] {
        assert_eq!(client.redrive(None).await.unwrap(), redrives);
        crate::common::postgres::commit_event(&outbox, &client, &Event::new("a", "other", "")).await;
        assert_publishes(database.clone(), &["other"]).await;
        let parked = client.parked(10).await.unwrap().remove(0);
        assert!(parked.reason.contains("key is no UTF-8") && !parked.redrive, "{parked:?}");
    }
    client.batch_execute("UPDATE verdict_parked SET key = 'é'").await.unwrap();
    assert_eq!(client.redrive(Some("é")).await.unwrap(), 1);
    assert_publishes(database, &["é"]).await;

    let (client, outbox, database) = create("latin1").await;
    crate::common::postgres::commit_event(&outbox, &client, &Event::new("a", "é", "")).await;
    assert_publishes(database, &["é"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MariaDB"]
async fn unusual_rows_and_old_tables_in_mariadb() {
    check_rows_and_migration(MariaDb::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MySQL"]
async fn unusual_rows_and_old_tables_in_mysql() {
    check_rows_and_migration(MariaDb::start_as(Product::Mysql, &[], |_| ()).await).await;
}

async fn check_rows_and_migration(server: MariaDb) {
    let database = mysql::Database::from(Connector::new(server.url("root", "bank")).unwrap());
    let root = &mut server.root("bank").await;
    root.query_drop(include_str!("mysql-0.1.1.sql")).await.unwrap();
    root.query_drop("INSERT INTO verdict_relay (lane, n) VALUES (0, 0)").await.unwrap();
    let (outbox, inbox) = (mysql::Outbox::open(root).await.unwrap(), Inbox::new("wallet", WINDOW));
    root.query_drop("BEGIN").await.unwrap();
    assert!(inbox.newer(&mut *root, "é", 5).await.unwrap());
    assert!(!inbox.newer(&mut *root, "é ", 1).await.unwrap(), "the old tables ignore the space");
    root.query_drop("COMMIT").await.unwrap();

    // The relay needs no migration. The broker refuses the first two, and the next relay holds back both keys.
    for topic in ["", "a"] {
        for (topic, key) in [(topic, "é"), (topic, "é "), ("a", "other")] {
            crate::common::mariadb::commit_event(&outbox, root, &Event::new(topic, key, "")).await;
        }
        assert_publishes(database.clone(), &["other"]).await;
    }
    root.query_drop("UPDATE verdict_parked SET topic = 'a'").await.unwrap();
    assert_eq!(root.redrive(Some("é ")).await.unwrap(), 2);
    assert_publishes(database.clone(), &["é ", "é "]).await;

    root.init(1).await.unwrap();
    root.query_drop("BEGIN").await.unwrap();
    assert!(inbox.newer(&mut *root, "é ", 1).await.unwrap());
    assert!(!inbox.newer(&mut *root, "é", 5).await.unwrap(), "rows are kept");
    root.query_drop("COMMIT").await.unwrap();
    root.redrive(Some("é")).await.unwrap();
    assert_publishes(database.clone(), &["é", "é"]).await;
    root.query_drop("CREATE DATABASE fresh").await.unwrap();
    let fresh = &mut server.root("fresh").await;
    fresh.query_drop(mysql::SCHEMA).await.unwrap();
    let columns = "SELECT CONCAT_WS(' ', table_name, column_name, column_type, collation_name, is_nullable) \
                   FROM information_schema.columns WHERE table_schema = DATABASE() \
                   AND table_name REGEXP '^verdict_(inbox|outbox|parked|discarded)' ORDER BY 1";
    assert_eq!(root.query::<String, _>(columns).await.unwrap(), fresh.query::<String, _>(columns).await.unwrap());

    for event in three_events() {
        crate::common::mariadb::commit_event(&outbox, root, &event).await;
    }
    root.query_drop("UPDATE verdict_outbox SET id = 'order-17' ORDER BY seq LIMIT 1").await.unwrap();
    assert_parks_the_first(database.clone(), root, "order-17").await;
    assert_eq!(root.query::<String, _>("SELECT reason FROM verdict_discarded").await.unwrap(), ["damaged"]);
    for event in large_headers() {
        crate::common::mariadb::commit_event(&outbox, root, &event).await;
    }
    assert_batch_is_bounded(database).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_relay_that_is_paused_within_a_transaction_loses_its_lock() {
    let shop = PostgresEntities::start(1).await;
    let (mut paused, admin) = (shop.relay().connect(0).await.unwrap(), shop.client().await);
    let redrive = Advance { redrive: &["k".to_owned()], ..Advance::default() };
    assert!(paused.advance(0, &redrive).now_or_never().is_none());
    let touched = "SELECT FROM verdict_relay WHERE xmax::text <> '0'";
    eventually("it has locked the lane", WAIT, async || admin.query_opt(touched, &[]).await.unwrap().is_some()).await;
    eventually("another relay gets the lane", WAIT / 2, async || {
        shop.relay().connect(0).await.unwrap().advance(0, &Advance::default()).await.unwrap_or(false)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL and PgBouncer"]
async fn a_relay_leaves_no_settings_on_the_sessions_of_a_pooler() {
    let shop = PostgresEntities::start(1).await;
    let (_pgbouncer, dsn) = shop.server.start_pgbouncer("shop").await;
    let pooler = verdict_outbox::connect::postgres::Connector::new(dsn).unwrap();
    let client = pooler.connect().await.unwrap();
    let session = async || {
        let query = "SELECT concat(pg_backend_pid(), string_agg(name, ',')) FROM pg_settings \
                     WHERE source = 'session' AND name <> 'application_name'";
        client.query_typed(query, &[]).await.unwrap()[0].get::<_, String>(0)
    };
    let before = session().await;
    let mut store = verdict_outbox::postgres::Database::from(pooler).connect(0).await.unwrap();
    store.read(&[], 1).await.unwrap();
    assert_eq!(session().await, before);
}

#[test]
fn a_message_whose_transaction_rolls_back_is_applied_again() {
    let shop = SqliteEntities::create(1);
    let (database, inbox) = (shop.connect(), verdict_outbox::sqlite::Inbox::new("wallet", WINDOW));
    let (event, written_at) = (Event::new("a", "k", ""), std::time::SystemTime::now());
    let message = verdict_outbox::Message { source: event.id, event, written_at, position: 1 };
    for end in ["ROLLBACK", "COMMIT"] {
        database.execute_batch("BEGIN").unwrap();
        assert!(inbox.once(&database, &message).unwrap(), "the effect is not lost");
        database.execute_batch(end).unwrap();
    }
}

#[test]
fn a_payload_with_nan_is_refused_and_an_id_is_written_as_text() {
    for number in [f64::NAN, f64::INFINITY] {
        let error = Event::json("a", "k", &[Some(number)]).unwrap_err();
        assert!(error.to_string().contains("not a finite number"), "{error}");
    }
    let xid = uuid::Uuid::from_u128(7);
    assert_eq!(Event::json("a", "k", &xid).unwrap().payload, format!("\"{xid}\""));
}
