//! The main test, on each database: writers, relays that fail and hang, and events that the broker refuses. In the end,
//! each event has been published, in order within its key, with one position.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::{
    task::JoinSet,
    time::{sleep, sleep_until},
};
use tracing_subscriber::EnvFilter;
use verdict_outbox::relay::{Relay, memory::MemoryBroker};
#[cfg(any(feature = "nats", feature = "redis"))]
use verdict_testkit::broker_server::{Broker, BrokerServer};

#[cfg(feature = "nats")]
use crate::common::brokers::TestNats;
#[cfg(feature = "redis")]
use crate::common::brokers::TestRedis;
#[cfg(feature = "sqlite")]
use crate::common::sqlite::SqliteEntities;
use crate::common::{
    ENTITIES, Ending, Entities,
    brokers::TestBroker,
    eventually,
    faults::{Faults, Faulty},
};

#[cfg(feature = "postgres")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn events_from_postgresql_keep_their_order() {
    events_keep_their_order(crate::common::postgres::PostgresEntities::start(1).await, 12, MemoryBroker::default())
        .await;
}

#[cfg(feature = "mysql")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MariaDB"]
async fn events_from_mariadb_keep_their_order_full_tier() {
    events_keep_their_order(crate::common::mariadb::MariadbEntities::start(1).await, 12, MemoryBroker::default()).await;
}

#[cfg(feature = "sqlite")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn events_from_sqlite_keep_their_order_full_tier() {
    events_keep_their_order(SqliteEntities::create(1), 4, MemoryBroker::default()).await;
}

#[cfg(all(feature = "nats", feature = "sqlite"))]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NATS"]
async fn nats_stores_each_event_once() {
    let server = BrokerServer::start(Broker::Nats).await;
    events_keep_their_order(SqliteEntities::create(1), 4, TestNats(server)).await;
}

#[cfg(all(feature = "redis", feature = "sqlite"))]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis"]
async fn redis_stores_each_event_once_full_tier() {
    let server = BrokerServer::start(Broker::Redis).await;
    events_keep_their_order(SqliteEntities::create(1), 4, TestRedis(server)).await;
}

#[cfg(all(feature = "rabbitmq", feature = "sqlite"))]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs RabbitMQ"]
async fn rabbitmq_stores_each_event_full_tier() {
    events_keep_their_order(SqliteEntities::create(1), 4, crate::common::brokers::TestRabbitMq::start().await).await;
}

/// With the mock cluster of Kafka's client library.
#[cfg(all(feature = "kafka", feature = "sqlite"))]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs librdkafka"]
async fn kafka_stores_each_event_full_tier() {
    let cluster = verdict_outbox::kafka::rdkafka::mocking::MockCluster::new(3).unwrap();
    // One partition, so that the test sees the order in which the messages were stored.
    cluster.create_topic("shop.entity.changed", 1, 3).unwrap();
    let broker = crate::common::brokers::TestKafka(cluster.bootstrap_servers());
    events_keep_their_order(SqliteEntities::create(1), 4, broker).await;
}

async fn events_keep_their_order<B: TestBroker>(entities: impl Entities, writers: u32, mut broker: B) {
    // `RUST_LOG=info` shows what the relays do.
    let _ = tracing_subscriber::fmt().with_env_filter(EnvFilter::from_default_env()).with_test_writer().try_init();
    let entities = Arc::new(entities);
    let seed = rand::random();
    println!("seed {seed}");
    let faults = Faults::new(seed);
    let start = |name: &str| {
        Relay::start(name, [0], Faulty::new(entities.relay(), &faults), Faulty::new(broker.connect(), &faults))
    };
    let relays = [start("one"), start("other")];

    let until = Instant::now() + Duration::from_secs(10);
    let mut tasks = JoinSet::new();
    for writer in 0..writers {
        let (entities, mut random) = (Arc::clone(&entities), StdRng::seed_from_u64(seed.wrapping_add(writer.into())));
        tasks.spawn(async move {
            while Instant::now() < until {
                // Each writer prepares its own entities only, so that names of prepared transactions are unique.
                let own = random.random_range(0..ENTITIES / writers) * writers + writer;
                let pause = Duration::from_millis(random.random_range(0..8));
                let settle_after = Duration::from_millis(random.random_range(0..3000));
                let (entity, ending) = match random.random_range(0..100) {
                    0..85 => (random.random_range(0..ENTITIES), Ending::Commit),
                    85..95 => (random.random_range(0..ENTITIES), Ending::Rollback),
                    _ => (own, Ending::Prepare { settle_after, commit: random.random() }),
                };
                entities.change(entity, pause, ending).await;
            }
        });
    }
    let mut restart_at = tokio::time::Instant::now() + Duration::from_secs(4);
    while !tasks.is_empty() {
        tokio::select! {
            writer = tasks.join_next() => writer.unwrap().unwrap(),
            () = sleep(Duration::from_millis(700)) => entities.redrive().await,
            () = sleep_until(restart_at) => {
                broker.restart().await;
                restart_at += Duration::from_secs(60);
            }
        }
    }
    faults.end();
    eventually("all events are published", Duration::from_secs(30), async || {
        entities.redrive().await;
        entities.unpublished().await == 0
    })
    .await;
    println!("{:?}", relays.each_ref().map(Relay::stats));

    let (mut positions, mut published) = (HashMap::new(), BTreeMap::<String, i64>::new());
    for message in broker.messages().await {
        let (event, version) = (&message.event, message.event.version.unwrap());
        if let Some(position) = positions.insert(event.id, message.position) {
            assert!(B::STORES_REPEATS, "{event:?} is published twice, at {position} and {}", message.position);
            assert_eq!(position, message.position, "{event:?} is repeated at another position");
            continue;
        }
        let before = published.insert(event.key.clone(), version).unwrap_or_default();
        assert_eq!(before + 1, version, "{event:?}");
    }
    assert_eq!(published, entities.versions().await);
    for relay in relays {
        relay.stop().await;
    }
}
