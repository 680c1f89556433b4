//! Rows that steps hold: each helper prevents an anomaly that sagas have because they are not isolated.

use std::time::Duration;

use verdict_client::{BranchId, Verdict};
use verdict_participant::StepError;
use verdict_proto::v1::{Outcome, State};

use crate::common::{
    cluster::{Answer, Node, options},
    tables::branch,
};

const TABLES: &str = "CREATE TABLE seats (seat VARCHAR(9) PRIMARY KEY, hold_by VARCHAR(40), hold_until_ms BIGINT, \
                      version BIGINT NOT NULL DEFAULT 0); INSERT INTO seats (seat) VALUES ('A3')";
const NOW: Duration = Duration::ZERO;
const LONG: Duration = Duration::from_secs(60);

/// A seat, in any database. Each function runs in a transaction of its own.
#[tonic::async_trait]
trait Seat {
    async fn hold(&self, step: BranchId, time: Duration, verdict: &Verdict) -> Result<i64, String>;
    async fn release(&self, step: BranchId) -> bool;
    async fn check_version(&self, version: i64) -> Result<(), String>;
}

/// The code of a refusal.
fn code<T, E: std::fmt::Debug>(result: Result<T, StepError<E>>) -> Result<T, String> {
    result.map_err(|error| match error {
        StepError::Refused(reason) => reason.source_code,
        other => panic!("{other:?}"),
    })
}

/// The cluster's answers about the first saga: it is running, then committed, then aborted.
fn cluster() -> (Node, Verdict) {
    let node = Node::start(|before| match before {
        0 => Answer::State(State::Voting),
        1 => Answer::Outcome(Outcome::Committed),
        _ => Answer::Outcome(Outcome::Aborted),
    });
    let verdict = Verdict::new(options(&[node.address])).unwrap();
    (node, verdict)
}

async fn assert_holds_isolate_sagas(seat: &dyn Seat) {
    let (node, verdict) = cluster();
    let (first, second) = (branch(1), branch(2));
    let held = Err("HELD".to_owned());
    assert_eq!(seat.hold(first, LONG, &verdict).await, Ok(1));
    assert_eq!(seat.hold(second, LONG, &verdict).await, held, "two sagas would sell the same seat");
    assert_eq!(node.call_count(), 0, "its time is not over");

    // The time of the hold is over, and the saga goes on.
    assert_eq!(seat.hold(first, NOW, &verdict).await, Ok(2));
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert_eq!(seat.hold(second, LONG, &verdict).await, held, "the first saga may still commit");
    assert_eq!(seat.hold(second, LONG, &verdict).await, held, "the first saga has committed, and its confirm follows");
    assert_eq!(seat.hold(second, LONG, &verdict).await, Ok(3), "the first saga was aborted");

    assert!(!seat.release(first).await, "the compensation of the first saga would free the second one's seat");
    assert_eq!(seat.check_version(2).await, Err("CHANGED".to_owned()), "the first saga saw version 2");
    assert_eq!(seat.check_version(3).await, Ok(()));
    assert!(seat.release(second).await);
    assert_eq!(seat.hold(first, LONG, &verdict).await, Ok(5));
}

#[cfg(feature = "sqlite")]
mod sqlite {
    use rusqlite::Connection;
    use tokio::{runtime::Handle, task::spawn_blocking};
    use verdict_participant::sqlite::HoldableTable;

    use super::*;

    const SEATS: HoldableTable<'static> = HoldableTable { table: "seats", key: "seat" };

    struct SqliteSeat(std::path::PathBuf);

