//! Sessions on a MariaDB server that is killed and restarted, or whose connections are killed.

#![cfg(feature = "mysql")]

use std::time::Duration;

use mysql_async::prelude::Queryable;
use tokio::time::{Instant, timeout};
use tonic::Code;
use verdict_client::{Outcome, RefusalCode};
use verdict_participant::{
    mysql::{Database, DsnError, Mysql, MysqlError, XaSession},
    xa::ClusterError,
};
use verdict_proto::v1::{self, error_detail::Code as Detail};
use verdict_testkit::mariadb::MariaDb;

use crate::common::{
    cluster::{Call, Node, fails},
    mariadb_bank::*,
};

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_branch_commits_or_rolls_back_with_its_transaction() {
    let server = MariaDb::start().await;
    for (commit, expected) in [(COMMITTED, [95, 95]), (ABORTED, [95, 95])] {
        let node = node(commit);
        let verdict = verdict(&node);
        let bank = open(&verdict, &server).await;
        let mut transaction = verdict.transaction();
        let sessions = [bank.enlist(&mut transaction).await.unwrap(), bank.enlist(&mut transaction).await.unwrap()];
        pay(&sessions[0], 1).await;
        pay(&sessions[1], 2).await;
        _ = transaction.commit().await.unwrap();
        let votes = [(1, v1::Vote::Prepared), (2, v1::Vote::Prepared)];
        assert!(node.calls().contains(&Call::Commit(votes.to_vec())), "{:?}", node.calls());
        assert_eq!(reported_settlements(&node).await, [(1, v1::Settlement::Done), (2, v1::Settlement::Done)]);
        assert!(matches!(sessions[0].connection().await, Err(MysqlError::SessionEnded { .. })));
        assert_eq!((server.prepared().await, server.balances().await), (0, expected));
    }
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_transaction_continues_without_a_branch_that_could_not_begin() {
    let node = node(COMMITTED);
    let (mut server, verdict, bank) = start_bank(&node).await;
    let (mut transaction, session) = paid(&verdict, &bank).await;
    _ = transaction.rollback("to have an idle connection").await.unwrap();
    drop(session);
    server.kill();
    assert!(matches!(bank.enlist(&mut transaction).await, Err(MysqlError::Connect { .. })));
    let mut other = verdict.transaction();
    bank.enlist(&mut other).await.unwrap_err();
    server.restart().await;
    let session = bank.enlist(&mut other).await.unwrap();
    pay(&session, 1).await;
    _ = other.commit().await.unwrap();
    assert!(node.calls().contains(&Call::Commit(vec![(1, v1::Vote::Prepared)])), "{:?}", node.calls());
    assert_eq!(server.balances().await, [95, 100]);
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn an_abandoned_transaction_leaves_nothing() {
    let node = node(COMMITTED);
    let (server, verdict, bank) = start_bank(&node).await;
    let (transaction, session) = paid(&verdict, &bank).await;
    _ = transaction.rollback("changed its mind").await.unwrap();
    drop((transaction, session));
    // Dropped without commit or rollback.
    drop(paid(&verdict, &bank).await);
    // Their connections return to the pool, which has four.
    for _ in 0..6 {
        let (transaction, _session) = paid(&verdict, &bank).await;
        _ = transaction.rollback("changed its mind").await.unwrap();
    }
    assert_eq!((server.prepared().await, server.balances().await), (0, [100, 100]));
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn commit_is_refused_at_once_while_the_connection_is_in_use() {
    let node = node(COMMITTED);
    let (server, verdict, bank) = start_bank(&node).await;
    let (transaction, session) = paid(&verdict, &bank).await;
    let connection = session.connection().await.unwrap();
    let began = Instant::now();
    let refused = transaction.commit().await.unwrap_err();
    assert_eq!(refused.code(), Some(RefusalCode::Invalid));
    assert!(refused.to_string().contains("branch 1 is still in use: drop what"), "{refused}");
    assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
    drop(connection);
    assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Committed);
    assert_eq!((server.prepared().await, server.balances().await), (0, [95, 100]));
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_commit_that_was_cancelled_at_prepare_can_be_continued() {
    let node = node(COMMITTED);
    let (server, verdict, bank) = start_bank(&node).await;
    let slow = "CREATE TRIGGER slow BEFORE INSERT ON verdict_branches FOR EACH ROW SET @slept = SLEEP(0.5)";
    server.root("bank").await.query_drop(slow).await.unwrap();
    let (transaction, _session) = paid(&verdict, &bank).await;
    timeout(Duration::from_millis(100), transaction.commit()).await.unwrap_err();
    assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Committed);
    assert!(node.calls().contains(&Call::Commit(vec![(1, v1::Vote::Prepared)])), "{:?}", node.calls());
    assert_eq!((server.prepared().await, server.balances().await), (0, [95, 100]));
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_read_only_branch_can_not_write_and_votes_read_only() {
    let node = node(COMMITTED);
    let (server, verdict, bank) = start_bank(&node).await;
    let mut transaction = verdict.transaction();
    let session = bank.enlist_read_only(&mut transaction).await.unwrap();
    let balance: Option<i32> =
        session.connection().await.unwrap().query_first("SELECT balance FROM accounts WHERE id = 1").await.unwrap();
    assert_eq!(balance, Some(100));
    let written = session.connection().await.unwrap().query_drop("UPDATE accounts SET balance = 0").await;
    assert!(written.unwrap_err().to_string().contains("READ ONLY"));
    _ = transaction.commit().await.unwrap();
    assert!(node.calls().contains(&Call::Commit(vec![(1, v1::Vote::ReadOnly)])));
    assert_eq!((server.prepared().await, server.balances().await), (0, [100, 100]));
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_prepared_branch_that_wrote_nothing_survives_its_session() {
    let gate = Gate::new(v1::Outcome::Committed);
    let (server, verdict, bank) = start_bank(&gate.node).await;
    let mut transaction = verdict.transaction();
    let session = bank.enlist(&mut transaction).await.unwrap();
    let id = session.connection().await.unwrap().id();
    let committing = commit(transaction);
    assert_eq!(gate.commit_votes().await, [(1, v1::Vote::Prepared)]);
    server.root("").await.query_drop(format!("KILL {id}")).await.unwrap();
    gate.open();
    assert_eq!(committing.await.unwrap().unwrap().outcome, Outcome::Committed);
    assert_eq!(reported_settlements(&gate.node).await, [(1, v1::Settlement::Done)]);
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_prepared_branch_is_settled_after_its_session_was_killed() {
    for (outcome, balances) in [(v1::Outcome::Committed, [95, 100]), (v1::Outcome::Aborted, [100, 100])] {
        let gate = Gate::new(outcome);
        let (server, verdict, bank) = start_bank(&gate.node).await;
        let (transaction, session) = paid(&verdict, &bank).await;
        let id = session.connection().await.unwrap().id();
        let committing = commit(transaction);
        gate.commit_votes().await;
        let mut root = server.root("").await;
        // Kill all connections of the pool, also the idle ones.
        let sessions: Vec<u32> =
            root.query("SELECT id FROM information_schema.processlist WHERE user = 'root'").await.unwrap();
        assert!(sessions.contains(&id));
        let own = root.id();
        for other in sessions.into_iter().filter(|other| *other != own) {
            root.query_drop(format!("KILL {other}")).await.unwrap();
        }
        gate.open();
        _ = committing.await.unwrap().unwrap();
        assert_eq!(reported_settlements(&gate.node).await, [(1, v1::Settlement::Done)]);
        assert_eq!((server.prepared().await, server.balances().await), (0, balances));
    }
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_session_that_broke_before_it_was_prepared_votes_refused() {
    let node = node(ABORTED);
    let (server, verdict, bank) = start_bank(&node).await;
    let (transaction, session) = paid(&verdict, &bank).await;
    let id = session.connection().await.unwrap().id();
    server.root("").await.query_drop(format!("KILL {id}")).await.unwrap();
    assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Aborted);
    let (_, text, again) = refused(&node);
    assert!(again && text.contains("could not be prepared"), "{text}");
    assert_eq!((server.prepared().await, server.balances().await), (0, [100, 100]));
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn rejected_work_votes_refused_with_the_servers_message() {
    let server = MariaDb::start().await;
    let mut root = server.root("bank").await;
    let node = node(ABORTED);
    let verdict = verdict(&node);
    let bank = open(&verdict, &server).await;

    // The branch can't write its evidence.
    let (transaction, session) = paid(&verdict, &bank).await;
    root.query_drop("RENAME TABLE verdict_branches TO elsewhere").await.unwrap();
    assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Aborted);
    let (code, text, again) = refused(&node);
    assert_eq!((code.as_str(), again), ("1146 (42S02)", false));
    assert!(text.contains("bank: ") && text.contains("verdict_branches' doesn't exist"), "{text}");
    assert_eq!(server.prepared().await, 0);
    root.query_drop("RENAME TABLE elsewhere TO verdict_branches").await.unwrap();
    drop((transaction, session));

    // The application ignores a deadlock.
    let mut transactions = [verdict.transaction(), verdict.transaction()];
    let [first, second] = &mut transactions;
    let (a, b) = (bank.enlist(first).await.unwrap(), bank.enlist(second).await.unwrap());
    pay(&a, 1).await;
    pay(&b, 2).await;
    let cross = |session: XaSession, from: u32| async move {
        let pay = format!("UPDATE accounts SET balance = balance - 5 WHERE id = {from}");
        session.connection().await.unwrap().query_drop(pay).await.is_err()
    };
    let (first_lost, second_lost) = tokio::join!(cross(a.clone(), 2), cross(b.clone(), 1));
    assert!(first_lost != second_lost, "exactly one meets the deadlock");
    let loser = usize::from(second_lost);
    _ = transactions[loser].commit().await.unwrap();
    let (code, text, again) = refused(&node);
    assert_eq!(
        (code.as_str(), again),
        (if crate::newest_servers::is_mysql() { "1614 (XA102)" } else { "1399 (XAE07)" }, true)
    );
    assert!(text.contains("deadlock"), "{text}");
    _ = transactions[1 - loser].commit().await.unwrap();
    assert_eq!((server.prepared().await, server.balances().await), (0, [100, 100]));
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn the_answer_of_a_cancelled_statement_is_not_taken_for_a_vote() {
    let node = node(ABORTED);
    let (server, verdict, bank) = start_bank(&node).await;
    let (transaction, session) = paid(&verdict, &bank).await;
    {
        let mut connection = session.connection().await.unwrap();
        // The application cancels a statement, but continues.
        let slow = connection.query_drop("SELECT SLEEP(0.2)");
        drop(timeout(Duration::from_millis(50), slow).await);
        drop(connection.query_drop("UPDATE accounts SET balance = 0 WHERE id = 3").await);
    }
    assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Aborted);
    assert!(node.calls().contains(&Call::Commit(vec![(1, v1::Vote::Refused)])), "{:?}", node.calls());
    drop((transaction, session));
    server.wait_for_prepared(0).await;
    assert_eq!(server.balances().await, [100, 100]);
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_failed_statement_does_not_affect_the_rest_of_the_branch() {
    let node = node(COMMITTED);
    let (server, verdict, bank) = start_bank(&node).await;
    let (transaction, session) = paid(&verdict, &bank).await;
    let twice = session.connection().await.unwrap().query_drop("INSERT INTO accounts VALUES (2, 7)").await;
    assert!(twice.unwrap_err().to_string().contains("1062"));
    let ddl = session.connection().await.unwrap().query_drop("CREATE TABLE t (i INT)").await;
    assert!(ddl.unwrap_err().to_string().contains("1399"));
    _ = transaction.commit().await.unwrap();
    assert_eq!((server.prepared().await, server.balances().await), (0, [95, 100]));
}

#[test]
fn errors_about_urls_do_not_contain_passwords() {
    let at = |url| Database::at("bank".try_into().unwrap(), url, 2).unwrap_err();
    assert_eq!(at("postgres://app:hunter2@host/bank"), DsnError::Syntax);
    assert_eq!(at("hunter2"), DsnError::Syntax);
    assert_eq!(at("mysql://host/bank"), DsnError::Missing("user"));
    assert_eq!(at("mysql://app:hunter2@host"), DsnError::Missing("database"));
    assert_eq!(at("mysql://app:hunter2@host/bank?ssl-ca=/missing"), DsnError::Tls);
    assert_eq!(at("mysql://app:hunter2@host/bank?pool_limit=7"), DsnError::Parameter("pool_limit".to_owned()));
    let none = Database::at("bank".try_into().unwrap(), "mysql://app:hunter2@host/bank", 0).unwrap_err();
    assert_eq!(none, DsnError::NoConnections);
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn open_explains_why_a_database_is_unusable() {
    let server = MariaDb::start().await;
    let node = node(COMMITTED);
    let verdict = verdict(&node);
    let mut root = server.root("bank").await;
    let refuses = async |resource: &str, pool| {
        let error = Mysql::open(&verdict, resource.try_into().unwrap(), pool).await.unwrap_err();
        format!("{error} {error:?}")
    };
    let long = "r".repeat(61);
    assert!(refuses(&long, pool_of(&server, "root")).await.contains("60 bytes"));

    let nowhere = mysql_async::Pool::from_url(server.url("root", "")).unwrap();
    assert!(refuses("bank", nowhere).await.contains("names no database"));

    root.query_drop("CREATE USER reader; GRANT SELECT ON bank.* TO reader").await.unwrap();
    let no_evidence = refuses("bank", pool_of(&server, "reader")).await;
    assert!(no_evidence.contains("verdict_branches is missing") && no_evidence.contains("1142"), "{no_evidence}");

    let secret = mysql_async::Pool::from_url(server.url("root:hunter2", "bank")).unwrap();
    let wrong = refuses("bank", secret).await;
    assert!(wrong.contains("no connection") && wrong.contains("1045") && !wrong.contains("hunter2"), "{wrong}");

    root.query_drop("SET GLOBAL read_only = 1").await.unwrap();
    assert!(refuses("bank", pool_of(&server, "root")).await.contains("read_only is ON"));
    root.query_drop("SET GLOBAL read_only = 0, GLOBAL innodb_flush_log_at_trx_commit = 0").await.unwrap();
    assert!(refuses("bank", pool_of(&server, "root")).await.contains("a crash loses the votes"));

    let stranger = Node::answering(|_, call| match call {
        Call::Enlist => fails(Code::InvalidArgument, Detail::Invalid, None, 0),
        _ => COMMITTED,
    });
    let unknown = crate::common::mariadb_bank::verdict(&stranger);
    let error = Mysql::open(&unknown, "bank".try_into().unwrap(), pool_of(&server, "root")).await.unwrap_err();
    assert!(matches!(error, MysqlError::Cluster { source: ClusterError::NotConfigured(_), .. }), "{error:?}");
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn open_rejects_a_server_without_safe_xa() {
    let node = node(COMMITTED);
    let verdict = verdict(&node);
    for (settings, says) in [
        (&["wsrep-on=ON", "binlog-format=ROW"][..], "wsrep_on is ON: Galera"),
        (&["skip-innodb", "default-storage-engine=Aria"], ": there is no InnoDB"),
    ] {
        let mut server = MariaDb::start().await;
        server.restart_with(settings).await;
        let refused = Mysql::open(&verdict, "bank".try_into().unwrap(), pool_of(&server, "root")).await.unwrap_err();
        assert!(
            matches!(refused, MysqlError::UnsafeSetting { .. }) && refused.to_string().contains(says),
            "{refused:?}"
        );
    }
}

/// The row is written in the branch, so its failure leaves nothing.
#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_branch_that_may_not_write_its_evidence_votes_refused() {
    let node = node(ABORTED);
    let (server, verdict, bank) = start_bank(&node).await;
    let mut root = server.root("bank").await;
    let grants = "CREATE USER app; GRANT SELECT, UPDATE ON bank.accounts TO app; \
                  GRANT SELECT ON bank.verdict_branches TO app";
    root.query_drop(grants).await.unwrap();
    let of_app = Mysql::open(&verdict, "bank".try_into().unwrap(), pool_of(&server, "app")).await.unwrap();
    let (transaction, session) = paid(&verdict, &of_app).await;
    assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Aborted);
    let (code, text, again) = refused(&node);
    assert_eq!((code.as_str(), again), ("1142 (42000)", false));
    assert!(text.contains("INSERT command denied to user 'app'") && text.contains("verdict_branches"), "{text}");
    assert_eq!((server.prepared().await, server.balances().await), (0, [100, 100]));
    drop((transaction, session));
    // The branch has released its locks.
    let (transaction, _session) = paid(&verdict, &bank).await;
    _ = transaction.rollback("it could").await.unwrap();
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn debug_output_contains_no_password() {
    let server = MariaDb::start().await;
    server
        .root("")
        .await
        .query_drop("CREATE USER app IDENTIFIED BY 'hunter2'; GRANT ALL ON bank.* TO app")
        .await
        .unwrap();
    let node = node(COMMITTED);
    let verdict = verdict(&node);
    let pool = mysql_async::Pool::from_url(server.url("app:hunter2", "bank")).unwrap();
    let bank = Mysql::open(&verdict, "bank".try_into().unwrap(), pool).await.unwrap();
    let (transaction, session) = paid(&verdict, &bank).await;
    let written = format!("{bank:?} {:?} {transaction:?} {session:?} {:?}", bank.agent(), session.connection().await);
    assert!(!written.contains("hunter2"), "{written}");
}
