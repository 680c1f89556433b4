//! Session state, roles and connections in use, on a PostgreSQL server.

#![cfg(feature = "postgres")]

use std::{sync::atomic::Ordering, time::Duration};

use tokio::time::{Instant, timeout};
use verdict_client::{Outcome, RefusalCode};
use verdict_participant::{
    postgres::{Postgres, PostgresError, pool},
    xa::{Severity, XaDatabase as _},
};
use verdict_testkit::postgres::{APP, texts};

use crate::common::postgres_bank::*;

/// A role that the application may take, as for each of its tenants.
const TENANT: &str = "CREATE ROLE tenant; GRANT tenant TO app; GRANT ALL ON account TO tenant";

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn work_done_as_another_role_is_committed() {
    let bank = Bank::open(PREPARES).await;
    bank.server.superuser("bank").await.batch_execute(TENANT).await.unwrap();
    for (set, balance) in [("SET LOCAL ROLE tenant", "95"), ("SET ROLE tenant", "90")] {
        let pay = format!("{set}; UPDATE account SET balance = balance - 5 WHERE id = 1");
        assert_eq!(bank.transaction_with(&pay).await.commit().await.unwrap().outcome, Outcome::Committed);
        assert_eq!(bank.server.prepared().await, [""; 0], "{set}");
        assert_eq!(bank.server.balances("bank").await, [balance, "100"], "{set}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn deferred_triggers_run_as_the_role_that_did_the_work() {
    let bank = Bank::open(PREPARES).await;
    let superuser = bank.server.superuser("bank").await;
    superuser.batch_execute(TENANT).await.unwrap();
    let trigger = "CREATE TABLE note (who text); GRANT ALL ON note TO tenant, app;
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
            'BEGIN INSERT INTO note VALUES (current_user); RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER note AFTER UPDATE ON account DEFERRABLE INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION note()";
    superuser.batch_execute(trigger).await.unwrap();
    let pay = "SET LOCAL ROLE tenant; UPDATE account SET balance = 0 WHERE id = 1";
    assert_eq!(bank.transaction_with(pay).await.commit().await.unwrap().outcome, Outcome::Committed);
    assert_eq!(texts(&superuser, "SELECT who FROM note").await, [Some("tenant".to_owned())]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn session_state_is_reset_before_the_connection_returns_to_the_pool_full_tier() {
    let bank = Bank::open(PREPARES).await;
    bank.server.superuser("bank").await.batch_execute(TENANT).await.unwrap();
    let set = "SET ROLE tenant; SET search_path = 'tenant_17'; SELECT pg_advisory_lock(1); LISTEN news";
    let look = "SELECT concat_ws(' ', pg_backend_pid(), current_user, current_setting('search_path'), \
                (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'), \
                (SELECT count(*) FROM pg_listening_channels()))";
    let ends = ["commits", "writes and commits", "rolls back"];
    for end in ends {
        // Take all but one of the pool's connections.
        let taken = [bank.pool.get().await.unwrap(), bank.pool.get().await.unwrap(), bank.pool.get().await.unwrap()];
        let next = async || texts(&bank.pool.get().await.unwrap(), look).await.remove(0).unwrap();
        let before = next().await;
        assert!(before.ends_with(" app \"$user\", public 0 0"), "{before}");
        let work = if end == "writes and commits" { "UPDATE public.account SET balance = 1" } else { "SELECT 1" };
        let mut transaction = bank.verdict.transaction();
        let session = bank.accounts.enlist(&mut transaction).await.unwrap();
        // PostgreSQL can't prepare after LISTEN.
        let set = if end == "writes and commits" { set.replace("; LISTEN news", "") } else { set.to_owned() };
        session.connection().await.unwrap().batch_execute(&format!("{set}; {work}")).await.unwrap();
        if end == "rolls back" {
            _ = transaction.rollback("changed its mind").await.unwrap();
        } else {
            assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Committed);
        }
        drop((session, transaction));
        assert_eq!(next().await, before, "{end}: the same connection, as it was");
        drop(taken);
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn commit_and_rollback_are_refused_at_once_while_the_connection_is_in_use() {
    let bank = Bank::open(PREPARES).await;
    let mut transaction = bank.verdict.transaction();
    let session = bank.accounts.enlist(&mut transaction).await.unwrap();
    let connection = session.connection().await.unwrap();
    connection.batch_execute("UPDATE account SET balance = 1 WHERE id = 1").await.unwrap();
    let began = Instant::now();
    for refused in [transaction.commit().await, transaction.rollback("changed its mind").await] {
        let refused = refused.unwrap_err();
        assert_eq!(refused.code(), Some(RefusalCode::Invalid));
        assert!(refused.to_string().contains("branch 1 is still in use: drop what"), "{refused}");
    }
    assert!(began.elapsed() < Duration::from_secs(2), "at once: {:?}", began.elapsed());
    connection.batch_execute("UPDATE account SET balance = 2 WHERE id = 2").await.unwrap();
    drop(connection);
    _ = transaction.rollback("changed its mind").await.unwrap();
    assert!(matches!(session.connection().await, Err(PostgresError::SessionEnded { .. })));
    assert_eq!(bank.server.balances("bank").await, ["100", "100"]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_commit_that_was_cancelled_at_prepare_can_be_continued() {
    let bank = Bank::open(PREPARES).await;
    let slow = "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS
            'BEGIN PERFORM pg_sleep(0.5); RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER slow AFTER UPDATE ON account DEFERRABLE INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION slow()";
    bank.server.client("bank").await.batch_execute(slow).await.unwrap();
    let transaction = bank.payment().await;
    timeout(Duration::from_millis(100), transaction.commit()).await.unwrap_err();
    assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Committed);
    assert_eq!(bank.server.balances("bank").await, ["95", "100"]);

    let transaction = bank.payment().await;
    timeout(Duration::from_millis(100), transaction.commit()).await.unwrap_err();
    assert_eq!(transaction.rollback("took too long").await.unwrap().outcome, Outcome::Aborted);
    assert_eq!(bank.server.balances("bank").await, ["95", "100"]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn rollback_releases_the_locks_of_unprepared_work_without_the_cluster() {
    let bank = Bank::open(PREPARES).await;
    let transaction = bank.payment().await;
    bank.hangs_always.store(true, Ordering::SeqCst);
    let update = "SET lock_timeout = '5s'; UPDATE account SET balance = balance - 1 WHERE id = 1";
    let others = async { bank.server.client("bank").await.batch_execute(update).await };
    let unanswered = timeout(Duration::from_secs(6), transaction.rollback("changed its mind"));
    let (unanswered, updated) = tokio::join!(unanswered, others);
    unanswered.unwrap_err();
    updated.unwrap();
    assert_eq!(bank.server.balances("bank").await, ["99", "100"]);
}

/// As left by an application with another login role, or by another cluster.
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn open_succeeds_if_another_role_has_prepared_transactions() {
    let bank = Bank::open(PREPARES).await;
    let foreign = gid(9, a_branch(1));
    let prepare = format!("BEGIN; INSERT INTO account VALUES (9, 9); PREPARE TRANSACTION '{foreign}'");
    bank.server.superuser("bank").await.batch_execute(&prepare).await.unwrap();
    let pool = pool(&bank.server.dsn(APP, "bank"), 1).unwrap();
    Postgres::open(&bank.verdict, accounts(), pool).await.unwrap();
    let found = bank.accounts.agent().database().check().await.unwrap();
    let role = found.iter().find(|finding| finding.setting == "role").unwrap();
    assert_eq!(role.severity, Severity::Warning);
    assert!(role.advice.contains("only their owners (postgres)"), "{}", role.advice);
}
