//! A service with a database of its own, an outbox and an inbox.

use std::{path::Path, time::Duration};

use rusqlite::Connection;
use tokio::time::sleep;
use verdict_outbox::{
    Event, Message, Window,
    relay::{Broker, Connect, Relay},
    sqlite::{Database, Inbox, Outbox},
};

use crate::Error;

pub(crate) struct Service {
    pub(crate) database: Connection,
    pub(crate) outbox: Outbox,
    inbox: Inbox,
    relay: Option<Relay>,
}

/// A message can come again for a day.
const DAY: Window = Window {
    retries: Duration::from_secs(24 * 3600),
    outage: Duration::ZERO,
    redrive: Duration::ZERO,
    replay: Duration::ZERO,
};

impl Service {
    /// Creates the database in `folder`, and starts a relay if the service has a broker to publish to.
    pub(crate) fn start<B>(name: &str, schema: &str, folder: &Path, broker: Option<B>) -> Result<Self, Box<dyn Error>>
    where
        B: Connect<Connection: Broker>,
    {
        let path = folder.join(format!("{name}.db"));
        let mut database = Connection::open(&path)?;
        database.busy_timeout(Duration::from_secs(10))?;
        // The example's data need not survive a power cut.
        database.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF")?;
        database.execute_batch(schema)?;
        let outbox = Outbox::init(&mut database, 1)?;
        let relay = broker.map(|broker| Relay::start(name, outbox.lanes(), Database::new(path), broker));
        Ok(Self { database, outbox, inbox: Inbox::new(name, DAY), relay })
    }

    /// Applies a message once. `handler` changes the database and may return an event, which is written in the same
    /// transaction. Returns false if the message was applied before.
    pub(crate) fn consume(
        &mut self,
        message: &Message,
        handler: impl FnOnce(&Connection, &Event) -> Result<Option<Event>, Box<dyn Error>>,
    ) -> Result<bool, Box<dyn Error>> {
        let transaction = self.database.transaction()?;
        if !self.inbox.once(&transaction, message)? {
            return Ok(false);
        }
        if let Some(event) = handler(&transaction, &message.event)? {
            self.outbox.add(&transaction, &event)?;
        }
        transaction.commit()?;
        Ok(true)
    }

    /// Waits until the relay has published all events, and stops it.
    pub(crate) async fn finish(&mut self) -> Result<(), Box<dyn Error>> {
        while self.count("SELECT count(*) FROM verdict_outbox")? > 0 {
            sleep(Duration::from_millis(10)).await;
        }
        if let Some(relay) = self.relay.take() {
            relay.stop().await;
        }
        Ok(())
    }

    pub(crate) fn count(&self, query: &str) -> Result<i64, rusqlite::Error> {
        self.database.query_row(query, [], |row| row.get(0))
    }
}
