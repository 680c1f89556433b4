//! Brokers whose messages a test can read.

use std::sync::{Arc, Mutex};

use verdict_outbox::{
    Error, Event, Message,
    relay::{Broker, Connect, PublishError, memory::MemoryBroker},
};
#[cfg(any(feature = "nats", feature = "rabbitmq", feature = "redis"))]
use verdict_testkit::broker_server::BrokerServer;

pub trait TestBroker: Send {
    type Connect: Connect<Connection: Broker>;
    /// It stores a message that is sent again a second time.
    const STORES_REPEATS: bool = false;

    /// Connects a relay.
    fn connect(&self) -> Self::Connect;

    /// Kills the server and starts it again.
    fn restart(&mut self) -> impl Future<Output = ()> + Send;

    /// All messages of lane 0, in the order in which they were stored. Call it once.
    fn messages(&self) -> impl Future<Output = Vec<Message>> + Send;
}

impl TestBroker for MemoryBroker {
    type Connect = Self;

    fn connect(&self) -> Self {
        self.clone()
    }

    async fn restart(&mut self) {}

    async fn messages(&self) -> Vec<Message> {
        self.messages()
    }
}

#[cfg(feature = "nats")]
pub struct TestNats(pub BrokerServer);

#[cfg(feature = "nats")]
impl TestBroker for TestNats {
    type Connect = verdict_outbox::nats::Nats;

    fn connect(&self) -> Self::Connect {
        Self::Connect::new(self.0.url(), "shop")
    }

    async fn restart(&mut self) {
        self.0.restart().await;
    }

    async fn messages(&self) -> Vec<Message> {
        use verdict_outbox::nats::async_nats::{connect, jetstream};
        let stream = jetstream::new(connect(self.0.url()).await.unwrap()).get_stream("shop-0").await.unwrap();
        let mut messages = Vec::new();
        for sequence in 1..=stream.cached_info().state.last_sequence {
            let stored = stream.get_raw_message(sequence).await.unwrap();
            messages.push(Message::try_from(&stored).unwrap());
        }
        messages
    }
}

#[cfg(feature = "redis")]
pub struct TestRedis(pub BrokerServer);

#[cfg(feature = "redis")]
impl TestBroker for TestRedis {
    type Connect = verdict_outbox::redis::Redis;

    fn connect(&self) -> Self::Connect {
        Self::Connect::new(&self.0.url(), "shop").unwrap()
    }

    async fn restart(&mut self) {
        self.0.restart().await;
    }

    async fn messages(&self) -> Vec<Message> {
        use verdict_outbox::redis::redis::{AsyncCommands as _, Client, streams::StreamRangeReply};
        let client = Client::open(self.0.url()).unwrap();
        let mut connection = client.get_multiplexed_async_connection().await.unwrap();
        // The whole stream is one reply. The default is half a second.
        connection.set_response_timeout(std::time::Duration::from_secs(30));
        let entries: StreamRangeReply = connection.xrange_all("shop:0:entity.changed").await.unwrap();
        entries.ids.iter().map(|entry| Message::try_from(entry).unwrap()).collect()
    }
}

/// A broker in memory that stores each message that it gets.
#[derive(Clone, Default)]
pub struct Repeating(Arc<Mutex<Vec<Message>>>);

impl Repeating {
    pub fn stored(&self) -> Vec<Message> {
        self.0.lock().unwrap().clone()
    }
}

impl Connect for Repeating {
    type Connection = Self;

    async fn connect(&self, _lane: u16) -> Result<Self, Error> {
        Ok(self.clone())
    }
}

impl Broker for Repeating {
    fn check(&self, _event: &Event) -> Result<(), String> {
        Ok(())
    }

    async fn publish(&mut self, messages: &[Message]) -> Result<(), PublishError> {
        self.0.lock().unwrap().extend_from_slice(messages);
        Ok(())
    }
}

/// The exchange `shop`, with a quorum queue that gets all messages.
#[cfg(feature = "rabbitmq")]
pub struct TestRabbitMq(pub BrokerServer);

