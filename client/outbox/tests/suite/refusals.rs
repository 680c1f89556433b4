//! Neither a refused event nor a slow broker stops a lane.
#![cfg(all(feature = "nats", feature = "redis", feature = "rabbitmq"))]

use std::time::Duration;

use tokio::time::sleep;
#[cfg(feature = "kafka")]
use verdict_outbox::kafka::{Kafka, rdkafka};
use verdict_outbox::{
    Error, Event, Message,
    nats::Nats,
    rabbitmq::{RabbitMq, lapin},
    redis::{Redis, redis::AsyncCommands as _},
    relay::{
        self, BEHIND, Connect, PublishError, Relay, WAITING,
        memory::{MemoryBroker, MemoryOutbox},
    },
};
use verdict_testkit::broker_server::{Broker, BrokerServer};

use crate::common::{
    brokers::{TestBroker as _, TestNats, TestRabbitMq, TestRedis},
    eventually,
};

const TOPIC: &str = "entity.changed";

fn event(topic: &str, bytes: usize) -> Event {
    Event::new(topic, "", vec![0; bytes])
}

/// Puts each refused event into one batch, between two of its key, and one of another key behind them. Checks the parked
/// events and a word of their reason. Returns the events that the broker must have.
async fn assert_parks(broker: impl Connect<Connection: relay::Broker>, refused: &[(Event, &str)]) -> Vec<Event> {
    let _ = tracing_subscriber::fmt().with_test_writer().try_init();
    let (outbox, mut accepted, mut expected) = (MemoryOutbox::default(), Vec::new(), Vec::new());
    for (index, (refused, reason)) in refused.iter().enumerate() {
        let key = format!("trip {index}");
        let [before, behind, other] = [&key, &key, "other"].map(|key| Event::new(TOPIC, key, "A3"));
        expected.extend([(refused.id, *reason), (behind.id, BEHIND)]);
        accepted.extend([before.clone(), other.clone()]);
        [before, Event { key, ..refused.clone() }, behind, other].into_iter().for_each(|event| outbox.add(event));
    }
    let relay = Relay::start("test", [0], outbox.clone(), broker);
    eventually("the lane is empty", Duration::from_secs(120), async || outbox.events().is_empty()).await;
    relay.stop().await;
    let parked: Vec<_> = outbox.parked().into_iter().map(|parked| (parked.stored.event.id, parked.reason)).collect();
    assert_eq!(parked.len(), expected.len(), "{parked:?}");
    for (parked, (id, reason)) in parked.iter().zip(expected) {
        assert!(parked.0 == id && parked.1.contains(reason), "{parked:?}, not {reason:?}");
    }
    accepted
}

