//! Stored procedures that hide the failure of their ROLLBACK.

#![cfg(feature = "mysql")]

use std::time::Duration;

use mysql_async::{Opts, OptsBuilder, Pool, prelude::Queryable};
use tokio::time::sleep;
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
    transaction.commit().await.unwrap();
}

#[tokio::test]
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
async fn branches_count_only_once_such_a_procedure_exists() {
    let node = node_that_follows_votes();
    let (server, verdict, bank) = start_bank(&node).await;
    let mut root = server.root("bank").await;
    root.query_drop("CREATE PROCEDURE harmless() DO 1").await.unwrap();
    let mut reads = async || {
        root.query_first::<(String, u64), _>("SHOW GLOBAL STATUS LIKE 'Com_show_status'").await.unwrap().unwrap().1
    };
    let before = reads().await;
    for _ in 0..20 {
        run(&verdict, &bank, "CALL harmless()").await;
    }
    assert!(reads().await - before < 10, "only a branch that searches reads the counter");
    root.query_drop(CREATE_PAY).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    run(&verdict, &bank, "CALL pay(1)").await;
    assert_eq!((server.prepared().await, server.balances().await), (0, [100, 100]));
}

#[tokio::test]
async fn the_search_leaves_no_transaction_or_snapshot() {
    let (server, node) = (MariaDb::start().await, node(COMMITTED));
    let options = OptsBuilder::from_opts(Opts::from_url(&server.url("root", "bank")).unwrap());
    let (verdict, pool) = (verdict(&node), Pool::new(options.setup(vec!["SET autocommit = 0"])));
    let bank = Mysql::open(&verdict, "bank".try_into().unwrap(), pool).await.unwrap();
    let mut transaction = verdict.transaction();
    let session = bank.enlist(&mut transaction).await.unwrap();
    server.root("bank").await.query_drop("UPDATE accounts SET balance = 7").await.unwrap();
    let balance = session.connection().await.unwrap().query_first("SELECT balance FROM accounts").await;
    assert_eq!(balance.unwrap(), Some(7));
}