    impl SqliteSeat {
        /// Runs on another thread, as a handler does.
        async fn run<T: Send + 'static>(&self, work: impl FnOnce(&Connection) -> T + Send + 'static) -> T {
            let path = self.0.clone();
            spawn_blocking(move || work(&Connection::open(path).unwrap())).await.unwrap()
        }
    }

    #[tonic::async_trait]
    impl Seat for SqliteSeat {
        async fn hold(&self, step: BranchId, time: Duration, verdict: &Verdict) -> Result<i64, String> {
            let (verdict, runtime) = (verdict.clone(), Handle::current());
            self.run(move |database| code(SEATS.hold(database, &"A3", step, time, &verdict, &runtime))).await
        }

        async fn release(&self, step: BranchId) -> bool {
            self.run(move |database| SEATS.release(database, &"A3", step).unwrap()).await
        }

        async fn check_version(&self, version: i64) -> Result<(), String> {
            self.run(move |database| code(SEATS.check_version(database, &"A3", version))).await
        }
    }

    #[tokio::test]
    async fn holds_in_sqlite() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("seats.db");
        Connection::open(&path).unwrap().execute_batch(TABLES).unwrap();
        assert_holds_isolate_sagas(&SqliteSeat(path)).await;
    }
}

#[cfg(feature = "postgres")]
mod postgres {
    use verdict_participant::postgres::{deadpool_postgres::Pool, pool, table::HoldableTable};

    use super::*;
    use crate::common::{
        postgres_seats::{dsn, start_server},
        seats_service::Server,
    };

    const SEATS: HoldableTable<'static> = HoldableTable { table: "seats", key: "seat" };

    struct PostgresSeat(Pool);

    #[tonic::async_trait]
    impl Seat for PostgresSeat {
        async fn hold(&self, step: BranchId, time: Duration, verdict: &Verdict) -> Result<i64, String> {
            let mut client = self.0.get().await.unwrap();
            let database = client.transaction().await.unwrap();
            let held = code(SEATS.hold(&database, &"A3", step, time, verdict).await);
            database.commit().await.unwrap();
            held
        }

        async fn release(&self, step: BranchId) -> bool {
            let mut client = self.0.get().await.unwrap();
            let database = client.transaction().await.unwrap();
            let released = SEATS.release(&database, &"A3", step).await.unwrap();
            database.commit().await.unwrap();
            released
        }

        async fn check_version(&self, version: i64) -> Result<(), String> {
            let mut client = self.0.get().await.unwrap();
            let database = client.transaction().await.unwrap();
            code(SEATS.check_version(&database, &"A3", version).await)
        }
    }

    #[tokio::test]
    #[ignore = "needs PostgreSQL"]
    async fn holds_in_postgres() {
        let server = start_server().await;
        server.create_schema("holds").await;
        server.connect("holds").await.run(TABLES).await;
        assert_holds_isolate_sagas(&PostgresSeat(pool(&dsn(&server, "holds"), 4).unwrap())).await;
    }
}

#[cfg(feature = "mysql")]
mod mysql {
    use verdict_participant::mysql::{
        mysql_async::{Pool, TxOpts},
        pool,
        table::HoldableTable,
    };
    use verdict_testkit::mariadb::MariaDb;

    use super::*;
    use crate::common::seats_service::Server;

    const SEATS: HoldableTable<'static> = HoldableTable { table: "seats", key: "seat" };

    struct MysqlSeat(Pool);

    #[tonic::async_trait]
    impl Seat for MysqlSeat {
        async fn hold(&self, step: BranchId, time: Duration, verdict: &Verdict) -> Result<i64, String> {
            let mut database = self.0.start_transaction(TxOpts::default()).await.unwrap();
            let held = code(SEATS.hold(&mut database, "A3", step, time, verdict).await);
            database.commit().await.unwrap();
            held
        }

        async fn release(&self, step: BranchId) -> bool {
            let mut database = self.0.start_transaction(TxOpts::default()).await.unwrap();
            let released = SEATS.release(&mut database, "A3", step).await.unwrap();
            database.commit().await.unwrap();
            released
        }

        async fn check_version(&self, version: i64) -> Result<(), String> {
            let mut database = self.0.start_transaction(TxOpts::default()).await.unwrap();
            code(SEATS.check_version(&mut database, "A3", version).await)
        }
    }

    #[tokio::test]
    #[ignore = "needs MariaDB"]
    async fn holds_in_mariadb() {
        let server = MariaDb::start().await;
        server.create_schema("holds").await;
        server.connect("holds").await.run(TABLES).await;
        assert_holds_isolate_sagas(&MysqlSeat(pool(&server.url("root", "holds"), 4).unwrap())).await;
    }
}