fn assert_has_only(messages: &[Message], accepted: &[Event]) {
    let stored: std::collections::BTreeSet<_> = messages.iter().map(|message| message.event.id).collect();
    assert_eq!(stored, accepted.iter().map(|event| event.id).collect(), "the broker has just the accepted events");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NATS"]
async fn refusals_of_nats_are_parked_full_tier() {
    let users = "authorization {users: [{user: a, password: b, permissions: {publish: {deny: shop.0.secret}}}]}";
    let nats = TestNats(BrokerServer::start_configured(Broker::Nats, &format!("{users}\nno_auth_user: a")).await);
    let refused = [(event(TOPIC, 1).header("h", "x".repeat(70_000)), "headers"), (event("secret", 1), "Violation")];
    let accepted = assert_parks(Nats::new(nats.0.url(), "shop"), &refused).await;
    assert_has_only(&nats.messages().await, &accepted);
}

/// Runs a relay until the events are published or parked. Returns the keys of the parked ones, with their reasons.
async fn parked_of(broker: impl Connect<Connection: relay::Broker>, events: &[Event]) -> Vec<(String, String)> {
    let outbox = MemoryOutbox::default();
    events.iter().for_each(|event| outbox.add(event.clone()));
    let relay = Relay::start("test", [0], outbox.clone(), broker);
    eventually("the lane is empty", Duration::from_secs(60), async || outbox.events().is_empty()).await;
    relay.stop().await;
    outbox.parked().into_iter().map(|parked| (parked.stored.event.key, parked.reason)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NATS"]
async fn keys_that_clients_of_nats_would_trim_are_parked() {
    let nats = TestNats(BrokerServer::start(Broker::Nats).await);
    let events = ["k ", " k", "k\t", "k\u{a0}", "k", "k k", ""].map(|key| Event::new(TOPIC, key, ""));
    let parked = parked_of(Nats::new(nats.0.url(), "shop"), &events).await;
    assert!(parked.len() == 4 && parked.iter().all(|(_, reason)| reason.contains("white space")), "{parked:?}");
    assert_eq!(nats.messages().await.iter().map(|message| &message.event.key).collect::<Vec<_>>(), ["k", "k k", ""]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NATS"]
async fn a_full_subject_of_nats_parks_its_events_unless_messages_expire() {
    use verdict_outbox::nats::async_nats::jetstream::{self, stream};

    let server = BrokerServer::start(Broker::Nats).await;
    for (name, max_age, expected) in [("kept", 0, &["second"][..]), ("expiring", 1, &[])] {
        let nats = Nats::new(server.url(), name);
        let config = stream::Config {
            name: format!("{name}-0"),
            subjects: vec![format!("{name}.0.>")],
            max_messages_per_subject: 1,
            discard: stream::DiscardPolicy::New,
            discard_new_per_subject: true,
            max_age: Duration::from_secs(max_age),
            ..stream::Config::default()
        };
        jetstream::new(nats.client().await.unwrap()).create_stream(config).await.unwrap();
        let events = [("a", "first"), ("a", "second"), ("b", "third")].map(|(topic, key)| Event::new(topic, key, ""));
        let parked = parked_of(nats, &events).await;
        assert_eq!(parked.iter().map(|(key, _)| key).collect::<Vec<_>>(), expected, "{parked:?}");
    }
}

/// With the mock cluster of Kafka's client library: a real broker needs a plugin or an old log format for most of these.
#[cfg(feature = "kafka")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs librdkafka"]
async fn what_the_rules_of_a_kafka_topic_forbid_is_parked() {
    use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr as Reply};

    for (reply, text) in [
        (Reply::RD_KAFKA_RESP_ERR_INVALID_TIMESTAMP, "InvalidTimestamp"),
        (Reply::RD_KAFKA_RESP_ERR_POLICY_VIOLATION, "PolicyViolation"),
        (Reply::RD_KAFKA_RESP_ERR_INVALID_MSG_SIZE, "InvalidMessageSize"),
        (Reply::RD_KAFKA_RESP_ERR_UNSUPPORTED_FOR_MESSAGE_FORMAT, "UnsupportedForMessageFormat"),
    ] {
        let cluster = rdkafka::mocking::MockCluster::new(1).unwrap();
        cluster.create_topic("shop.entity.changed", 1, 1).unwrap();
        cluster.request_errors(RDKafkaApiKey::Produce, &[reply]);
        let parked = parked_of(Kafka::new(cluster.bootstrap_servers(), "shop"), &[event(TOPIC, 1)]).await;
        assert!(parked.len() == 1 && parked[0].1.contains(text), "{text}: {parked:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis"]
async fn refusals_of_redis_are_parked() {
    let settings = "proto-max-bulk-len 1mb\nuser relay on >a ~shop:0:entity.* %R~shop:0:readable +@all";
    let server = TestRedis(BrokerServer::start_configured(Broker::Redis, settings).await);
    let redis = Redis::new(&server.0.url().replace("//", "//relay:a@"), "shop").unwrap();
    let () = redis.client().await.unwrap().set("shop:0:entity.text", "").await.unwrap();
    // Redis refuses this one within the batch. Without MULTI it would store the next one of its key.
    let mut accepted = assert_parks(redis.clone(), &[(event("readable", 1), "permissions")]).await;
    assert_has_only(&server.messages().await, &accepted);
    let refused =
        [(event("entity.text", 1), "wrong kind"), (event("secret", 1), "permissions"), (event(TOPIC, 2 << 20), "bulk")];
    accepted.extend(assert_parks(redis, &refused).await);
    assert_has_only(&server.messages().await, &accepted);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs RabbitMQ"]
async fn refusals_of_rabbitmq_are_parked_by_a_user_that_may_only_write() {
    let server = TestRabbitMq(BrokerServer::start_configured(Broker::RabbitMq, "max_message_size = 4096").await);
    let (_connection, channel) = server.channel().await;
    let mut arguments = lapin::types::FieldTable::default();
    arguments.insert("alternate-exchange".into(), lapin::types::AMQPValue::LongString("rest".into()));
    channel.exchange_declare("shop".into(), lapin::ExchangeKind::Topic, Default::default(), arguments).await.unwrap();
    server.bind(TestRabbitMq::QUEUE, &[]).await;
    for call in [
        r#"add_user(<<"a">>, <<"b">>, <<>>)"#,
        r#"set_permissions(<<"a">>, <<"/">>, <<"^$">>, <<"^shop$">>, <<"^$">>, <<>>)"#,
        r#"set_topic_permissions(<<"a">>, <<"/">>, <<"shop">>, <<"^entity">>, <<"^$">>, <<>>)"#,
    ] {
        server.0.run_erlang(&format!("rabbit_auth_backend_internal:{call}"));
    }
    let refused =
        [(event(TOPIC, 1).header("CC", "x"), "CC"), (event(TOPIC, 5000), "size"), (event("secret", 1), "topic")];
    let accepted = assert_parks(RabbitMq::new(server.0.url().replace("//", "//a:b@"), "shop"), &refused).await;
    assert_has_only(&server.messages().await, &accepted);
}

#[cfg(feature = "kafka")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Kafka"]
async fn refusals_of_kafka_are_parked_and_keys_keep_their_partitions_full_tier() {
    use rdkafka::{
        Message as _, Offset, TopicPartitionList,
        admin::{AdminClient, AdminOptions, NewTopic, TopicReplication},
        consumer::{BaseConsumer, Consumer as _},
    };

    use verdict_testkit::broker_server::BrokerKind;

    let server = BrokerServer::start_configured(BrokerKind::Kafka, "auto.create.topics.enable=false").await;
    let kafka = Kafka::new(server.url(), "shop");
    let mut config = kafka.client_config().unwrap();
    let topic = NewTopic::new("shop.entity.changed", 4, TopicReplication::Fixed(1)).set("max.message.bytes", "2000");
    let admin: AdminClient<_> = config.create().unwrap();
    admin.create_topics([&topic], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
    let accepted =
        assert_parks(kafka, &[(event(TOPIC, 5000), "too large"), (event("missing", 1), "Unknown topic")]).await;

    let consumer: BaseConsumer = config.set("group.id", "test").set("enable.auto.commit", "false").create().unwrap();
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition_range(topic.name, 0, 3);
    partitions.set_all_offsets(Offset::Beginning).unwrap();
    consumer.assign(&partitions).unwrap();
    let mut messages = Vec::new();
    while let Some(stored) = consumer.poll(Duration::from_secs(if messages.len() < accepted.len() { 60 } else { 1 })) {
        let stored = stored.unwrap().detach();
        assert_eq!(stored.partition().cast_unsigned(), crc32fast::hash(stored.key().unwrap()) % 4);
        messages.push(Message::try_from(&stored).unwrap());
    }
    assert_has_only(&messages, &accepted);
}

/// Needs a second for each message, and refuses those with a header `refuse`.
#[derive(Clone, Default)]
struct Slow {
    log: MemoryBroker,
    stores_before_the_wait: bool,
}

impl Connect for Slow {
    type Connection = Self;

    async fn connect(&self, _lane: u16) -> Result<Self, Error> {
        Ok(self.clone())
    }
}

impl relay::Broker for Slow {
    fn check(&self, _event: &Event) -> Result<(), String> {
        Ok(())
    }

    async fn publish(&mut self, messages: &[Message]) -> Result<(), PublishError> {
        if let Some(reason) = messages.iter().find_map(|message| message.event.headers.get("refuse")) {
            return Err(PublishError::permanent(0, reason));
        }
        let last = self.log.messages().last().map_or(0, |last| last.position);
        if self.stores_before_the_wait {
            self.log.publish(messages).await?;
        }
        sleep(Duration::from_secs(messages.iter().filter(|message| message.position > last).count() as u64)).await;
        self.log.publish(messages).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_broker_gets_smaller_batches_and_each_event_once() {
    for stores_before_the_wait in [false, true] {
        let (outbox, broker) = (MemoryOutbox::default(), Slow { stores_before_the_wait, ..Slow::default() });
        (0..600).for_each(|version| outbox.add(event(TOPIC, 100).version(version)));
        let _relay = Relay::start("test", [0], outbox.clone(), broker.clone());
        sleep(Duration::from_secs(900)).await;
        let versions: Vec<_> = broker.log.messages().iter().filter_map(|message| message.event.version).collect();
        assert_eq!((versions, outbox.events().len()), ((0..600).collect(), 0));
    }
}

#[tokio::test(start_paused = true)]
async fn the_text_of_a_refusal_is_never_a_marker_and_can_be_stored() {
    let long = "é".repeat(70_000);
    let texts = [
        (BEHIND, "refused: behind"),
        (WAITING, "refused: waiting"),
        ("Béhind ", "refused: "),
        ("a\0\n", "a\\u{0}\\n"),
        (&long, "…"),
    ];
    let broker = Slow::default();
    let refused = texts.map(|(text, stored)| (event(TOPIC, 1).header("refuse", text), stored));
    let accepted = assert_parks(broker.clone(), &refused).await;
    assert_has_only(&broker.log.messages(), &accepted);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis"]
async fn a_redrive_follows_a_limit_that_was_raised() {
    let server = TestRedis(BrokerServer::start_configured(Broker::Redis, "proto-max-bulk-len 1mb").await);
    let (outbox, redis) = (MemoryOutbox::default(), Redis::new(&server.0.url(), "shop").unwrap());
    outbox.add(Event::new(TOPIC, "large", vec![0; 2 << 20]));
    let relay = Relay::start("test", [0], outbox.clone(), redis.clone());
    eventually("it is parked", Duration::from_secs(60), async || outbox.parked().len() == 1).await;
    let mut raise = verdict_outbox::redis::redis::cmd("CONFIG");
    raise.arg(&["SET", "proto-max-bulk-len", "4mb"]).exec_async(&mut redis.client().await.unwrap()).await.unwrap();
    outbox.redrive("large");
    eventually("it is published", Duration::from_secs(60), async || relay.stats().published == 1).await;
    relay.stop().await;
}
