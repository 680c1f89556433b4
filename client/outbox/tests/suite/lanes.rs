//! A writer follows the database's number of lanes, also if that changes after the writer has opened the outbox.

#![cfg(all(feature = "mysql", feature = "postgres", feature = "sqlite"))]

use verdict_outbox::{
    Event,
    mysql::{self, mysql_async::prelude::Queryable as _},
    postgres, sqlite,
};

use crate::common::{
    mariadb::MariadbEntities,
    postgres::{DATABASE, PostgresEntities},
    sqlite::SqliteEntities,
};

const TAKE: &str = "DELETE FROM verdict_outbox RETURNING lane";
const FIRST_LANES: u16 = 4;
/// Numbers of lanes, and the lane of [`event`]. With [`FIRST_LANES`] it is 2.
const CHANGES: [(u16, i16); 2] = [(2, 0), (7, 5)];

/// The CRC-32 of its key is 0xCBF43926.
fn event() -> Event {
    Event::new("trip.booked", "123456789", "A3")
}

#[test]
fn in_sqlite() {
    let entities = SqliteEntities::create(FIRST_LANES);
    let mut database = entities.connect();
    for (lanes, lane) in CHANGES {
        sqlite::Outbox::init(&mut database, lanes).unwrap();
        crate::common::sqlite::commit_event(&entities.outbox, &database, &event());
        assert_eq!(database.query_row(TAKE, [], |row| row.get(0)), Ok(lane));
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn in_postgresql() {
    let entities = PostgresEntities::start(FIRST_LANES).await;
    let (mut client, guest) = (entities.client().await, entities.server.superuser(DATABASE).await);
    guest.batch_execute("CREATE ROLE guest; GRANT INSERT ON verdict_outbox TO guest; SET ROLE guest").await.unwrap();
    crate::common::postgres::commit_event(&entities.outbox, &guest, &event()).await;
    assert_eq!(client.query_one(TAKE, &[]).await.unwrap().get::<_, i16>(0), 2);
    for (lanes, lane) in CHANGES {
        postgres::Outbox::init(&mut client, lanes).await.unwrap();
        crate::common::postgres::commit_event(&entities.outbox, &client, &event()).await;
        assert_eq!(client.query_one(TAKE, &[]).await.unwrap().get::<_, i16>(0), lane);
    }
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn in_mariadb_without_locking_the_relay() {
    let entities = MariadbEntities::start(FIRST_LANES).await;
    let (mut writer, mut relay) = (entities.server.root("bank").await, entities.server.root("bank").await);
    for (lanes, lane) in CHANGES {
        mysql::Outbox::init(&mut writer, lanes).await.unwrap();
        crate::common::mariadb::commit_event(&entities.outbox, &mut writer, &event()).await;
        assert_eq!(writer.query_first(TAKE).await.unwrap(), Some(lane));
    }
    for level in ["REPEATABLE READ", "SERIALIZABLE"] {
        writer.query_drop(format!("SET SESSION TRANSACTION ISOLATION LEVEL {level}; BEGIN")).await.unwrap();
        entities.outbox.add(&mut writer, &event()).await.unwrap();
        relay.query_drop("SELECT * FROM verdict_relay FOR UPDATE NOWAIT").await.unwrap();
        writer.query_drop("ROLLBACK").await.unwrap();
    }
}
