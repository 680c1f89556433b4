//! What is special about the relay's reads and writes in PostgreSQL and MariaDB.

use std::time::Duration;

use futures_util::future::join_all;
use verdict_outbox::relay::{Relay, memory::MemoryBroker};

use crate::common::{Ending, Entities, eventually};

async fn publishes(broker: &MemoryBroker, events: usize, within: Duration) {
    eventually(&format!("{events} events"), within, async || broker.messages().len() >= events).await;
}

/// A branch in doubt holds back only its own event.
async fn a_branch_in_doubt_holds_back_its_own_event(entities: impl Entities) {
    let broker = MemoryBroker::default();
    let relay = Relay::start("test", [0], entities.relay(), broker.clone());
    entities.change(1, Duration::ZERO, Ending::Commit).await;
    publishes(&broker, 1, Duration::from_secs(10)).await;

    let prepare = Ending::Prepare { settle_after: Duration::from_secs(4), commit: true };
    // The branch stays in doubt while its future is not polled, however long the other writers take.
    let mut in_doubt = Box::pin(entities.change(0, Duration::ZERO, prepare));
    assert!(tokio::time::timeout(Duration::from_secs(3), &mut in_doubt).await.is_err());
    for batch in 1..=10 {
        join_all((1..=20).map(|entity| entities.change(entity, Duration::ZERO, Ending::Commit))).await;
        publishes(&broker, 1 + batch * 20, Duration::from_secs(2)).await;
    }
    assert_eq!(broker.messages().len(), 201);
    // By then a relay of MariaDB reads on above the branch's number.
    tokio::time::sleep(Duration::from_secs(3)).await;
    in_doubt.await;
    publishes(&broker, 202, Duration::from_secs(2)).await;
    relay.stop().await;
}

#[cfg(feature = "postgres")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_branch_in_doubt_in_postgresql_holds_back_its_own_event() {
    a_branch_in_doubt_holds_back_its_own_event(crate::common::postgres::PostgresEntities::start(1).await).await;
}

#[cfg(feature = "mysql")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MariaDB"]
async fn a_branch_in_doubt_in_mariadb_holds_back_its_own_event() {
    a_branch_in_doubt_holds_back_its_own_event(crate::common::mariadb::MariadbEntities::start(1).await).await;
}

/// A snapshot of PostgreSQL lists a running transaction only if a younger one has ended.
#[cfg(feature = "postgres")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_late_event_of_the_youngest_transaction_is_read() {
    use verdict_outbox::relay::{Connect as _, Store as _};

    let entities = crate::common::postgres::PostgresEntities::start(1).await;
    let mut store = entities.relay().connect(0).await.unwrap();
    let (older, younger) = (entities.client().await, entities.client().await);
    older.batch_execute("BEGIN; SELECT pg_current_xact_id()").await.unwrap();
    younger.batch_execute("BEGIN").await.unwrap();
    entities.change_in(&younger, 1).await;
    entities.change_in(&older, 2).await;
    older.batch_execute("COMMIT").await.unwrap();
    let first = store.read(&[], 10).await.unwrap();
    assert_eq!(first.iter().map(|it| &it.event.key).collect::<Vec<_>>(), ["entity 2"]);
    younger.batch_execute("COMMIT").await.unwrap();
    let late = store.read(&[first[0].seq], 10).await.unwrap();
    assert_eq!(late.iter().map(|it| &it.event.key).collect::<Vec<_>>(), ["entity 1"], "the late event is read");
}

/// Programs in other languages insert the row themselves.
#[cfg(feature = "sqlite")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_payload_that_was_written_as_text_in_sqlite_is_published() {
    let entities = crate::common::sqlite::SqliteEntities::create(1);
    let insert = "INSERT INTO verdict_outbox (id, topic, key, payload, at) \
                  VALUES ('0190a5e0-0000-7000-8000-000000000001', 'trip.booked', 'trip 7', '{\"seat\": \"A3\"}', 0)";
    entities.connect().execute(insert, []).unwrap();
    let broker = MemoryBroker::default();
    let relay = Relay::start("test", [0], entities.relay(), broker.clone());
    publishes(&broker, 1, Duration::from_secs(10)).await;
    assert_eq!(broker.messages()[0].event.payload, "{\"seat\": \"A3\"}");
    relay.stop().await;
}

