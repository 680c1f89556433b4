//! An outbox is emptied so that its numbers begin anew, while the relay has published events but not deleted them yet.
#![cfg(all(feature = "postgres", feature = "mysql", feature = "sqlite"))]

use std::time::Duration;

use tokio::time::sleep;
use verdict_outbox::{
    mysql::mysql_async::prelude::Queryable as _,
    relay::{Connect, Relay, Store, memory::MemoryBroker},
};

use crate::common::{
    Entities, eventually, mariadb::MariadbEntities, postgres::PostgresEntities, sqlite::SqliteEntities,
};

const WAIT: Duration = Duration::from_secs(30);

/// Events of one key, whose topics are these numbers.
fn insert(numbers: &[u32]) -> String {
    let rows = numbers.iter().map(|number| format!("('{}', '{number}', 'k', '', NOW)", uuid::Uuid::new_v4()));
    format!("INSERT INTO verdict_outbox (id, topic, KEY, payload, at) VALUES {}", rows.collect::<Vec<_>>().join(", "))
}

/// `run` executes SQL, and `truncate` is that which empties the outbox.
async fn check<E: Entities>(shop: &E, truncate: &str, run: impl AsyncFn(String))
where
    <E::Database as Connect>::Connection: Store,
{
    let broker = MemoryBroker::default();
    let mut relay = Relay::start("first", [0], shop.relay(), broker.clone());
    let mut next = 0;
    // How many events are published before, how many are written after, the pause between, and whether the relay dies.
    for (before, after, pause, dies) in [(3, 5, 0, false), (3, 2, 0, false), (3, 5, 3, false), (3, 5, 0, true)] {
        let numbers: Vec<u32> = (next..next + before + after).collect();
        let (old, new) = numbers.split_at(before as usize);
        next += before + after;
        run(truncate.to_owned()).await;
        run(insert(old)).await;
        eventually("the old events are published", WAIT, async || broker.messages().len() > old[2] as usize).await;
        // Long enough for the relay to delete them, and to stop looking at their numbers.
        sleep(Duration::from_secs(pause)).await;
        if dies {
            relay = Relay::start("second", [0], shop.relay(), broker.clone());
        }
        run(format!("{truncate}; {}", insert(new))).await;
        eventually("the new events are published", WAIT, async || broker.messages().len() >= next as usize).await;
        eventually("they are deleted", WAIT, async || shop.unpublished().await == 0).await;
        let topics: Vec<u32> = broker.messages().iter().map(|message| message.event.topic.parse().unwrap()).collect();
        assert_eq!(topics, (0..next).collect::<Vec<_>>(), "each new event once, and in order");
    }
    relay.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn reused_numbers_in_postgresql() {
    let shop = PostgresEntities::start(1).await;
    let client = shop.client().await;
    let run = async |sql: String| client.batch_execute(&sql.replace("NOW", "now()")).await.unwrap();
    check(&shop, "TRUNCATE verdict_outbox RESTART IDENTITY", run).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MariaDB"]
async fn reused_numbers_in_mariadb_full_tier() {
    let shop = MariadbEntities::start(1).await;
    let run = async |sql: String| {
        let sql = sql.replace("NOW", "NOW()").replace("KEY", "`key`");
        shop.server.root("bank").await.query_drop(sql).await.unwrap();
    };
    check(&shop, "TRUNCATE verdict_outbox", run).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn reused_numbers_in_sqlite_full_tier() {
    let shop = SqliteEntities::create(1);
    let run = async |sql: String| shop.connect().execute_batch(&sql.replace("NOW", "1")).unwrap();
    check(&shop, "DELETE FROM verdict_outbox; DELETE FROM sqlite_sequence", run).await;
}
