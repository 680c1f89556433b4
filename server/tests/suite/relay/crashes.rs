//! After a broker's crash, each event is in the broker or still in the outbox. The brokers have their packages' settings.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use tokio::time::{Instant, sleep};
use verdict_outbox::{
    Error, Event, Message,
    nats::async_nats::{
        self,
        jetstream::{
            self, Context,
            stream::{Config, DiscardPolicy, RetentionPolicy, StorageType},
        },
    },
    rabbitmq::{
        RabbitMq,
        lapin::{
            ExchangeKind,
            options::{BasicGetOptions, QueueDeclareOptions},
            types::{AMQPValue, FieldTable},
        },
    },
    redis::redis::{self, Commands as _, streams::StreamRangeReply},
};
use verdict_testkit::broker_server::{Broker, BrokerServer, nats_cluster};

use super::status::wait_for_status;
use crate::support::{relay::RelayProcess, stdout};

/// The versions of events.
type Versions = BTreeSet<i64>;

fn add(relay: &RelayProcess, versions: Range<i64>) {
    let transaction = relay.database.unchecked_transaction().unwrap();
    versions.for_each(|version| relay.add(&Event::new("booked", format!("trip {version}"), "A3").version(version)));
    transaction.commit().unwrap();
}

async fn start_relay(kind: &str, url: &str, keys: &str) -> RelayProcess {
    let mut relay = RelayProcess::prepare(kind, url, keys);
    add(&relay, 0..100);
    relay.start(&["relay"]).await;
    relay
}

async fn wait_until_empty(relay: &RelayProcess) {
    relay.wait_for("the outbox is empty", || relay.count("verdict_outbox") == 0).await;
    assert_eq!(relay.count("verdict_parked"), 0);
}

/// The relay keeps this many events, is not ready, and shows the remedy and the opt-out.
async fn assert_refuses(relay: &RelayProcess, remedy: &str, kept: i64) {
    let status = || stdout(&relay.run(&["outbox", "status"]));
    relay.wait_for(remedy, || status().contains(remedy) || relay.count("verdict_outbox") < kept).await;
    assert_eq!(relay.count("verdict_outbox"), kept, "{remedy}");
    wait_for_status(relay, "or set allow_event_loss = true").await;
    relay.wait_for("the log has the remedy", || relay.warnings().contains(remedy)).await;
    assert!(!relay.is_ready());
}

async fn assert_reports_rewinds(relay: &RelayProcess, count: usize) {
    wait_until_empty(relay).await;
    assert_eq!(relay.log().matches("a stream has moved backwards").count(), count);
    assert_eq!(relay.of_lane("rewinds_total"), Some(count as f64));
}

async fn retry<T>(attempt: impl AsyncFn() -> Result<T, Error>) -> T {
    let by = Instant::now() + Duration::from_secs(90);
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => assert!(Instant::now() < by, "{error}"),
        }
        sleep(Duration::from_millis(200)).await;
    }
}

fn run_in_redis(server: &BrokerServer, command: &str) -> redis::Value {
    let mut client = redis::Client::open(server.url()).unwrap();
    redis::Cmd::new().arg(command.split(' ').collect::<Vec<_>>()).query(&mut client).unwrap()
}

