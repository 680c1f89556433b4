//! What is special about each broker.

use std::time::Duration;

use verdict_outbox::{
    Event, Message,
    relay::{Relay, memory::MemoryOutbox},
};

use crate::common::eventually;

#[cfg(feature = "rabbitmq")]
mod rabbitmq {
    use futures_util::StreamExt as _;
    use verdict_outbox::rabbitmq::lapin::{Channel, options::BasicNackOptions, types::AMQPValue};

    use super::*;
    use crate::common::brokers::{TestBroker as _, TestRabbitMq};

    /// An event that no queue receives counts as not published.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs RabbitMQ"]
    async fn events_wait_for_a_queue_and_for_room_in_it_full_tier() {
        let broker = TestRabbitMq::start().await;
        let (_connection, channel) = broker.channel().await;
        channel.queue_delete(TestRabbitMq::QUEUE.into(), Default::default()).await.unwrap();
        let outbox = MemoryOutbox::default();
        let relay = Relay::start("test", [0], outbox.clone(), broker.connect());
        outbox.add(Event::new("trip.booked", "trip 7", "").version(1));
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!((relay.stats().published, outbox.parked().len()), (0, 0));

        // A full queue refuses some events of a burst. The later ones of their key wait, and stay in order.
        broker
            .bind(
                "short",
                &[
                    ("x-max-length", AMQPValue::LongInt(5)),
                    ("x-overflow", AMQPValue::LongString("reject-publish".into())),
                ],
            )
            .await;
        for version in 2..=200 {
            outbox.add(Event::new("trip.booked", "trip 7", "").version(version));
        }
        let mut versions = Vec::new();
        let by = std::time::Instant::now() + Duration::from_secs(120);
        while !versions.contains(&200) {
            assert!(std::time::Instant::now() < by, "the last event has not arrived, only {versions:?}");
            for message in broker.take("short").await {
                let version = message.event.version.unwrap();
                if !versions.contains(&version) {
                    versions.push(version);
                }
            }
        }
        assert_eq!(versions, (1..=200).collect::<Vec<_>>());
        relay.stop().await;
    }

    /// A message that a consumer gives back comes again behind later ones. An inbox that remembers ids loses none.
    #[cfg(feature = "sqlite")]
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs RabbitMQ"]
    async fn a_message_that_comes_again_behind_later_ones_is_applied_full_tier() {
        let broker = TestRabbitMq::start().await;
        broker.bind("classic", &[]).await;
        let outbox = MemoryOutbox::default();
        let relay = Relay::start("test", [0], outbox.clone(), broker.connect());
        for version in 1..=50 {
            outbox.add(Event::new("trip.booked", "trip 7", "").version(version));
        }
        for queue in [TestRabbitMq::QUEUE, "classic"] {
            let (_connection, channel) = broker.channel().await;
            assert_eq!(apply_all(&channel, queue).await, 50, "{queue}");
        }
        relay.stop().await;
    }

    /// Gives each fourth message back at first. Returns how many were applied.
    async fn apply_all(channel: &Channel, queue: &str) -> u64 {
        use verdict_outbox::{
            Window,
            sqlite::{Inbox, SCHEMA, rusqlite::Connection},
        };
        let database = Connection::open_in_memory().unwrap();
        database.execute_batch(SCHEMA).unwrap();
        let (day, none) = (Duration::from_secs(86_400), Duration::ZERO);
        let inbox = Inbox::new(queue, Window { retries: day, outage: none, redrive: none, replay: none });
        let (tag, options, arguments) = Default::default();
        let mut deliveries = channel.basic_consume(queue.into(), tag, options, arguments).await.unwrap();
        let mut applied = 0;
        while applied < 50 {
            let delivery = tokio::time::timeout(Duration::from_secs(20), deliveries.next()).await;
            let delivery = delivery.unwrap_or_else(|_| panic!("{applied} messages arrived")).unwrap().unwrap();
            let message = Message::try_from(&delivery).unwrap();
            if !delivery.redelivered && message.event.version.unwrap() % 4 == 0 {
                delivery.nack(BasicNackOptions { requeue: true, ..BasicNackOptions::default() }).await.unwrap();
                continue;
            }
            database.execute_batch("BEGIN").unwrap();
            applied += u64::from(inbox.once(&database, &message).unwrap());
            database.execute_batch("COMMIT").unwrap();
            delivery.ack(Default::default()).await.unwrap();
        }
        applied
    }
}

#[cfg(feature = "nats")]
mod nats {
    use verdict_outbox::nats::{
        Nats,
        async_nats::{connect, jetstream},
    };
    use verdict_testkit::broker_server::{Broker, BrokerServer, nats_cluster};

    use super::*;
    use crate::common::brokers::{TestBroker as _, TestNats};

