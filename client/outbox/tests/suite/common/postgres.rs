//! [`PostgresEntities`]

use std::{collections::BTreeMap, time::Duration};

use tokio::time::sleep;
use verdict_outbox::{
    Event,
    postgres::{Database, Outbox, tokio_postgres::Client},
};
use verdict_testkit::postgres::{APP, PostgresServer};

use super::{Connections, Ending, Entities};

pub struct PostgresEntities {
    pub server: PostgresServer,
    pub outbox: Outbox,
    connections: Connections<Client>,
}

pub const DATABASE: &str = "shop";

impl PostgresEntities {
    pub async fn start(lanes: u16) -> Self {
        let server = PostgresServer::start(&["max_prepared_transactions=50"]).await;
        server.database(DATABASE).await;
        let mut client = server.client(DATABASE).await;
        client.batch_execute("CREATE TABLE entity (id int PRIMARY KEY, version bigint NOT NULL)").await.unwrap();
        let outbox = Outbox::init(&mut client, lanes).await.unwrap();
        Self { server, outbox, connections: Connections::default() }
    }

    pub async fn client(&self) -> Client {
        self.server.client(DATABASE).await
    }

    /// Increases the version of an entity and writes the event, in a transaction that the caller has begun.
    pub async fn change_in(&self, client: &Client, entity: u32) {
        let change = "INSERT INTO entity VALUES ($1, 1) ON CONFLICT (id) DO UPDATE SET version = entity.version + 1 \
                      RETURNING version";
        let version: i64 = client.query_one(change, &[&entity.cast_signed()]).await.unwrap().get(0);
        let event = Event::new("entity.changed", format!("entity {entity}"), version.to_string()).version(version);
        self.outbox.add(client, &event).await.unwrap();
    }
}

impl Entities for PostgresEntities {
    type Database = Database;

    fn relay(&self) -> Database {
        Database::new(self.server.dsn(APP, DATABASE).parse().unwrap())
    }

    async fn change(&self, entity: u32, pause: Duration, ending: Ending) {
        let client = self.connections.take(async || self.client().await).await;
        client.batch_execute("BEGIN").await.unwrap();
        self.change_in(&client, entity).await;
        sleep(pause).await;
        match ending {
            Ending::Commit => client.batch_execute("COMMIT").await.unwrap(),
            Ending::Rollback => client.batch_execute("ROLLBACK").await.unwrap(),
            Ending::Prepare { settle_after, commit } => {
                let name = format!("entity {entity}");
                client.batch_execute(&format!("PREPARE TRANSACTION '{name}'")).await.unwrap();
                sleep(settle_after).await;
                let verb = if commit { "COMMIT" } else { "ROLLBACK" };
                client.batch_execute(&format!("{verb} PREPARED '{name}'")).await.unwrap();
            }
        }
        self.connections.put_back(client);
    }

    async fn versions(&self) -> BTreeMap<String, i64> {
        let rows = self.client().await.query("SELECT 'entity ' || id, version FROM entity", &[]).await.unwrap();
        rows.iter().map(|row| (row.get(0), row.get(1))).collect()
    }

    async fn redrive(&self) {
        self.client().await.batch_execute("UPDATE verdict_parked SET redrive = true").await.unwrap();
    }

    async fn unpublished(&self) -> i64 {
        let count = "SELECT (SELECT count(*) FROM verdict_outbox) + (SELECT count(*) FROM verdict_parked)";
        self.client().await.query_one(count, &[]).await.unwrap().get(0)
    }
}

/// Writes an event in a transaction of its own.
pub async fn commit_event(outbox: &Outbox, client: &Client, event: &Event) {
    client.batch_execute("BEGIN").await.unwrap();
    outbox.add(client, event).await.unwrap();
    client.batch_execute("COMMIT").await.unwrap();
}
