//! Steps of sagas over the branch tables of all databases.

use std::collections::BTreeMap;

use serde::Deserialize;
use verdict_client::{BranchId, Conclusion, Settlement, StepContext, Vote};
use verdict_participant::{Done, OnePhase, Prepare, ResourceManager, StepCall, StepError};

use crate::common::{
    seats_service::Session,
    tables::{branch, one_phase, prepare, refused, settle, unanswered, with_horizon},
};

/// Takes money from the only wallet.
#[derive(Debug, Deserialize)]
pub(crate) struct Charge {
    taka: i64,
}

/// The wallet's balance cannot be negative: the database rejects that, the service does not look.
pub(crate) const TABLES: &str = "CREATE TABLE wallets (id INT PRIMARY KEY, taka BIGINT NOT NULL CHECK (taka >= 0)); \
                      INSERT INTO wallets VALUES (7, 5000)";

/// Refuses a charge of more than the balance, and leaves those above 9000 to the database.
fn charge<E>(taka: i64, balance: i64) -> Result<Done, StepError<E>> {
    if taka > balance && taka < 9_000 {
        return Err(StepError::refused("the balance is too low", "LOW"));
    }
    Ok(match taka {
        2 => Done::with(&u128::MAX).and_confirm(),
        3 => Done::with(&BTreeMap::from([((1, 2), 3)])),
        4 => Done::with(&BTreeMap::from([("rates", vec![None, Some(f32::NAN)])])),
        _ => Done::with(&(balance - taka)),
    })
}

/// In an undo and a confirm. After a panic the call is not answered.
fn assert_own_result(call: &StepCall<Charge>) {
    if call.input.taka == 2 {
        assert_eq!(call.own_result(), Some(u128::MAX));
        assert_eq!(call.raw_own_result(), Some(u128::MAX.to_string().as_bytes()));
    }
}