async fn read_redis(server: &BrokerServer) -> Versions {
    // It refuses commands while it loads its file.
    let entries: StreamRangeReply =
        retry(async || Ok(redis::Client::open(server.url())?.xrange_all("shop:0:booked")?)).await;
    entries.ids.iter().filter_map(|entry| Message::try_from(entry).unwrap().event.version).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis"]
async fn a_stock_redis_gets_events_only_once_it_keeps_them() {
    // Only the newest can tell when a write of `appendfsync everysec` is on disk.
    for (is_newest, remedy) in [(false, "appendfsync always"), (true, "appendfsync everysec")] {
        let mut server = BrokerServer::start_stock_redis(is_newest, "").await;
        let relay = start_relay("redis", &server.url(), "").await;
        assert_refuses(&relay, "appendonly yes", 100).await;
        server.restart().await;
        assert_eq!(relay.count("verdict_outbox"), 100);

        let mut server = BrokerServer::start_stock_redis(is_newest, &format!("appendonly yes\n{remedy}")).await;
        relay.write("broker.url", &server.url());
        wait_until_empty(&relay).await;
        server.restart().await;
        assert_eq!(read_redis(&server).await, (0..100).collect());
        add(&relay, 100..101);
        assert_reports_rewinds(&relay, 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis"]
async fn settings_of_redis_that_change_at_run_time_are_refused() {
    let server = BrokerServer::start(Broker::Redis).await;
    let relay = start_relay("redis", &server.url(), "").await;
    wait_until_empty(&relay).await;
    let changes = [
        ("CONFIG SET appendfsync no", "set appendfsync always", "CONFIG SET appendfsync always"),
        ("CONFIG SET maxmemory 1gb maxmemory-policy allkeys-lru", "noeviction", "CONFIG SET maxmemory 0"),
        ("ACL SETUSER default -config", "+config|get", "ACL SETUSER default +@all"),
        ("ACL SETUSER default -info", "+info", "ACL SETUSER default +@all"),
        ("CONFIG SET appendonly no", "appendonly yes", "CONFIG SET appendonly yes"),
    ];
    for (version, (change, remedy, repair)) in (100..).zip(changes) {
        run_in_redis(&server, change);
        add(&relay, version..version + 1);
        assert_refuses(&relay, remedy, 1).await;
        run_in_redis(&server, repair);
        wait_until_empty(&relay).await;
    }
    assert_eq!(run_in_redis(&server, "XLEN shop:0:booked"), redis::Value::Int(105));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis"]
async fn a_redis_without_config_is_asked_for_its_disk_also_after_a_repeat_full_tier() {
    let settings = "appendonly yes\nappendfsync no\nrename-command CONFIG HIDDEN";
    let server = BrokerServer::start_stock_redis(true, settings).await;
    let relay = start_relay("redis", &server.url(), "").await;
    assert_refuses(&relay, "has not synced", 100).await;
    // The next attempt finds all events in Redis, and must still wait for them.
    let attempts = || relay.warnings().matches("has not synced").count();
    relay.wait_for("it tries again", || attempts() > 1 || relay.count("verdict_outbox") == 0).await;
    assert_eq!(relay.count("verdict_outbox"), 100);
    run_in_redis(&server, "HIDDEN SET appendfsync everysec");
    wait_until_empty(&relay).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis"]
async fn events_wait_for_a_replica_of_redis() {
    let mut primary = BrokerServer::start_configured(Broker::Redis, "repl-diskless-sync-delay 0").await;
    let follow = format!("replicaof 127.0.0.1 {}", primary.port());
    let replica = BrokerServer::start_configured(Broker::Redis, &follow).await;
    run_in_redis(&primary, "SET synced yes");
    retry(async || Ok(redis::Client::open(replica.url())?.get::<_, String>("synced")?)).await;
    replica.pause();
    let relay = start_relay("redis", &primary.url(), "").await;
    assert_refuses(&relay, "the replica that lags", 100).await;
    replica.resume();
    wait_until_empty(&relay).await;
    primary.lose_disk();
    assert_eq!(read_redis(&replica).await, (0..100).collect());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis"]
async fn with_the_opt_out_a_stock_redis_loses_events_and_that_is_reported() {
    let mut server = BrokerServer::start_stock_redis(false, "").await;
    let relay = start_relay("redis", &server.url(), "allow_event_loss = true").await;
    wait_until_empty(&relay).await;
    server.restart().await;
    add(&relay, 100..101);
    assert_reports_rewinds(&relay, 1).await;
    run_in_redis(&server, "FLUSHALL");
    add(&relay, 101..102);
    assert_reports_rewinds(&relay, 2).await;
}

async fn jetstream(server: &BrokerServer) -> Result<Context, Error> {
    let mut context = jetstream::new(async_nats::connect(server.url()).await?);
    context.set_timeout(Duration::from_secs(2));
    Ok(context)
}

fn stream_config() -> Config {
    Config { name: "shop-0".to_owned(), subjects: vec!["shop.0.>".to_owned()], ..Config::default() }
}

async fn read_nats(server: &BrokerServer) -> Versions {
    retry(async || {
        let stream = jetstream(server).await?.get_stream("shop-0").await?;
        let mut versions = Versions::new();
        for sequence in 1..=stream.cached_info().state.last_sequence {
            versions.extend(Message::try_from(&stream.get_raw_message(sequence).await?)?.event.version);
        }
        Ok(versions)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NATS"]
async fn a_stock_nats_keeps_events_through_a_kill_and_a_lost_disk_is_reported() {
    let mut server = BrokerServer::start(Broker::Nats).await;
    let relay = start_relay("nats", &server.url(), "").await;
    wait_until_empty(&relay).await;
    server.restart().await;
    assert_eq!(read_nats(&server).await, (0..100).collect());
    add(&relay, 100..101);
    assert_reports_rewinds(&relay, 0).await;
    server.lose_disk();
    server.restart().await;
    add(&relay, 101..102);
    assert_reports_rewinds(&relay, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NATS"]
async fn streams_of_nats_that_drop_events_are_refused() {
    let server = BrokerServer::start(Broker::Nats).await;
    let context = jetstream(&server).await.unwrap();
    for (config, remedy) in [
        (Config { storage: StorageType::Memory, ..stream_config() }, "file storage"),
        (Config { retention: RetentionPolicy::Interest, ..stream_config() }, "retention by limits"),
        (Config { max_messages: 10, ..stream_config() }, "discard to new"),
        (Config { max_messages_per_subject: 10, ..stream_config() }, "discard_new_per_subject"),
    ] {
        context.create_stream(config).await.unwrap();
        assert_refuses(&start_relay("nats", &server.url(), "").await, remedy, 100).await;
        wait_until_empty(&start_relay("nats", &server.url(), "allow_event_loss = true").await).await;
        context.delete_stream("shop-0").await.unwrap();
    }
    let max_age = Duration::from_secs(3600);
    let limited = Config { max_age, max_bytes: 1 << 20, discard: DiscardPolicy::New, ..stream_config() };
    context.create_stream(limited.clone()).await.unwrap();
    let relay = start_relay("nats", &server.url(), "").await;
    wait_until_empty(&relay).await;
    context.update_stream(Config { discard: DiscardPolicy::Old, ..limited }).await.unwrap();
    // The relay trusts what it has read for a second.
    sleep(Duration::from_secs(1)).await;
    add(&relay, 100..101);
    assert_refuses(&relay, "discard to new", 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NATS"]
async fn a_single_nats_with_the_name_of_a_cluster_keeps_one_replica() {
    let mut server = BrokerServer::start_configured(Broker::Nats, "cluster {name: edge}").await;
    wait_until_empty(&start_relay("nats", &server.url(), "").await).await;
    server.restart().await;
    assert_eq!(read_nats(&server).await, (0..100).collect());
}

/// `existing` is a stream that holds one event before the relay starts.
async fn lose_one_of_three_disks(existing: Option<Config>) {
    let mut servers = nats_cluster().await;
    let mut expected: Versions = (0..100).collect();
    if let Some(config) = existing {
        retry(async || Ok(jetstream(&servers[0]).await?.create_stream(config.clone()).await?)).await;
        let mut earlier = RelayProcess::prepare("nats", &servers[0].url(), "allow_event_loss = true");
        add(&earlier, -1..0);
        earlier.start(&["relay"]).await;
        wait_until_empty(&earlier).await;
        expected.insert(-1);
    }
    let relay = start_relay("nats", &servers.each_ref().map(BrokerServer::url).join(","), "").await;
    wait_until_empty(&relay).await;
    let info =
        retry(async || Ok(jetstream(&servers[0]).await?.get_stream("shop-0").await?.cached_info().clone())).await;
    assert_eq!(info.config.num_replicas, 3);
    let leader: usize = info.cluster.unwrap().leader.unwrap().trim_start_matches("node-").parse().unwrap();
    servers[leader].lose_disk();
    assert_eq!(read_nats(&servers[(leader + 1) % 3]).await, expected);
    servers[leader].restart().await;
    add(&relay, 100..101);
    expected.insert(100);
    assert_reports_rewinds(&relay, 0).await;
    // While it catches up, the emptied server answers for an empty stream.
    retry(async || if read_nats(&servers[leader]).await == expected { Ok(()) } else { Err("it lacks events".into()) })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NATS"]
async fn a_new_stream_outlives_the_disk_of_one_of_three_nats_servers() {
    lose_one_of_three_disks(None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NATS"]
async fn a_stream_with_one_replica_gets_three_and_outlives_a_disk_full_tier() {
    lose_one_of_three_disks(Some(stream_config())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs RabbitMQ"]
async fn a_stock_rabbitmq_keeps_events_through_a_kill_and_a_transient_exchange_is_refused() {
    let mut server = BrokerServer::start(Broker::RabbitMq).await;
    let rabbitmq = RabbitMq::new(server.url(), "shop");
    let client = rabbitmq.client().await.unwrap();
    let channel = client.create_channel().await.unwrap();
    channel.exchange_declare("shop".into(), ExchangeKind::Topic, Default::default(), Default::default()).await.unwrap();
    let relay = start_relay("rabbitmq", &server.url(), "").await;
    assert_refuses(&relay, "as a durable one", 100).await;

    // The relay waits while there is no queue, so it must find both at once.
    relay.write("broker.url", "amqp://127.0.0.1:1");
    wait_for_status(&relay, "cannot connect").await;
    channel.exchange_delete("shop".into(), Default::default()).await.unwrap();
    verdict_outbox::relay::Connect::connect(&rabbitmq, 0).await.unwrap();
    for kind in ["classic", "quorum"] {
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
        channel.queue_declare(kind.into(), QueueDeclareOptions::durable(), arguments).await.unwrap();
        let (options, arguments) = Default::default();
        channel.queue_bind(kind.into(), "shop".into(), "#".into(), options, arguments).await.unwrap();
    }
    relay.write("broker.url", &server.url());
    wait_until_empty(&relay).await;
    server.restart().await;
    for kind in ["classic", "quorum"] {
        let client = rabbitmq.client().await.unwrap();
        let channel = client.create_channel().await.unwrap();
        let mut versions = Versions::new();
        while let Some(message) = channel.basic_get(kind.into(), BasicGetOptions { no_ack: true }).await.unwrap() {
            versions.extend(Message::try_from(&message.delivery).unwrap().event.version);
        }
        assert_eq!(versions, (0..100).collect(), "{kind}");
    }
}

#[cfg(feature = "kafka")]
mod kafka {
    use verdict_outbox::kafka::rdkafka::{
        ClientConfig, Offset, TopicPartitionList,
        admin::{AdminClient, AdminOptions, NewTopic, TopicReplication},
        consumer::{BaseConsumer, Consumer as _},
    };
    use verdict_testkit::broker_server::BrokerKind;

    use super::*;

    fn config(server: &BrokerServer) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", server.url());
        config
    }

    fn assert_has(server: &BrokerServer, mut missing: Versions) {
        let consumer: BaseConsumer =
            config(server).set("group.id", "test").set("enable.auto.commit", "false").create().unwrap();
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition_offset("shop.booked", 0, Offset::Beginning).unwrap();
        consumer.assign(&partitions).unwrap();
        while !missing.is_empty() {
            let stored = consumer.poll(Duration::from_secs(60)).unwrap_or_else(|| panic!("it lacks {missing:?}"));
            let Ok(stored) = stored else { continue };
            missing.remove(&Message::try_from(&stored.detach()).unwrap().event.version.unwrap());
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs Kafka"]
    async fn a_stock_kafka_keeps_events_through_a_kill_and_a_lost_disk_is_reported() {
        let mut server = BrokerServer::start_configured(BrokerKind::Kafka, "num.partitions=1").await;
        let relay = start_relay("kafka", &server.url(), "").await;
        wait_until_empty(&relay).await;
        server.restart().await;
        assert_has(&server, (0..100).collect());
        add(&relay, 100..101);
        assert_reports_rewinds(&relay, 0).await;
        server.lose_disk();
        server.restart().await;
        add(&relay, 101..102);
        assert_reports_rewinds(&relay, 1).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs Kafka"]
    async fn in_a_cluster_of_kafka_events_wait_for_two_replicas_full_tier() {
        let first = BrokerServer::start_configured(BrokerKind::Kafka, "auto.create.topics.enable=false").await;
        let admin: AdminClient<_> = config(&first).create().unwrap();
        let create = async |name: &str, replicas: &[i32]| {
            let replicas = [replicas];
            let topic = NewTopic::new(name, 1, TopicReplication::Variable(&replicas));
            retry(async || {
                Ok(admin.create_topics([&topic], &AdminOptions::new()).await?.remove(0).map_err(|it| it.1)?)
            })
            .await
        };
        // Kafka's own topics stay on the first server, which the test does not kill.
        create("shop.alone", &[1]).await;
        let mut relay = RelayProcess::prepare("kafka", &first.url(), "");
        relay.add(&Event::new("alone", "trip 7", ""));
        relay.start(&["relay"]).await;
        wait_until_empty(&relay).await;

        let mut second = first.start_kafka_peer().await;
        create("shop.booked", &[1, 2]).await;
        add(&relay, 0..100);
        wait_until_empty(&relay).await;
        second.kill();
        add(&relay, 100..101);
        assert_refuses(&relay, "only one replica of shop.booked is in sync", 1).await;
        second.restart().await;
        wait_until_empty(&relay).await;
        assert_has(&first, (0..101).collect());

        relay.add(&Event::new("alone", "trip 7", ""));
        assert_refuses(&relay, "replication factor of 3", 1).await;
        relay.write(
            "relay.toml",
            &(std::fs::read_to_string(relay.path("relay.toml")).unwrap() + "allow_event_loss = true"),
        );
        relay.start(&["relay"]).await;
        wait_until_empty(&relay).await;
    }
}