#[cfg(feature = "rabbitmq")]
impl TestRabbitMq {
    pub const QUEUE: &str = "all";

    pub async fn start() -> Self {
        let broker = Self(BrokerServer::start(verdict_testkit::broker_server::Broker::RabbitMq).await);
        // Creates the exchange.
        drop(broker.connect().connect(0).await.unwrap());
        broker.bind(Self::QUEUE, &[("x-queue-type", lapin::types::AMQPValue::LongString("quorum".into()))]).await;
        broker
    }

    pub async fn channel(&self) -> (lapin::Connection, lapin::Channel) {
        let connection = lapin::Connection::connect(&self.0.url(), lapin::ConnectionProperties::default()).await;
        let connection = connection.unwrap();
        let channel = connection.create_channel().await.unwrap();
        (connection, channel)
    }

    /// Creates a queue for all topics.
    pub async fn bind(&self, queue: &str, arguments: &[(&str, lapin::types::AMQPValue)]) {
        let (_connection, channel) = self.channel().await;
        let mut table = lapin::types::FieldTable::default();
        for (name, value) in arguments {
            table.insert((*name).into(), value.clone());
        }
        let durable = lapin::options::QueueDeclareOptions::durable();
        channel.queue_declare(queue.into(), durable, table).await.unwrap();
        let (options, arguments) = Default::default();
        channel.queue_bind(queue.into(), "shop".into(), "#".into(), options, arguments).await.unwrap();
    }

    /// Takes all messages out of a queue.
    pub async fn take(&self, queue: &str) -> Vec<Message> {
        let (_connection, channel) = self.channel().await;
        let mut messages = Vec::new();
        let options = lapin::options::BasicGetOptions { no_ack: true };
        while let Some(message) = channel.basic_get(queue.into(), options).await.unwrap() {
            messages.push(Message::try_from(&message.delivery).unwrap());
        }
        messages
    }
}

#[cfg(feature = "rabbitmq")]
use verdict_outbox::rabbitmq::lapin;

#[cfg(feature = "rabbitmq")]
impl TestBroker for TestRabbitMq {
    type Connect = verdict_outbox::rabbitmq::RabbitMq;
    const STORES_REPEATS: bool = true;

    fn connect(&self) -> Self::Connect {
        Self::Connect::new(self.0.url(), "shop")
    }

    async fn restart(&mut self) {
        self.0.restart().await;
    }

    async fn messages(&self) -> Vec<Message> {
        self.take(Self::QUEUE).await
    }
}

/// The mock cluster of Kafka's client library, at these addresses.
#[cfg(feature = "kafka")]
pub struct TestKafka(pub String);

#[cfg(feature = "kafka")]
impl TestBroker for TestKafka {
    type Connect = verdict_outbox::kafka::Kafka;
    const STORES_REPEATS: bool = true;

    fn connect(&self) -> Self::Connect {
        Self::Connect::new(&self.0, "shop")
    }

    /// It is part of the test's process.
    async fn restart(&mut self) {}

    async fn messages(&self) -> Vec<Message> {
        use verdict_outbox::kafka::rdkafka::{
            ClientConfig, Offset, TopicPartitionList,
            consumer::{BaseConsumer, Consumer as _},
        };
        let mut config = ClientConfig::new();
        // The mock cluster does not track which transactions are committed.
        config.set("bootstrap.servers", &self.0).set("group.id", "test").set("isolation.level", "read_uncommitted");
        let consumer: BaseConsumer = config.create().unwrap();
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition_offset("shop.entity.changed", 0, Offset::Beginning).unwrap();
        consumer.assign(&partitions).unwrap();
        let read = move || {
            let mut messages = Vec::new();
            let patience =
                |messages: &Vec<Message>| std::time::Duration::from_secs(if messages.is_empty() { 20 } else { 2 });
            while let Some(message) = consumer.poll(patience(&messages)) {
                messages.push(Message::try_from(&message.unwrap().detach()).unwrap());
            }
            messages
        };
        tokio::task::spawn_blocking(read).await.unwrap()
    }
}