async fn assert_results_are_exact(table: &dyn ResourceManager) {
    let large = r#"{"taka": 2}"#;
    for n in 40..43 {
        assert_eq!(table.prepare(step(n, large)).await.unwrap().output.result, u128::MAX.to_string().as_bytes());
    }
    table.rollback(settle(40)).await.unwrap();
    table.commit(settle(41)).await.unwrap();
    table.commit_one_phase(last_step(42, large, false, true)).await.unwrap();
    table.commit_one_phase(last_step(43, large, false, false)).await.unwrap();
    for (n, input) in [(44, r#"{"taka": 3}"#), (45, r#"{"taka": 4}"#)] {
        assert_eq!(refused(table.prepare(step(n, input)).await).0, "RESULT_NOT_JSON");
    }
}

fn step(n: u64, payload: &'static str) -> Prepare {
    Prepare { step: Some(StepContext::default()), ..prepare(n, payload) }
}

fn last_step(n: u64, payload: &'static str, retriable: bool, fence: bool) -> OnePhase {
    OnePhase { step: Some(StepContext { retriable, ..StepContext::default() }), ..one_phase(n, payload, fence) }
}

async fn assert_steps_keep_their_rules(table: &dyn ResourceManager, database: &mut dyn Session) {
    const BALANCE: &str = "SELECT taka FROM wallets WHERE id = 7";

    // A repeated call has the same result and no second effect. A step that is done is not in doubt.
    for _ in 0..2 {
        let done = table.prepare(step(1, r#"{"taka": 850}"#)).await.unwrap();
        assert_eq!((done.vote, done.output.result, done.output.no_confirm), (Vote::Prepared, b"4150".to_vec(), true));
        assert_eq!(database.count(BALANCE).await, 4_150);
    }
    assert_eq!(table.recover(9).await.unwrap(), []);

    // The refund happens once, and a late call is refused.
    for _ in 0..2 {
        assert_eq!(table.rollback(settle(1)).await.unwrap().settlement, Settlement::Done);
        assert_eq!(database.count(BALANCE).await, 5_000);
    }
    assert_eq!(table.prepare(step(1, r#"{"taka": 850}"#)).await.unwrap().vote, Vote::Refused);

    // The call arrives after its undo.
    table.rollback(settle(2)).await.unwrap();
    assert_eq!(table.prepare(step(2, r#"{"taka": 850}"#)).await.unwrap().vote, Vote::Refused);

    // A refusal is final, even if the step could run later.
    assert_eq!(refused(table.prepare(step(3, r#"{"taka": 6000}"#)).await), ("LOW".to_owned(), false));
    database.run("UPDATE wallets SET taka = 8000").await;
    assert_eq!(refused(table.prepare(step(3, r#"{"taka": 6000}"#)).await), ("LOW".to_owned(), false));
    database.run("UPDATE wallets SET taka = 5000").await;
    assert_eq!(table.prepare(step(4, r#"{"taka": 9999}"#)).await.unwrap().vote, Vote::Refused, "a violated constraint");

    // Settled by hand: nothing is undone, and a late call is refused. If the service did it as well, its answer tells so.
    let by_hand = |n| {
        let step = StepContext { by_hand: true, ..StepContext::default() };
        OnePhase { step: Some(step), ..one_phase(n, r#"{"taka": 850}"#, true) }
    };
    table.prepare(step(10, r#"{"taka": 850}"#)).await.unwrap();
    for n in [10, 11] {
        assert!(matches!(table.commit_one_phase(by_hand(n)).await.unwrap(), Conclusion::Fenced(_)));
        assert_eq!(table.prepare(step(n, r#"{"taka": 850}"#)).await.unwrap().vote, Vote::Refused);
    }
    assert_eq!(database.count(BALANCE).await, 4_150);
    assert_eq!(table.commit_one_phase(by_hand(1)).await.unwrap(), Conclusion::COMMITTED, "it was undone before");
    database.run("UPDATE wallets SET taka = 5000").await;

    // A newer client asks for what this service does not know.
    assert_eq!(refused(table.prepare(step(5, r#"{"points": 3}"#)).await).0, "UNKNOWN_INPUT");

    // A retriable step cannot refuse: it is done as soon as it is possible.
    let later = || last_step(6, r#"{"taka": 6000}"#, true, false);
    assert!(unanswered(table.commit_one_phase(later()).await).contains("the balance is too low"));
    database.run("UPDATE wallets SET taka = 8000").await;
    for _ in 0..2 {
        assert_eq!(table.commit_one_phase(later()).await.unwrap(), Conclusion::Committed(b"2000".to_vec()));
    }
    assert_eq!(database.count(BALANCE).await, 2_000);

    // The pivot: its refusal is final, and a fence makes sure that it never runs.
    let pivot = |n, fence| last_step(n, r#"{"taka": 3000}"#, false, fence);
    assert!(matches!(table.commit_one_phase(pivot(7, false)).await.unwrap(), Conclusion::Fenced(Some(_))));
    assert!(matches!(table.commit_one_phase(pivot(8, true)).await.unwrap(), Conclusion::Fenced(_)));
    database.run("UPDATE wallets SET taka = 5000").await;
    assert!(matches!(table.commit_one_phase(pivot(7, false)).await.unwrap(), Conclusion::Fenced(Some(_))));
    assert!(matches!(table.commit_one_phase(pivot(8, false)).await.unwrap(), Conclusion::Fenced(_)));
    for fence in [false, true] {
        assert_eq!(table.commit_one_phase(pivot(9, fence)).await.unwrap(), Conclusion::Committed(b"2000".to_vec()));
    }
    assert_eq!(database.count(BALANCE).await, 2_000);
    assert_results_are_exact(table).await;
}

/// The sender of a message commits its branch itself. Once the cluster has given up, it cannot any more.
async fn assert_a_message_is_recorded_or_given_up(table: &dyn ResourceManager, record: impl AsyncFn(BranchId) -> bool) {
    let ask = |n| table.commit_one_phase(last_step(n, "", false, true));
    assert!(record(branch(30)).await);
    assert_eq!(ask(30).await.unwrap(), Conclusion::COMMITTED);
    assert!(matches!(ask(31).await.unwrap(), Conclusion::Fenced(_)));
    assert!(!record(branch(31)).await, "the cluster has given up");
}

/// Purges the row with which the cluster has given up message 31.
async fn purge_the_fence(table: &dyn ResourceManager, database: &mut dyn Session) {
    table.rollback(with_horizon(settle(9_000), 5_000)).await.unwrap();
    assert_eq!(
        database.count("SELECT count(*) FROM verdict_branch WHERE state = 4 AND keep_until_ms % 1000 = 31").await,
        0
    );
}

/// While another transaction has locked the wallet, a step is not refused, but repeated.
async fn assert_a_lock_timeout_is_no_refusal(table: &dyn ResourceManager, holder: &mut dyn Session) {
    holder.run("BEGIN").await;
    holder.run("UPDATE wallets SET taka = taka").await;
    unanswered(table.prepare(step(20, r#"{"taka": 1}"#)).await);
    unanswered(table.commit_one_phase(last_step(21, r#"{"taka": 1}"#, true, false)).await);
    holder.run("COMMIT").await;
    assert_eq!(table.prepare(step(20, r#"{"taka": 1}"#)).await.unwrap().vote, Vote::Prepared);
    let done = table.commit_one_phase(last_step(21, r#"{"taka": 1}"#, true, false)).await;
    assert!(matches!(done, Ok(Conclusion::Committed(_))), "{done:?}");
}

#[cfg(feature = "sqlite")]
pub(crate) mod sqlite {
    use rusqlite::{Connection, Error};
    use verdict_participant::sqlite::{BranchTable, StepHandler, Steps, TableOptions};

    use super::*;

    pub(crate) struct Wallet;

    impl StepHandler for Wallet {
        type Input = Charge;

        fn run(&mut self, database: &Connection, call: &StepCall<Charge>) -> Result<Done, StepError<Error>> {
            let balance = database.query_row("SELECT taka FROM wallets WHERE id = 7", [], |row| row.get(0))?;
            let done = charge(call.input.taka, balance)?;
            database.execute("UPDATE wallets SET taka = taka - ?1 WHERE id = 7", [call.input.taka])?;
            Ok(done)
        }

        fn confirm(&mut self, _: &Connection, call: &StepCall<Charge>) -> Result<(), Error> {
            assert_own_result(call);
            Ok(())
        }

        fn undo(&mut self, database: &Connection, call: &StepCall<Charge>) -> Result<(), Error> {
            assert_own_result(call);
            database.execute("UPDATE wallets SET taka = taka + ?1 WHERE id = 7", [call.input.taka]).map(drop)
        }
    }

    #[tonic::async_trait]
    impl Session for Connection {
        async fn run(&mut self, statements: &str) {
            self.execute_batch(statements).unwrap();
        }

        async fn count(&mut self, query: &str) -> u64 {
            self.query_row(query, [], |row| row.get::<_, u32>(0)).unwrap().into()
        }
    }

    #[tokio::test]
    async fn steps_in_sqlite() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("wallets.db");
        let mut database = Connection::open(&path).unwrap();
        database.run(TABLES).await;
        let table = BranchTable::open(&path, Steps(Wallet), TableOptions::default()).unwrap();
        assert_steps_keep_their_rules(&table, &mut database).await;
        let record = async |branch| BranchTable::record_message(&database, branch).is_ok();
        assert_a_message_is_recorded_or_given_up(&table, record).await;
        purge_the_fence(&table, &mut database).await;
        let late = BranchTable::record_message(&database, branch(31)).unwrap_err();
        assert_eq!(late.sqlite_error_code(), Some(rusqlite::ErrorCode::ConstraintViolation));
    }
}

#[cfg(feature = "postgres")]
pub(crate) mod postgres {
    use verdict_participant::postgres::{
        deadpool_postgres::Transaction,
        pool,
        table::{BranchTable, StepHandler, Steps, TableOptions},
        tokio_postgres::Error,
    };

    use super::*;
    use crate::common::{
        postgres_seats::{dsn, start_server},
        seats_service::Server,
    };

    pub(crate) struct Wallet;

    #[tonic::async_trait]
    impl StepHandler for Wallet {
        type Input = Charge;

        async fn run(&self, database: &Transaction<'_>, call: &StepCall<Charge>) -> Result<Done, StepError<Error>> {
            let row = database.query_one("SELECT taka FROM wallets WHERE id = 7 FOR UPDATE", &[]).await?;
            let done = charge(call.input.taka, row.get(0))?;
            database.execute("UPDATE wallets SET taka = taka - $1 WHERE id = 7", &[&call.input.taka]).await?;
            Ok(done)
        }

        async fn confirm(&self, _: &Transaction<'_>, call: &StepCall<Charge>) -> Result<(), Error> {
            assert_own_result(call);
            Ok(())
        }

        async fn undo(&self, database: &Transaction<'_>, call: &StepCall<Charge>) -> Result<(), Error> {
            assert_own_result(call);
            database.execute("UPDATE wallets SET taka = taka + $1 WHERE id = 7", &[&call.input.taka]).await.map(drop)
        }
    }

    #[tokio::test]
    #[ignore = "needs PostgreSQL"]
    async fn steps_in_postgres() {
        let server = start_server().await;
        server.create_schema("steps").await;
        let (mut database, mut holder) = (server.connect("steps").await, server.connect("steps").await);
        database.run(TABLES).await;
        database.run("ALTER ROLE CURRENT_USER SET lock_timeout = '100ms'").await;
        let pool = pool(&dsn(&server, "steps"), 4).unwrap();
        let table = BranchTable::open(pool.clone(), Steps(Wallet), TableOptions::default()).await.unwrap();
        let record = async |branch| {
            let mut client = pool.get().await.unwrap();
            let transaction = client.transaction().await.unwrap();
            BranchTable::record_message(&transaction, branch).await.is_ok() && transaction.commit().await.is_ok()
        };
        assert_a_message_is_recorded_or_given_up(&table, record).await;
        assert_steps_keep_their_rules(&table, &mut *database).await;
        assert_a_lock_timeout_is_no_refusal(&table, &mut *holder).await;
        purge_the_fence(&table, &mut *database).await;
        assert!(!record(branch(31)).await && record(branch(5_000)).await);
    }
}

#[cfg(feature = "mysql")]
pub(crate) mod mysql {
    use verdict_participant::mysql::{
        mysql_async::{Error, Transaction, TxOpts, prelude::Queryable},
        pool,
        table::{BranchTable, StepHandler, Steps, TableOptions},
    };
    use verdict_testkit::mariadb::MariaDb;

    use super::*;
    use crate::common::seats_service::Server;

    pub(crate) struct Wallet;

    #[tonic::async_trait]
    impl StepHandler for Wallet {
        type Input = Charge;

        async fn run(&self, database: &mut Transaction<'_>, call: &StepCall<Charge>) -> Result<Done, StepError<Error>> {
            let balance = database.query_first("SELECT taka FROM wallets WHERE id = 7 FOR UPDATE").await?;
            let done = charge(call.input.taka, balance.unwrap())?;
            database.exec_drop("UPDATE wallets SET taka = taka - ? WHERE id = 7", (call.input.taka,)).await?;
            Ok(done)
        }

        async fn confirm(&self, _: &mut Transaction<'_>, call: &StepCall<Charge>) -> Result<(), Error> {
            assert_own_result(call);
            Ok(())
        }

        async fn undo(&self, database: &mut Transaction<'_>, call: &StepCall<Charge>) -> Result<(), Error> {
            assert_own_result(call);
            database.exec_drop("UPDATE wallets SET taka = taka + ? WHERE id = 7", (call.input.taka,)).await
        }
    }

    #[tokio::test]
    #[ignore = "needs MariaDB"]
    async fn steps_in_mariadb() {
        let server = MariaDb::start().await;
        server.create_schema("steps").await;
        let (mut database, mut holder) = (server.connect("steps").await, server.connect("steps").await);
        database.run(TABLES).await;
        database.run("SET GLOBAL innodb_lock_wait_timeout = 1").await;
        let pool = pool(&server.url("root", "steps"), 4).unwrap();
        let table = BranchTable::open(pool.clone(), Steps(Wallet), TableOptions::default()).await.unwrap();
        let record = async |branch| {
            let mut transaction = pool.start_transaction(TxOpts::default()).await.unwrap();
            let recorded = BranchTable::record_message(&mut transaction, branch).await.is_ok();
            transaction.commit().await.unwrap();
            recorded
        };
        assert_a_message_is_recorded_or_given_up(&table, record).await;
        assert_steps_keep_their_rules(&table, &mut *database).await;
        assert_a_lock_timeout_is_no_refusal(&table, &mut *holder).await;
        // Its snapshot is older than the purge.
        let mut late = pool.start_transaction(TxOpts::default()).await.unwrap();
        late.query_drop("SELECT * FROM wallets").await.unwrap();
        purge_the_fence(&table, &mut *database).await;
        let error = BranchTable::record_message(&mut late, branch(31)).await.unwrap_err();
        // With `innodb_snapshot_isolation`, MariaDB reports a changed record in the place of a duplicate key.
        assert!(matches!(&error, Error::Server(error) if [1020, 1062].contains(&error.code)), "{error}");
    }
}
