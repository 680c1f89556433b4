//! `verdict relay` with each broker as it runs in production: TLS, a client certificate, a login, and a silent host.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::TcpListener,
    ops::RangeInclusive,
};

use verdict_connect::tls::Tls;
use verdict_outbox::{
    Endpoint, Event, Message,
    nats::{Nats, async_nats::jetstream},
    rabbitmq::{
        RabbitMq,
        lapin::options::{BasicGetOptions, QueueDeclareOptions},
    },
    redis::{
        Redis,
        redis::{AsyncCommands as _, streams::StreamRangeReply},
    },
    relay::Connect as _,
};
use verdict_testkit::broker_server::{BrokerKind, BrokerServer};

use crate::support::relay::RelayProcess;

/// What no log may contain.
const SECRET: &str = "quince";
const PASSWORDS: [&str; 2] = ["quince@/1", "quince@/2"];
const KEYS: [&str; 4] = ["21", "foobar", "abc", "a-little-bit-long-string"];
const VERSIONS: i64 = 60;

fn endpoint(server: &BrokerServer) -> Endpoint {
    let (ca, certificate) = (Some(server.file("ca.pem")), Some(server.file("client.pem")));
    Endpoint::new(server.url()).tls(Tls { ca, certificate, ..Tls::default() })
}

fn kafka_login(mechanism: &str, password: &str) -> String {
    format!("sasl.mechanism={mechanism}\nsasl.username=relay\nsasl.password={password}\n")
}

/// One process of the relay lives through all changes. `denial` is how the broker reports a wrong password.
async fn deliver(server: &mut BrokerServer, kind: &str, keys: &str, denial: &str) {
    let keys = format!("ca = 'ca.pem'\ncert = {:?}\n{keys}", server.file("client.pem"));
    let mut relay = RelayProcess::prepare(kind, &server.url(), &keys);
    relay.write("kafka.properties", &kafka_login("SCRAM-SHA-512", PASSWORDS[0]));
    fs::copy(server.file("other-ca.pem"), relay.path("ca.pem")).unwrap();
    relay.start(&["relay"]).await;
    let add = |versions: RangeInclusive<i64>| {
        for version in versions {
            KEYS.iter().for_each(|key| relay.add(&Event::new("booked", *key, "A3").version(version)));
        }
    };
    let logs = async |words: &[&str]| {
        let has_words = |line: &str| words.iter().all(|word| line.contains(word));
        relay.wait_for(&words.join(" "), || relay.warnings().to_lowercase().lines().any(has_words)).await;
    };
    let is_drained = || relay.count("verdict_outbox") == 0 && relay.is_ready();

    add(1..=20);
    logs(&["127.0.0.1", "certificate"]).await;
    relay.write("broker.url", &server.url().replace("127.0.0.1", "localhost"));
    fs::copy(server.file("ca.pem"), relay.path("ca.pem")).unwrap();
    logs(&["localhost", "certificate"]).await;
    assert_eq!((relay.is_ready(), relay.of_lane("published_total")), (false, Some(0.0)));

    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent_url = server.url().replace(&server.port().to_string(), &silent.local_addr().unwrap().port().to_string());
    relay.write("broker.url", &format!("{silent_url},{}", server.url()));
    relay.wait_for("the second host has the events", is_drained).await;

    relay.write("broker.url", &server.url());
    relay.write("kafka.properties", &kafka_login("PLAIN", PASSWORDS[0]));
    server.change_password(PASSWORDS[1]);
    add(21..=40);
    server.kill();
    add(41..=VERSIONS);
    relay.wait_for("it is not ready", || !relay.is_ready()).await;
    server.restart().await;
    logs(&[denial]).await;
    relay.write("broker.url", &server.url());
    relay.write("kafka.properties", &kafka_login("PLAIN", PASSWORDS[1]));
    relay.wait_for("the new password is used", is_drained).await;

    assert_eq!(relay.count("verdict_parked"), 0);
    let (log, bytes) = (relay.log(), format!("{:?}", SECRET.as_bytes()));
    assert_eq!(log.lines().find(|line| line.contains(SECRET) || line.contains(bytes.trim_matches(['[', ']']))), None);
}

