//! What nodes cost a database that has no work for them, and what `doctor` finds there.

use std::{fs, time::Duration};

use tokio::time::{Instant, sleep};
use verdict_participant::postgres::{Postgres, pool};
use verdict_testkit::postgres::APP;

use super::*;
use crate::support::name;

/// A busy machine only lowers the rate. `slack` covers a sweep at each end of the span.
async fn assert_rate(most_per_second: f64, slack: f64, mut count: impl AsyncFnMut() -> usize) {
    let (since, before) = (Instant::now(), count().await);
    sleep(Duration::from_secs(5)).await;
    let (statements, seconds) = ((count().await - before) as f64, since.elapsed().as_secs_f64());
    println!("{statements} statements in {seconds} s");
    assert!(statements > 0.0 && statements <= most_per_second * seconds + slack);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn postgresql_has_one_session_of_the_nodes_and_none_after_its_removal() {
    let server = start_postgres(&["log_statement=all"]).await;
    let cluster = start_cluster("postgres", server.dsn_file("bank")).await;
    cluster.wait_until("only the leader is connected", async || sessions_of_nodes(&server).await == 1).await;
    // A new leader writes the marker once.
    sleep(Duration::from_secs(2)).await;
    assert_rate(2.8, 2.0, async || fs::read_to_string(server.log()).unwrap().matches("statement: ").count()).await;

    prepare_in_postgres(&cluster, &server, dead_xid(&cluster), 3).await;
    assert!(cluster.run(1, &["resource", "remove", "bank"]).status.success());
    cluster.wait_until("no node is connected", async || sessions_of_nodes(&server).await == 0).await;
    server.superuser("postgres").await.batch_execute("DROP DATABASE bank").await.unwrap();
    wait_for_doctor(&cluster, "no problems found").await;
    sleep(Duration::from_secs(1)).await;
    assert!(!fs::read_to_string(server.log()).unwrap().contains("database \"bank\" does not exist"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MariaDB"]
async fn mariadb_gets_few_statements_and_has_no_session_of_the_nodes_after_its_removal() {
    let server = MariaDb::start().await;
    let (cluster, mut root) = (start_cluster("mariadb", server.url_file()).await, server.root("").await);
    root.query_drop("SET GLOBAL log_output = 'TABLE', GLOBAL general_log = ON").await.unwrap();
    let statements = "SELECT COUNT(*) FROM mysql.general_log WHERE command_type IN ('Query', 'Execute')";
    assert_rate(7.0, 4.0, async || root.query_first(statements).await.unwrap().unwrap()).await;

    drop(prepare_in_mysql(&cluster, &server, dead_xid(&cluster), 3).await);
    assert!(cluster.run(1, &["resource", "remove", "bank"]).status.success());
    let sessions = "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE DB = 'bank'";
    cluster.wait_until("no node is connected", async || root.query_first(sessions).await.unwrap() == Some(0)).await;
    assert_eq!(server.prepared().await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn doctor_reports_wrong_settings_and_the_logins_of_followers() {
    let server = start_postgres(&["max_prepared_transactions=0"]).await;
    let cluster = start_cluster("postgres", server.dsn_file("bank")).await;
    let report = wait_for_doctor(&cluster, "ERROR    bank: max_prepared_transactions is \"0\"").await;
    assert!(report.contains("NOTE     bank: lock_timeout") && report.contains("restart the server"), "{report}");

    server.superuser("bank").await.batch_execute("ALTER ROLE app CONNECTION LIMIT 1").await.unwrap();
    let follower = cluster.all_but(cluster.leader().await)[0];
    let report = wait_for_doctor(&cluster, &format!("bank: node {follower} cannot use the database")).await;
    assert!(report.contains("too many connections"), "{report}");
    cluster.wait_for_log(follower, "too many connections").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_branch_that_ends_at_its_first_sight_is_not_logged_as_in_doubt() {
    let server = start_postgres(&[]).await;
    let cluster = start_cluster("postgres", server.dsn_file("bank")).await;
    let verdict = cluster.client();
    let bank = Postgres::open(&verdict, name("bank"), pool(&server.dsn(APP, "bank"), 1).unwrap()).await.unwrap();
    let mut ended = verdict.transaction();
    bank.enlist(&mut ended)
        .await
        .unwrap()
        .connection()
        .await
        .unwrap()
        .batch_execute("DELETE FROM account")
        .await
        .unwrap();
    _ = ended.commit().await.unwrap();
    cluster.wait_for_state(ended.xid(), verdict_client::State::Ended).await;
    // As if a listing had been read just before the application ended the branch.
    prepare_in_postgres(&cluster, &server, ended.xid(), 3).await;
    let dead = dead_xid(&cluster);
    prepare_in_postgres(&cluster, &server, dead, 4).await;
    let leader = cluster.leader().await;
    cluster.wait_for_log(leader, &format!("settled a branch in doubt resource=bank branch={dead}")).await;
    assert_eq!(cluster.log(leader).matches("settled a branch in doubt").count(), 1, "{}", cluster.logs());
}
