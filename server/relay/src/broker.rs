//! The table `[broker]` of a relay's configuration.

use std::{
    num::NonZeroUsize,
    path::{Path, PathBuf},
};

use serde::Deserialize;
use verdict_connect::{Secret, tls::Tls};
use verdict_outbox::{Endpoint, Error, nats::Nats, rabbitmq::RabbitMq, redis::Redis, relay::OnRefused};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct BrokerTable {
    kind: Kind,
    url_file: PathBuf,
    /// Begins the names of all streams or topics. In RabbitMQ, the exchange.
    name: String,
    #[serde(default)]
    pub(crate) on_refused: OnRefused,
    #[serde(default)]
    allow_event_loss: bool,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    credentials_file: Option<PathBuf>,
    #[serde(default)]
    drop_unroutable: bool,
    max_message_bytes: Option<NonZeroUsize>,
    content_type: Option<String>,
    properties_file: Option<PathBuf>,
    partitioner: Option<Partitioner>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Nats,
    RabbitMq,
    Redis,
    Kafka,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Partitioner {
    Crc32,
    Java,
}

pub(crate) enum Broker {
    Nats(Nats),
    RabbitMq(RabbitMq),
    Redis(Redis),
    #[cfg(feature = "kafka")]
    Kafka(verdict_outbox::kafka::Kafka),
}

impl BrokerTable {
    pub(super) fn check(&self) -> Result<(), String> {
        if self.name.is_empty() || self.name.contains(|char: char| char.is_whitespace() || ".*>".contains(char)) {
            return Err("broker.name: must have no spaces, dots and wildcards, and must not be empty".to_owned());
        }
        for (key, is_set, kind, owner) in [
            ("credentials_file", self.credentials_file.is_some(), Kind::Nats, "NATS"),
            ("drop_unroutable", self.drop_unroutable, Kind::RabbitMq, "RabbitMQ"),
            ("max_message_bytes", self.max_message_bytes.is_some(), Kind::RabbitMq, "RabbitMQ"),
            ("content_type", self.content_type.is_some(), Kind::RabbitMq, "RabbitMQ"),
            ("properties_file", self.properties_file.is_some(), Kind::Kafka, "Kafka"),
            ("partitioner", self.partitioner.is_some(), Kind::Kafka, "Kafka"),
        ] {
            if is_set && self.kind != kind {
                return Err(format!("broker.{key}: only {owner} has this setting"));
            }
        }
        Ok(())
    }

    /// Reads and checks the files. Also returns a host on another machine that is reached without TLS.
    pub(crate) fn open(&self, folder: &Path, insecure: bool) -> Result<(Option<String>, Broker), Error> {
        let secret = |file: &Path| Secret::File(folder.join(file));
        let [ca, certificate, key] = [&self.ca, &self.cert, &self.key].map(|file| Some(folder.join(file.as_ref()?)));
        let tls = Tls { ca, certificate, key, ..Tls::default() };
        let mut endpoint = Endpoint::new(secret(&self.url_file));
        if tls != Tls::default() {
            endpoint = endpoint.tls(tls);
        }
        if insecure {
            endpoint = endpoint.insecure();
        }
        let (unprotected, broker) = match self.kind {
            Kind::Nats => {
                let mut nats = Nats::at(endpoint, &self.name);
                if let Some(file) = &self.credentials_file {
                    nats = nats.credentials(secret(file));
                }
                (nats.validate()?, Broker::Nats(nats))
            }
            Kind::RabbitMq => {
                let mut rabbitmq = RabbitMq::at(endpoint, &self.name);
                if let Some(bytes) = self.max_message_bytes {
                    rabbitmq = rabbitmq.max_message_bytes(bytes.get());
                }
                if let Some(content_type) = &self.content_type {
                    rabbitmq = rabbitmq.content_type(content_type);
                }
                let rabbitmq = if self.drop_unroutable { rabbitmq.drop_unroutable() } else { rabbitmq };
                (rabbitmq.validate()?, Broker::RabbitMq(rabbitmq))
            }
            Kind::Redis => {
                let redis = Redis::at(endpoint, &self.name);
                (redis.validate()?, Broker::Redis(redis))
            }
            #[cfg(feature = "kafka")]
            Kind::Kafka => {
                let mut kafka = verdict_outbox::kafka::Kafka::at(endpoint, &self.name);
                if let Some(file) = &self.properties_file {
                    kafka = kafka.properties(secret(file));
                }
                if self.partitioner == Some(Partitioner::Java) {
                    kafka = kafka.java_partitioner();
                }
                (kafka.validate()?, Broker::Kafka(kafka))
            }
            #[cfg(not(feature = "kafka"))]
            Kind::Kafka => return Err("this program was built without Kafka: build it with `--features kafka`".into()),
        };
        Ok((unprotected, if self.allow_event_loss { broker.allow_event_loss() } else { broker }))
    }
}

impl Broker {
    fn allow_event_loss(self) -> Self {
        match self {
            Self::Nats(broker) => Self::Nats(broker.allow_event_loss()),
            Self::RabbitMq(broker) => Self::RabbitMq(broker.allow_event_loss()),
            Self::Redis(broker) => Self::Redis(broker.allow_event_loss()),
            #[cfg(feature = "kafka")]
            Self::Kafka(broker) => Self::Kafka(broker.allow_event_loss()),
        }
    }
}