fn assert_complete_and_in_order(messages: Vec<Message>, may_repeat: bool) {
    let (mut seen, mut versions) = (BTreeSet::new(), BTreeMap::<_, Vec<_>>::new());
    for message in messages.into_iter().filter(|message| seen.insert(message.event.id) || !may_repeat) {
        versions.entry(message.event.key).or_default().extend(message.event.version);
    }
    assert_eq!(versions, BTreeMap::from(KEYS.map(|key| (key.to_owned(), Vec::from_iter(1..=VERSIONS)))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NATS"]
async fn nats_gets_every_event_through_a_kill_and_a_new_password() {
    let mut server = BrokerServer::start_secured(BrokerKind::Nats, PASSWORDS[0]).await;
    deliver(&mut server, "nats", "", "authorization violation").await;
    let client = Nats::at(endpoint(&server), "shop").client().await.unwrap();
    let stream = jetstream::new(client).get_stream("shop-0").await.unwrap();
    let mut messages = Vec::new();
    for sequence in 1..=stream.cached_info().state.last_sequence {
        messages.push(Message::try_from(&stream.get_raw_message(sequence).await.unwrap()).unwrap());
    }
    assert_complete_and_in_order(messages, false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis"]
async fn redis_gets_every_event_through_a_kill_and_a_new_password() {
    let mut server = BrokerServer::start_secured(BrokerKind::Redis, PASSWORDS[0]).await;
    deliver(&mut server, "redis", "", "password").await;
    let mut client = Redis::at(endpoint(&server), "shop").client().await.unwrap();
    let entries: StreamRangeReply = client.xrange_all("shop:0:booked").await.unwrap();
    assert_complete_and_in_order(entries.ids.iter().map(|entry| entry.try_into().unwrap()).collect(), false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs RabbitMQ"]
async fn rabbitmq_gets_every_event_through_a_kill_and_a_new_password_full_tier() {
    let mut server = BrokerServer::start_secured(BrokerKind::RabbitMq, PASSWORDS[0]).await;
    let rabbitmq = RabbitMq::at(endpoint(&server), "shop");
    rabbitmq.connect(0).await.unwrap();
    let channel = rabbitmq.client().await.unwrap().create_channel().await.unwrap();
    channel.queue_declare("all".into(), QueueDeclareOptions::durable(), Default::default()).await.unwrap();
    channel.queue_bind("all".into(), "shop".into(), "#".into(), Default::default(), Default::default()).await.unwrap();
    deliver(&mut server, "rabbitmq", "", "login was refused").await;
    let channel = RabbitMq::at(endpoint(&server), "shop").client().await.unwrap().create_channel().await.unwrap();
    let mut messages = Vec::new();
    while let Some(message) = channel.basic_get("all".into(), BasicGetOptions { no_ack: true }).await.unwrap() {
        messages.push(Message::try_from(&message.delivery).unwrap());
    }
    assert_complete_and_in_order(messages, true);
}

#[cfg(feature = "kafka")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Kafka"]
async fn kafka_gets_every_event_through_a_kill_and_a_new_password_full_tier() {
    use verdict_outbox::kafka::{
        Kafka,
        rdkafka::{
            Message as _, Offset, TopicPartitionList,
            consumer::{BaseConsumer, Consumer as _},
        },
    };
    /// Of the keys, by `Utils.murmur2` of Kafka's Java client.
    const HASHES: [i32; 4] = [-973_932_308, -790_332_482, 479_470_107, -985_981_536];

    let mut server = BrokerServer::start_secured(BrokerKind::Kafka, PASSWORDS[0]).await;
    deliver(
        &mut server,
        "kafka",
        "properties_file = 'kafka.properties'\npartitioner = 'java'",
        "invalid username or password",
    )
    .await;
    let kafka = Kafka::at(endpoint(&server), "shop").properties(kafka_login("PLAIN", PASSWORDS[1]).into());
    let consumer: BaseConsumer =
        kafka.client_config().unwrap().set("group.id", "test").set("enable.auto.commit", "false").create().unwrap();
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition_range("shop.booked", 0, 3);
    partitions.set_all_offsets(Offset::Beginning).unwrap();
    consumer.assign(&partitions).unwrap();
    let (mut messages, mut ended) = (Vec::new(), BTreeSet::new());
    while ended.len() < KEYS.len() {
        let stored = consumer.poll(std::time::Duration::from_secs(60)).expect("events are missing").unwrap().detach();
        let message = Message::try_from(&stored).unwrap();
        let key = KEYS.iter().position(|key| *key == message.event.key).unwrap();
        assert_eq!(stored.partition(), (HASHES[key] & i32::MAX) % 4, "Java's partition");
        ended.extend((message.event.version == Some(VERSIONS)).then_some(key));
        messages.push(message);
    }
    assert_complete_and_in_order(messages, true);
}
