//! Work that PostgreSQL or the adapter refuses: the vote has a code and a text, and nothing stays prepared.

#![cfg(feature = "postgres")]

use std::time::{Duration, Instant};

use futures_util::future::join;
use verdict_client::{Outcome, Verdict, with_causes};
use verdict_participant::postgres::{Postgres, PostgresError, pool};
use verdict_proto::v1;
use verdict_testkit::postgres::{APP, PostgresServer, texts};

use crate::common::{
    cluster::{Node, dead, options},
    postgres_bank::*,
};

/// PREPARE TRANSACTION in a failed block answers ROLLBACK without an error.
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn failed_transactions_vote_refused() {
    let bank = Bank::open(PREPARES).await;
    for (work, code) in [
        ("UPDATE account SET balance = balance - 500 WHERE id = 1", "25P02"),
        ("UPDATE account SET balance = 1; SELECT 1 / 0", "25P02"),
        ("UPDATE account SET balance = 1; NOTIFY somebody", "0A000"),
        ("UPDATE account SET balance = 1; CREATE TEMP TABLE mine (id int)", "0A000"),
        ("UPDATE account SET balance = 1; COMMIT", "25000"),
        ("UPDATE account SET balance = 1; ROLLBACK", "25000"),
        ("ROLLBACK; BEGIN; UPDATE account SET balance = 1", "25000"),
    ] {
        let transaction = bank.transaction_with(work).await;
        assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Aborted, "{work}");
        assert_eq!(bank.refused().0, code, "{work}: {:?}", bank.refused());
        drop(transaction);
        assert_eq!(bank.server.balances("bank").await, ["100", "100"], "{work}");
        assert_eq!(bank.server.prepared().await, [""; 0], "{work}");
    }
    bank.assert_pool_is_clean().await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn each_method_for_text_sets_the_isolation_level_and_keeps_the_guard() {
    const LEVEL: &str = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE";
    let bank = Bank::open(PREPARES).await;
    for method in ["execute", "simple_query"] {
        let mut transaction = bank.verdict.transaction();
        let session = bank.accounts.enlist(&mut transaction).await.unwrap();
        let connection = session.connection().await.unwrap();
        match method {
            "execute" => drop(connection.execute(LEVEL, &[]).await.unwrap()),
            _ => drop(connection.simple_query(LEVEL).await.unwrap()),
        }
        connection.simple_query("UPDATE account SET balance = 0").await.unwrap();
        let level: String = connection.query_one("SHOW transaction_isolation", &[]).await.unwrap().get(0);
        assert_eq!(level, "serializable");
        connection.execute("COMMIT", &[]).await.unwrap_err();
        assert_eq!(bank.server.balances("bank").await, ["100", "100"], "{method}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn settings_and_locks_come_before_the_guard() {
    const SETUP: &str = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; LOCK account";
    const PAY: &str = "UPDATE account SET balance = balance - 5 WHERE id = 1";
    let bank = Bank::open(PREPARES).await;
    let (accounts, unguarded) = (&bank.accounts, &bank.accounts.clone().without_commit_guard());
    let level = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ";
    for (database, setup, work, error) in [
        (accounts, "", &[SETUP, PAY][..], ""),
        (accounts, SETUP, &[PAY, "CLOSE ALL"], ""),
        (accounts, SETUP, &[PAY, "COMMIT"], "remove its COMMIT"),
        (accounts, "", &["SELECT 1", level], "pass it to enlist_with"),
        (accounts, level, &["LOCK account", PAY], "pass LOCK to enlist_with"),
        (accounts, "", &[level, "SELECT 1", "LOCK account", PAY], "pass LOCK to enlist_with"),
        (unguarded, "", &[PAY, "COMMIT"], "may be committed"),
    ] {
        let result = bank.verdict.atomic(async |transaction| {
            let session = database.enlist_with(transaction, setup).await?;
            for statement in work {
                session.connection().await?.batch_execute(statement).await?;
            }
            Ok(())
        });
        let text = result.await.err().map(|error| verdict_client::with_causes(&error)).unwrap_or_default();
        let text = if text.is_empty() || text.contains(error) { text } else { bank.refused().1 };
        assert!(text.contains(error) && text.is_empty() == error.is_empty(), "{work:?}: {text}");
    }
    assert_eq!(bank.server.balances("bank").await, ["85", "100"]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_late_lock_is_refused_at_the_servers_default_level() {
    let bank = Bank::open(&[PREPARES[0], "default_transaction_isolation=serializable"]).await;
    let transaction = bank.transaction_with("SELECT 1; LOCK account; UPDATE account SET balance = 1").await;
    assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Aborted);
    let (_, text, _) = bank.refused();
    assert!(text.contains("pass LOCK to enlist_with"), "{text}");
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_deferred_constraint_fails_at_prepare_with_its_own_code() {
    let bank = Bank::open(PREPARES).await;
    let client = bank.server.client("bank").await;
    let table = "CREATE TABLE note (account int REFERENCES account DEFERRABLE INITIALLY DEFERRED)";
    client.batch_execute(table).await.unwrap();
    let transaction = bank.transaction_with("INSERT INTO note VALUES (9)").await;
    let decision = transaction.commit().await.unwrap();
    assert_eq!(decision.outcome, Outcome::Aborted);
    let (code, text, retryable) = bank.refused();
    assert_eq!((code.as_str(), retryable), ("23503", false));
    assert!(text.starts_with("accounts: ") && text.contains("Key (account)=(9)"), "{text}");
    drop(transaction);
    bank.assert_pool_is_clean().await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_serialization_failure_at_prepare_is_refused_as_retryable() {
    let bank = Bank::open(PREPARES).await;
    // Write skew: each transaction reads what the other writes.
    let skew = |id: u32| {
        format!(
            "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; SELECT sum(balance) FROM account; \
             UPDATE account SET balance = balance - 60 WHERE id = {id}"
        )
    };
    let (first, second) = (bank.transaction_with(&skew(1)).await, bank.transaction_with(&skew(2)).await);
    assert_eq!(first.commit().await.unwrap().outcome, Outcome::Committed);
    assert_eq!(second.commit().await.unwrap().outcome, Outcome::Aborted);
    let (code, text, retryable) = bank.refused();
    assert_eq!((code.as_str(), retryable), ("40001", true), "{text}");
    assert_eq!(bank.server.balances("bank").await, ["40", "100"]);
}

/// The deferred check waits for a lock at PREPARE TRANSACTION, and the lock's owner waits for the branch.
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_deadlock_at_prepare_is_refused_as_retryable() {
    let bank = Bank::open(PREPARES).await;
    let table = "CREATE TABLE note (account int REFERENCES account DEFERRABLE INITIALLY DEFERRED)";
    bank.server.client("bank").await.batch_execute(table).await.unwrap();
    let work = "UPDATE account SET balance = balance - 5 WHERE id = 1; INSERT INTO note VALUES (2)";
    let transaction = bank.transaction_with(work).await;
    let (other, watcher) = (bank.server.superuser("bank").await, bank.server.superuser("bank").await);
    // The other session does not look for deadlocks, so the branch is the one that is aborted.
    let lock = "SET deadlock_timeout = '1h'; BEGIN; SELECT FROM account WHERE id = 2 FOR UPDATE";
    other.batch_execute(lock).await.unwrap();
    let crosses = async { other.batch_execute("UPDATE account SET balance = 0 WHERE id = 1; ROLLBACK").await };
    let commits = async {
        let waits = "SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
        let by = Instant::now() + Duration::from_secs(20);
        while texts(&watcher, waits).await.is_empty() {
            assert!(Instant::now() < by, "the other session does not wait for the branch");
        }
        transaction.commit().await
    };
    let (crossed, decision) = join(crosses, commits).await;
    crossed.unwrap();
    assert_eq!(decision.unwrap().outcome, Outcome::Aborted);
    let (code, text, retryable) = bank.refused();
    assert_eq!((code.as_str(), retryable), ("40P01", true));
    assert!(text.starts_with("accounts: deadlock detected"), "{text}");
    assert_eq!(bank.server.prepared().await, [""; 0]);
    assert_eq!(bank.server.balances("bank").await, ["100", "100"]);
    drop(transaction);
    bank.assert_pool_is_clean().await;
}

/// The statement fails at once, and so does the whole branch.
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_missing_privilege_fails_the_branch() {
    let bank = Bank::open(PREPARES).await;
    let taken = "ALTER TABLE account OWNER TO postgres; GRANT SELECT, UPDATE ON account TO app";
    bank.server.superuser("bank").await.batch_execute(taken).await.unwrap();
    let mut transaction = bank.verdict.transaction();
    let session = bank.accounts.enlist(&mut transaction).await.unwrap();
    let client = session.connection().await.unwrap();
    client.batch_execute("UPDATE account SET balance = 1 WHERE id = 1").await.unwrap();
    let refused = client.batch_execute("INSERT INTO account VALUES (3, 1)").await.unwrap_err();
    assert_eq!(refused.code().unwrap().code(), "42501", "{refused}");
    drop(client);
    assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Aborted);
    assert_eq!(bank.refused().0, "25P02");
    assert_eq!(bank.server.prepared().await, [""; 0]);
    assert_eq!(bank.server.balances("bank").await, ["100", "100"]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn exceeding_max_prepared_transactions_is_refused_with_the_settings_name() {
    let bank = Bank::open(&["max_prepared_transactions=2"]).await;
    leave_prepared(&bank.server, "somebody-else").await;
    let raise = |id: u32| format!("INSERT INTO account VALUES ({id}, 1)");
    let mut transaction = bank.verdict.transaction();
    for id in [11, 12, 13] {
        let session = bank.accounts.enlist(&mut transaction).await.unwrap();
        session.connection().await.unwrap().batch_execute(&raise(id)).await.unwrap();
    }
    assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Aborted);
    let brought = bank.node.committed_branches();
    let refused: Vec<_> = brought.iter().filter(|branch| branch.vote() == v1::Vote::Refused).collect();
    assert_eq!(refused.len(), 2);
    for branch in refused {
        let reason = branch.reason.clone().unwrap();
        assert!(reason.text.contains("max_prepared_transactions"), "{}", reason.text);
        assert_eq!((reason.source_code.as_str(), reason.retryable), ("53200", true));
    }
    assert_eq!(bank.server.prepared().await, ["somebody-else"]);
    drop(transaction);
    bank.assert_pool_is_clean().await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn open_fails_if_the_server_has_prepared_transactions_disabled() {
    let server = PostgresServer::start(&["max_prepared_transactions=0"]).await;
    server.database("bank").await;
    let node = Node::answering(|_, call| outcome_by_votes(call));
    let verdict = Verdict::new(options(&[node.address])).unwrap();
    let refused = Postgres::open(&verdict, accounts(), pool(&server.dsn(APP, "bank"), 1).unwrap()).await.unwrap_err();
    assert!(matches!(refused, PostgresError::UnsafeSetting { setting: "max_prepared_transactions", .. }), "{refused}");
    assert!(refused.to_string().contains("= 60 in postgresql.conf and restart"), "{refused}");
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn errors_about_connection_strings_do_not_contain_passwords() {
    for dsn in
        ["", "host", "postgres://app:secret@host:port/bank", "host=a user=b dbname=c passwd=secret", "host=x dbname=y"]
    {
        let refused = pool(dsn, 1).map(drop).unwrap_err().to_string();
        assert!(!refused.contains("secret"), "{refused}");
    }
    assert!(pool("host=a user=b dbname=c", 0).is_err());
    assert!(pool("host=a user=b dbname=c sslrootcert=/missing", 1).unwrap_err().to_string().contains("TLS"));
    let server = PostgresServer::start(PREPARES).await;
    let node = Node::answering(|_, call| outcome_by_votes(call));
    let verdict = Verdict::new(options(&[node.address])).unwrap();
    let nowhere = server.dsn(APP, "nowhere");
    for (dsn, says) in [
        (nowhere.clone(), "database \"nowhere\" does not exist"),
        (nowhere.replace("user=app", "user=nobody"), "role \"nobody\" does not exist"),
        (format!("host=127.0.0.1 port={} user=a password=secret dbname=b", dead().port()), "Connection refused"),
    ] {
        let refused = Postgres::open(&verdict, accounts(), pool(&dsn, 1).unwrap()).await.unwrap_err();
        let text = with_causes(&refused);
        assert!(text.contains(says) && !text.contains("secret"), "{text}");
    }
}
