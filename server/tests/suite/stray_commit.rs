//! What an application is told after its own SQL has committed a branch in PostgreSQL.

use verdict_client::Transaction;
use verdict_participant::postgres::{Postgres, pool};
use verdict_testkit::postgres::{APP, PostgresServer};

use crate::support::{Cluster, database_tables, name};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abort_says_when_a_statement_may_have_committed() {
    let server = PostgresServer::start(&["max_prepared_transactions=10"]).await;
    server.database("bank").await;
    let tables = database_tables(&[("bank", "postgres", server.dsn_file("bank"))], "");
    let cluster = Cluster::start_with_config(&tables).await;
    let verdict = cluster.client();
    let bank = Postgres::open(&verdict, name("bank"), pool(&server.dsn(APP, "bank"), 4).unwrap()).await.unwrap();
    let pay_then = async |statements: &str| -> Transaction {
        let mut payment = verdict.transaction();
        let session = bank.enlist(&mut payment).await.unwrap();
        let work = format!("UPDATE account SET balance = balance - 1; {statements}");
        drop(session.connection().await.unwrap().batch_execute(&work).await);
        payment
    };
    for (statements, doubt) in [
        ("SELECT 1", None),
        ("COMMIT", Some("may be committed")),
        ("COMMIT; BEGIN; SELECT 1 / 0", Some("may be committed")),
        // In a session that an earlier branch has committed.
        ("SELECT 1 / 0", None),
        ("COMMIT; SELECT pg_terminate_backend(pg_backend_pid())", Some("unless the application ran COMMIT")),
    ] {
        let mut ends = vec![pay_then(statements).await.rollback("changed its mind").await];
        if statements != "SELECT 1" {
            ends.push(pay_then(statements).await.commit().await);
        }
        for end in ends {
            let text = end.unwrap().reason.unwrap().text;
            let is_true = doubt.map_or(!text.contains("the application"), |doubt| text.contains(doubt));
            assert!(is_true, "{statements}: {text}");
        }
    }
    assert_eq!(server.balances("bank").await, ["94", "94"]);
}
