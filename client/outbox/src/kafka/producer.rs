//! A producer that knows why it fails. All calls block.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use rdkafka::{
    ClientConfig, ClientContext, Message as _,
    error::{KafkaError, RDKafkaErrorCode as Code},
    message::{DeliveryResult, Header, OwnedHeaders},
    producer::{BaseProducer, BaseRecord, Producer as _, ProducerContext},
};
use uuid::Uuid;

use super::replicas::{self, Offsets, Written};
use crate::{Error, Message, durability::Unsafe, headers::to_headers, relay::PublishError};

/// How long Kafka may take for a step.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Producer(BaseProducer<Context>);

#[derive(Default)]
struct Context(Mutex<Reports>);

#[derive(Default)]
struct Reports {
    connection: Option<String>,
    /// The library would go on with the same password and certificates.
    is_denied: bool,
    refusal: Option<KafkaError>,
    written: Written,
}

impl Context {
    fn lock(&self) -> MutexGuard<'_, Reports> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ClientContext for Context {
    fn error(&self, error: KafkaError, reason: &str) {
        let mut reports = self.lock();
        let code = error.rdkafka_error_code();
        if !reports.is_denied && code != Some(Code::AllBrokersDown) {
            reports.connection = Some(reason.to_owned());
            reports.is_denied = matches!(code, Some(Code::Authentication | Code::SSL));
        }
    }
}

impl ProducerContext for Context {
    type DeliveryOpaque = ();

    fn delivery(&self, result: &DeliveryResult<'_>, (): ()) {
        if let Ok(record) = result {
            let (written, offset) = (&mut self.lock().written, record.offset());
            let partition = written.entry(record.topic().to_owned()).or_default().entry(record.partition());
            partition.or_insert(Offsets { first: offset, last: offset }).last = offset;
        }
        if let Err((error, _)) = result {
            // The others of a transaction fail as a consequence.
            let refusal = &mut self.lock().refusal;
            if !refusal.as_ref().is_some_and(is_permanent) {
                *refusal = Some(error.clone());
            }
        }
    }
}

fn is_permanent(error: &KafkaError) -> bool {
    let code = match error {
        KafkaError::Transaction(error) => Some(error.code()),
        error => error.rdkafka_error_code(),
    };
    matches!(
        code,
        Some(
            Code::MessageSizeTooLarge
                | Code::MessageBatchTooLarge
                | Code::InvalidMessageSize
                | Code::InvalidRecord
                | Code::InvalidTimestamp
                | Code::PolicyViolation
                | Code::UnsupportedForMessageFormat
                | Code::InvalidTopic
                | Code::UnknownTopic
                | Code::UnknownTopicOrPartition
                | Code::TopicAuthorizationFailed
        )
    )
}

impl Producer {
    /// Returns once a server has accepted the login.
    pub(super) fn connect(config: &ClientConfig) -> Result<Self, Error> {
        let producer = Self(config.create_with_context(Context::default())?);
        let began = Instant::now();
        // The wait grows, for a cluster that is far or has many topics.
        while let Err(error) = producer.0.client().fetch_metadata(None, Duration::from_secs(1) + began.elapsed() / 2) {
            producer.0.poll(Duration::from_millis(20));
            if producer.0.context().lock().is_denied || began.elapsed() > TIMEOUT / 3 {
                return Err(producer.explain(&error));
            }
        }
        Ok(producer)
    }

    /// Makes Kafka refuse all earlier producers of the source.
    pub(super) fn take_over(mut config: ClientConfig, source: Uuid) -> Result<Self, Error> {
        let producer = Self::connect(config.set("transactional.id", format!("verdict-{source}")))?;
        producer.0.init_transactions(TIMEOUT)?;
        Ok(producer)
    }

    /// Publishes in one transaction. Also returns the producer, if it can go on.
    pub(super) fn publish(self, name: &str, messages: &[Message]) -> (Option<Self>, Result<(), PublishError>) {
        *self.0.context().lock() = Reports::default();
        let Err(error) = self.commit(name, messages) else { return (Some(self), Ok(())) };
        let refusal = self.0.context().lock().refusal.take();
        let error = refusal.filter(is_permanent).unwrap_or(error);
        if !is_permanent(&error) {
            return (None, Err(PublishError::failed(0, self.explain(&error))));
        }
        let aborted = self.flush().and_then(|()| self.0.abort_transaction(TIMEOUT));
        // A refusal by the server leaves a gap in the producer's sequence numbers. A missing topic does not, and a new producer
        // would wait for it again.
        let lacks_topic =
            matches!(error.rdkafka_error_code(), Some(Code::UnknownTopic | Code::UnknownTopicOrPartition));
        ((aborted.is_ok() && lacks_topic).then_some(self), Err(PublishError::permanent(0, error)))
    }

    /// What the last call of [`Self::publish`] has written.
    pub(super) fn take_written(&self) -> Written {
        std::mem::take(&mut self.0.context().lock().written)
    }

    /// The hosts of all servers of the cluster.
    pub(super) fn hosts(&self) -> Result<Vec<String>, Error> {
        let metadata = self.0.client().fetch_metadata(None, TIMEOUT)?;
        Ok(metadata.brokers().iter().map(|server| server.host().to_owned()).collect())
    }

    pub(super) fn check_replicas(&self, written: &Written) -> Result<(), Error> {
        for (topic, partitions) in written {
            let metadata = self.0.client().fetch_metadata(Some(topic), TIMEOUT)?;
            partitions.keys().try_for_each(|number| replicas::check(&metadata, topic, *number))?;
        }
        Ok(())
    }

    /// The refusal, if one of these partitions still lacks replicas. A topic that was deleted has none.
    pub(super) fn find_refusal(&self, written: &Written) -> Option<Error> {
        self.check_replicas(written).err().filter(|error| error.is::<Unsafe>())
    }

    fn commit(&self, name: &str, messages: &[Message]) -> Result<(), KafkaError> {
        self.0.begin_transaction()?;
        for message in messages {
            let headers = to_headers(message).iter().fold(OwnedHeaders::new(), |headers, (key, value)| {
                headers.insert(Header { key, value: Some(value.as_bytes()) })
            });
            let topic = super::topic(name, &message.event);
            let event = &message.event;
            let record = BaseRecord::to(&topic).key(event.key.as_bytes()).payload(event.payload.as_ref());
            if let Err((error, _)) = self.0.send(record.headers(headers)) {
                // The report of an earlier message may have the cause.
                return self.flush().and(Err(error));
            }
        }
        self.flush()?;
        let refusal = self.0.context().lock().refusal.take();
        match refusal {
            // It was dropped because the transaction has failed. The commit returns the cause.
            Some(error) if error.rdkafka_error_code() == Some(Code::PurgeQueue) => {
                self.0.commit_transaction(TIMEOUT).and(Err(error))
            }
            Some(error) => Err(error),
            None => self.0.commit_transaction(TIMEOUT),
        }
    }

    /// The driver's own flush waits in steps of 100 ms, and also after a failed login.
    fn flush(&self) -> Result<(), KafkaError> {
        let began = Instant::now();
        loop {
            let flushed = self.0.flush(Duration::from_millis(2));
            if flushed.is_ok() || self.0.context().lock().is_denied || began.elapsed() > TIMEOUT {
                return flushed;
            }
        }
    }

    fn explain(&self, error: &KafkaError) -> Error {
        match &self.0.context().lock().connection {
            Some(cause) => format!("{error}: {cause}").into(),
            None => error.to_string().into(),
        }
    }
}