    /// The paused relay does not know that its successor has stored the second event.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs NATS"]
    async fn a_paused_relay_repeats_no_event_of_its_successor() {
        use verdict_outbox::relay::{Broker as _, Connect as _};
        let broker = TestNats(BrokerServer::start(Broker::Nats).await);
        let [first, second, third] = [1, 2, 3].map(|position| Message {
            event: Event::new("trip.booked", "trip 7", "").version(position),
            written_at: std::time::SystemTime::now(),
            source: uuid::Uuid::nil(),
            position,
        });
        let mut paused = broker.connect().connect(0).await.unwrap();
        paused.publish(&[first]).await.unwrap();
        let mut successor = broker.connect().connect(0).await.unwrap();
        successor.publish(std::slice::from_ref(&second)).await.unwrap();

        let batch = [second, third];
        if paused.publish(&batch).await.is_err() {
            paused.publish(&batch).await.unwrap();
        }
        let positions: Vec<_> = broker.messages().await.iter().map(|message| message.position).collect();
        assert_eq!(positions, [1, 2, 3], "each event is stored once");
    }

    /// The leader of the stream is killed while events are published. Each is stored once.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs NATS"]
    async fn events_survive_the_leader_of_their_stream_full_tier() {
        let mut servers = nats_cluster().await;
        let urls = servers.each_ref().map(|server| server.url());
        let context = jetstream::new(connect(&urls[..]).await.unwrap());
        let stream = jetstream::stream::Config {
            name: "shop-0".to_owned(),
            subjects: vec!["shop.0.>".to_owned()],
            num_replicas: 3,
            ..Default::default()
        };
        // The servers elect a leader first.
        eventually("the stream exists", Duration::from_secs(30), async || {
            context.create_stream(stream.clone()).await.is_ok()
        })
        .await;

        let outbox = MemoryOutbox::default();
        let relay = Relay::start("test", [0], outbox.clone(), Nats::new(urls.join(","), "shop"));
        for version in 1..=2000 {
            outbox.add(Event::new("trip.booked", format!("trip {}", version % 7), "").version(version));
            tokio::time::sleep(Duration::from_millis(2)).await;
            if version == 1000 {
                let info = context.get_stream("shop-0").await.unwrap().cached_info().clone();
                let leader = info.cluster.and_then(|cluster| cluster.leader).expect("the stream has a leader");
                let leader: usize = leader.trim_start_matches("node-").parse().unwrap();
                servers[leader].kill();
            }
        }
        eventually("all events are published", Duration::from_secs(60), async || outbox.events().is_empty()).await;
        relay.stop().await;
        let mut stream = context.get_stream("shop-0").await.unwrap();
        assert_eq!(stream.info().await.unwrap().state.last_sequence, 2000);
        for (sequence, version) in (1..=2000).zip(1..).step_by(97) {
            let message = Message::try_from(&stream.get_raw_message(sequence).await.unwrap()).unwrap();
            assert_eq!(message.event.version, Some(version));
        }
    }
}

#[cfg(all(feature = "nats", feature = "redis"))]
mod shared_names {
    use verdict_outbox::relay::{Broker, Connect, PublishError};
    use verdict_testkit::broker_server::{Broker as Kind, BrokerServer};

    use super::*;
    use crate::common::brokers::{TestBroker as _, TestNats};

    /// The other outbox takes the place of the batch's first event, so the broker stores only the later ones.
    async fn assert_a_refused_event_does_not_count_as_stored(broker: impl Connect<Connection: Broker>) {
        let message = |source, position| Message {
            event: Event::new("trip.booked", "trip 7", ""),
            written_at: std::time::SystemTime::now(),
            source: uuid::Uuid::from_u128(source),
            position,
        };
        let mut own = broker.connect(0).await.unwrap();
        own.publish(&[message(1, 1)]).await.unwrap();
        broker.connect(0).await.unwrap().publish(&[message(2, 2)]).await.unwrap();
        let batch = [message(1, 2), message(1, 3), message(1, 4)];
        own.publish(&batch).await.unwrap_err();
        let repeat = own.publish(&batch).await;
        assert!(matches!(repeat, Err(PublishError::PositionTaken { last: 4 })), "{repeat:?}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs NATS and Redis"]
    async fn two_outboxes_with_one_name_lose_no_event() {
        let nats = TestNats(BrokerServer::start(Kind::Nats).await);
        assert_a_refused_event_does_not_count_as_stored(nats.connect()).await;
        let redis = BrokerServer::start(Kind::Redis).await;
        let redis = verdict_outbox::redis::Redis::new(&redis.url(), "shop").unwrap();
        assert_a_refused_event_does_not_count_as_stored(redis).await;
    }
}
