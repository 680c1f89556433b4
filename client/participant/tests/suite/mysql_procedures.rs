//! Stored procedures that hide the failure of their ROLLBACK.

#![cfg(feature = "mysql")]

use mysql_async::prelude::{Query as _, Queryable};
use verdict_client::Verdict;
use verdict_participant::mysql::{Mysql, pool};
use verdict_proto::v1::Vote;
use verdict_testkit::mariadb::MariaDb;

use crate::common::{
    cluster::{Call, Node},
    mariadb_bank::*,
};

const CREATE_PAY: &str = "CREATE PROCEDURE pay(undoes int) BEGIN
    DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END;
    UPDATE accounts SET balance = balance - 5 WHERE id = 1;
    SAVEPOINT own; rollback TO SAVEPOINT own;
    IF undoes THEN rollback; SELECT 'rolled back'; END IF;
END";

fn node_that_follows_votes() -> Node {
    Node::answering(|_, call| match call {
        Call::Commit(votes) if votes.contains(&(1, Vote::Refused)) => ABORTED,
        _ => COMMITTED,
    })
}

/// Leaves the statement's result unread.
async fn run(verdict: &Verdict, bank: &Mysql, sql: &str) {
    let mut transaction = verdict.transaction();
    let session = bank.enlist(&mut transaction).await.unwrap();
    drop(session.connection().await.unwrap().query_iter(sql).await.unwrap());
    _ = transaction.commit().await.unwrap();
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_procedure_that_rolls_back_refuses_its_branch() {
    let server = MariaDb::start().await;
    let grant = "CREATE USER caller@'127.0.0.1'; GRANT SELECT, INSERT, EXECUTE ON bank.* TO caller@'127.0.0.1'";
    server.root("bank").await.query_drop(format!("{CREATE_PAY}; {grant}")).await.unwrap();
    // The second user can't read the procedure's text.
    for (user, balance) in [("root", 95), ("caller", 90)] {
        let node = node_that_follows_votes();
        let (verdict, pool) = (verdict(&node), pool(&server.url(user, "bank"), 1).unwrap());
        let bank = Mysql::open(&verdict, "bank".try_into().unwrap(), pool).await.unwrap();
        for _ in 0..2 {
            run(&verdict, &bank, "CALL pay(1)").await;
            let (code, text, retryable) = refused(&node);
            assert!(text.contains("a procedure has run ROLLBACK") && code == "25000" && !retryable, "{text}");
        }
        run(&verdict, &bank, "CALL pay(0)").await;
        assert_eq!((server.prepared().await, server.balances().await), (0, [balance, 100]));
    }
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn each_way_to_call_a_procedure_is_checked_and_a_plain_change_is_not() {
    const CALL: &str = "CALL pay(1)";
    let node = node_that_follows_votes();
    let (server, verdict, bank) = start_bank(&node).await;
    let mut root = server.root("bank").await;
    root.query_drop(CREATE_PAY).await.unwrap();
    for way in 0..7 {
        let mut transaction = verdict.transaction();
        let session = bank.enlist(&mut transaction).await.unwrap();
        let mut connection = session.connection().await.unwrap();
        match way {
            0 => connection.exec_drop(CALL, ()).await.unwrap(),
            1 => drop(connection.exec::<String, _, _>(CALL.to_owned(), ()).await.unwrap()),
            2 => drop(connection.exec_first::<String, _, _>(CALL, ()).await.unwrap()),
            3 => connection.exec_batch(CALL, [()]).await.unwrap(),
            4 => connection.query_drop(format!("SELECT 1; {CALL}")).await.unwrap(),
            5 => CALL.ignore(&mut *connection).await.unwrap(),
            _ => {
                let prepared = connection.prep(CALL).await.unwrap();
                connection.exec_drop(&prepared, ()).await.unwrap();
            }
        }
        drop(connection);
        _ = transaction.commit().await.unwrap();
        assert_eq!(server.balances().await, [100, 100], "{way}");
    }

    let mut count_checks = async || {
        let count = root.query_first::<(String, u64), _>("SHOW GLOBAL STATUS LIKE 'Com_show_status'").await;
        count.unwrap().unwrap().1
    };
    let before = count_checks().await;
    run(&verdict, &bank, "UPDATE accounts SET balance = balance - 1 WHERE id = 1").await;
    // After a refusal each branch reads the counter at its start. The count includes its own statement.
    assert_eq!((count_checks().await - before, server.balances().await), (2, [99, 100]));
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn only_a_resource_without_the_check_skips_it() {
    let node = node_that_follows_votes();
    let (server, verdict, bank) = start_bank(&node).await;
    server.root("bank").await.query_drop(CREATE_PAY).await.unwrap();
    run(&verdict, &bank.clone().without_rollback_check(), "CALL pay(1)").await;
    run(&verdict, &bank, "CALL pay(1)").await;
    assert_eq!(refused(&node).0, "25000");
    assert_eq!((server.prepared().await, server.balances().await), (0, [95, 100]));
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_new_procedure_and_a_compound_statement_are_checked_too() {
    let node = node_that_follows_votes();
    let (server, verdict, bank) = start_bank(&node).await;
    run(&verdict, &bank, "DO 1").await;
    let mut root = server.root("bank").await;
    root.query_drop(CREATE_PAY).await.unwrap();
    run(&verdict, &bank, "CALL pay(1)").await;
    assert_eq!(refused(&node).0, "25000");
    root.query_drop("DROP PROCEDURE pay").await.unwrap();
    let version: String = root.query_first("SELECT VERSION()").await.unwrap().unwrap();
    if version.contains("MariaDB") {
        let body = CREATE_PAY.replace("CREATE PROCEDURE pay(undoes int)", "").replace("undoes", "TRUE");
        run(&verdict, &bank, &format!("IF TRUE THEN {body}; END IF")).await;
        assert_eq!(refused(&node).0, "25000");
    }
    assert_eq!((server.prepared().await, server.balances().await), (0, [100, 100]));
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_rollback_before_the_branch_does_not_count() {
    let (server, node) = (MariaDb::start().await, node_that_follows_votes());
    let verdict = verdict(&node);
    // The last connection is exempt from its pool's reset, which costs one branch.
    for (pool_resets, connection_resets, balance) in [(true, true, 98), (false, false, 96), (true, false, 95)] {
        let pool = pool(&format!("{}?reset_connection={pool_resets}", server.url("root", "bank")), 1).unwrap();
        let bank = Mysql::open(&verdict, "bank".try_into().unwrap(), pool.clone()).await.unwrap();
        for _ in 0..2 {
            let mut connection = pool.get_conn().await.unwrap();
            connection.reset_connection(connection_resets);
            connection.query_drop("ROLLBACK").await.unwrap();
            drop(connection);
            // The second statement makes the branch check its counter.
            run(&verdict, &bank, "UPDATE accounts SET balance = balance - 1 WHERE id = 1; DO 1").await;
        }
        assert_eq!(server.balances().await, [balance, 100]);
    }
}