/// The events were written on a server whose transaction ids were higher, and restored here.
#[cfg(feature = "postgres")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn events_of_a_restored_outbox_are_published() {
    let entities = crate::common::postgres::PostgresEntities::start(1).await;
    for entity in 0..3 {
        entities.change(entity, Duration::ZERO, Ending::Commit).await;
    }
    let client = entities.client().await;
    client.batch_execute("UPDATE verdict_outbox SET tx = '4000000000'").await.unwrap();
    let broker = MemoryBroker::default();
    let _relay = Relay::start("test", [0], entities.relay(), broker.clone());
    publishes(&broker, 3, Duration::from_secs(10)).await;
    for entity in 0..3 {
        entities.change(entity, Duration::ZERO, Ending::Commit).await;
    }
    publishes(&broker, 6, Duration::from_secs(10)).await;
}

/// Beside a reader that holds a snapshot, the relay walks over none of the deleted rows. It holds
/// back nothing itself: without that reader the tables become small again.
#[cfg(feature = "postgres")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn deleted_events_are_in_nobodys_way() {
    const EVENTS: usize = 20_000;

    let entities = crate::common::postgres::PostgresEntities::start(1).await;
    let (reader, client) = (entities.client().await, entities.client().await);
    reader.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM verdict_outbox").await.unwrap();

    let broker = MemoryBroker::default();
    let _relay = Relay::start("test", [0], entities.relay(), broker.clone());
    let many = "INSERT INTO verdict_outbox (topic, key, payload) SELECT 'moved', 'bus ' || n % 100, '' \
                FROM generate_series(1, $1::int) n";
    let in_ten_batches = i32::try_from(EVENTS / 10).unwrap();
    for _ in 0..10 {
        client.execute(many, &[&in_ten_batches]).await.unwrap();
    }
    publishes(&broker, EVENTS, Duration::from_secs(60)).await;
    let empty = async || {
        let count = client.query_one("SELECT count(*) FROM verdict_outbox", &[]).await.unwrap();
        count.get::<_, i64>(0) == 0
    };
    eventually("the last batch is deleted", Duration::from_secs(5), empty).await;

    // The server reports its counters once a second.
    let second = || tokio::time::sleep(Duration::from_millis(1500));
    second().await;
    let before = reads(&client).await;
    second().await;
    let after = reads(&client).await;
    let (polls, rows) = (after.0 - before.0, after.1 - before.1);
    assert!(polls > 20, "{polls} polls");
    assert!(rows < polls * 10, "{polls} polls have read {rows} index entries");

    reader.batch_execute("COMMIT").await.unwrap();
    for table in ["verdict_outbox", "verdict_relay"] {
        client.batch_execute(&format!("VACUUM {table}")).await.unwrap();
    }
    let size = "SELECT (pg_relation_size('verdict_outbox') + pg_relation_size('verdict_relay'))::bigint, \
                (SELECT count(*) FROM pg_replication_slots)";
    let size = client.query_one(size, &[]).await.unwrap();
    assert!(size.get::<_, i64>(0) < 100_000, "{} bytes", size.get::<_, i64>(0));
    assert_eq!(size.get::<_, i64>(1), 0, "replication slots");
}

/// Scans of the outbox by index, and the index entries that they have read.
#[cfg(feature = "postgres")]
async fn reads(client: &verdict_outbox::postgres::tokio_postgres::Client) -> (i64, i64) {
    let reads = "SELECT sum(idx_scan)::bigint, sum(idx_tup_read)::bigint FROM pg_stat_user_indexes \
                 WHERE relname = 'verdict_outbox'";
    let reads = client.query_one(reads, &[]).await.unwrap();
    (reads.get(0), reads.get(1))
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn a_connection_string_is_no_sqlite_path() {
    use verdict_outbox::{relay::Connect as _, sqlite::Database};
    let folder = tempfile::tempdir().unwrap();
    for name in ["password=secret dbname=shop", "mysql://app:secret@localhost/shop"] {
        let error = Database::new(folder.path().join(name)).connect(0).await.unwrap_err().to_string();
        assert!(error.contains("connection string") && !error.contains("secret"), "{error}");
    }
}
