//! Hides the type of a broker, so that a lane is compiled once for each database and not for each pair.

use futures_util::future::BoxFuture;

use super::{Broker, Connect, PublishError};
use crate::{Error, Event, Message};

/// [`Connect`] for brokers, as a trait object.
pub(super) trait AnyBroker: Send + Sync {
    fn connect(&self, lane: u16) -> BoxFuture<'_, Result<BoxedConnection, Error>>;
}

impl<B: Connect<Connection: Broker>> AnyBroker for B {
    fn connect(&self, lane: u16) -> BoxFuture<'_, Result<BoxedConnection, Error>> {
        Box::pin(async move { Ok(BoxedConnection(Box::new(Connect::connect(self, lane).await?))) })
    }
}

/// [`Broker`] as a trait object.
trait AnyConnection: Send {
    fn check(&self, event: &Event) -> Result<(), String>;
    fn refresh_limits(&mut self) -> BoxFuture<'_, Result<(), Error>>;
    fn take_rewound(&mut self) -> Vec<String>;
    fn publish<'a>(&'a mut self, messages: &'a [Message]) -> BoxFuture<'a, Result<(), PublishError>>;
}

impl<B: Broker> AnyConnection for B {
    fn check(&self, event: &Event) -> Result<(), String> {
        Broker::check(self, event)
    }

    fn refresh_limits(&mut self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(Broker::refresh_limits(self))
    }

    fn take_rewound(&mut self) -> Vec<String> {
        Broker::take_rewound(self)
    }

    fn publish<'a>(&'a mut self, messages: &'a [Message]) -> BoxFuture<'a, Result<(), PublishError>> {
        Box::pin(Broker::publish(self, messages))
    }
}

pub(super) struct BoxedConnection(Box<dyn AnyConnection>);

impl Broker for BoxedConnection {
    fn check(&self, event: &Event) -> Result<(), String> {
        self.0.check(event)
    }

    async fn refresh_limits(&mut self) -> Result<(), Error> {
        self.0.refresh_limits().await
    }

    fn take_rewound(&mut self) -> Vec<String> {
        self.0.take_rewound()
    }

    async fn publish(&mut self, messages: &[Message]) -> Result<(), PublishError> {
        self.0.publish(messages).await
    }
}
