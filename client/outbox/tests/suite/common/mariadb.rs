//! [`MariadbEntities`]

use std::{collections::BTreeMap, time::Duration};

use tokio::time::sleep;
use verdict_outbox::{
    Event,
    mysql::{
        Database, Outbox,
        mysql_async::{Conn, Opts, prelude::Queryable as _},
    },
};
use verdict_testkit::mariadb::MariaDb;

use super::{Connections, ENTITIES, Ending, Entities};

pub struct MariadbEntities {
    pub server: MariaDb,
    pub outbox: Outbox,
    connections: Connections<Conn>,
}

impl MariadbEntities {
    pub async fn start(lanes: u16) -> Self {
        let server = MariaDb::start().await;
        let mut connection = server.root("bank").await;
        let table = "CREATE TABLE entity (id INT PRIMARY KEY, version BIGINT NOT NULL) ENGINE=InnoDB";
        connection.query_drop(table).await.unwrap();
        // Concurrent inserts would lead to deadlocks.
        let entities = (0..ENTITIES).map(|id| (id,));
        connection.exec_batch("INSERT INTO entity VALUES (?, 0)", entities).await.unwrap();
        let outbox = Outbox::init(&mut connection, lanes).await.unwrap();
        Self { server, outbox, connections: Connections::default() }
    }

    /// Increases the version of an entity and writes the event, in a transaction that the caller has begun.
    pub async fn change_in(&self, connection: &mut Conn, entity: u32) {
        let change = "UPDATE entity SET version = version + 1 WHERE id = ?";
        connection.exec_drop(change, (entity,)).await.unwrap();
        let version = connection.exec_first("SELECT version FROM entity WHERE id = ?", (entity,)).await.unwrap();
        let version: i64 = version.unwrap();
        let event = Event::new("entity.changed", format!("entity {entity}"), version.to_string()).version(version);
        self.outbox.add(connection, &event).await.unwrap();
    }
}

impl Entities for MariadbEntities {
    type Database = Database;

    fn relay(&self) -> Database {
        Database::new(Opts::from_url(&self.server.url("root", "bank")).unwrap())
    }

    async fn change(&self, entity: u32, pause: Duration, ending: Ending) {
        let mut connection = self.connections.take(async || self.server.root("bank").await).await;
        let name = format!("'entity {entity}'");
        let begin = match ending {
            Ending::Prepare { .. } => format!("XA START {name}"),
            Ending::Commit | Ending::Rollback => "START TRANSACTION".to_owned(),
        };
        connection.query_drop(begin).await.unwrap();
        self.change_in(&mut connection, entity).await;
        sleep(pause).await;
        match ending {
            Ending::Commit => connection.query_drop("COMMIT").await.unwrap(),
            Ending::Rollback => connection.query_drop("ROLLBACK").await.unwrap(),
            Ending::Prepare { settle_after, commit } => {
                connection.query_drop(format!("XA END {name}")).await.unwrap();
                connection.query_drop(format!("XA PREPARE {name}")).await.unwrap();
                sleep(settle_after).await;
                let verb = if commit { "COMMIT" } else { "ROLLBACK" };
                connection.query_drop(format!("XA {verb} {name}")).await.unwrap();
            }
        }
        self.connections.put_back(connection);
    }

    async fn versions(&self) -> BTreeMap<String, i64> {
        let versions = "SELECT CONCAT('entity ', id), version FROM entity WHERE version > 0";
        let versions: Vec<_> = self.server.root("bank").await.query(versions).await.unwrap();
        versions.into_iter().collect()
    }

    async fn redrive(&self) {
        self.server.root("bank").await.query_drop("UPDATE verdict_parked SET redrive = true").await.unwrap();
    }

    async fn unpublished(&self) -> i64 {
        let count = "SELECT (SELECT COUNT(*) FROM verdict_outbox) + (SELECT COUNT(*) FROM verdict_parked)";
        self.server.root("bank").await.query_first(count).await.unwrap().unwrap()
    }
}

/// Writes an event in a transaction of its own.
pub async fn commit_event(outbox: &Outbox, connection: &mut Conn, event: &Event) {
    connection.query_drop("BEGIN").await.unwrap();
    outbox.add(connection, event).await.unwrap();
    connection.query_drop("COMMIT").await.unwrap();
}
