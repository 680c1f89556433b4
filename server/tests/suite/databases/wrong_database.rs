//! Connections that do not lead to the database of their resource. The differential check has more, in all languages.

use std::{fs, path::Path};

use verdict_client::{DatabaseCheck, Decision, Outcome, RefusalCode, Verdict, with_causes};
use verdict_participant::{
    mysql::{self, Mysql, mysql_async::prelude::Queryable},
    postgres::{Connector, Postgres, Secret, pool, pool_with},
};
use verdict_testkit::{
    mariadb::MariaDb,
    postgres::{APP, PostgresServer},
};

use crate::support::{Cluster, database_tables, name};

const PREPARES: &[&str] = &["max_prepared_transactions=10"];

async fn start_cluster(dsn_file: &Path) -> Cluster {
    Cluster::start_with_config(&database_tables(&[("bank", "postgres", dsn_file.into())], "")).await
}

async fn pay(verdict: &Verdict, bank: &Postgres) -> Decision {
    let mut payment = verdict.transaction();
    let session = bank.enlist(&mut payment).await.unwrap();
    session.connection().await.unwrap().batch_execute("UPDATE account SET balance = balance - 5").await.unwrap();
    payment.commit().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_copy_of_the_database_is_refused_before_prepare_and_a_restart_is_not() {
    let mut server = PostgresServer::start(PREPARES).await;
    server.database("bank").await;
    // It has the same system identifier, and the same names.
    let copy = server.start_standby().await;
    copy.promote().await;
    copy.superuser("bank").await.batch_execute("ALTER ROLE app SET log_statement = 'all'").await.unwrap();
    let cluster = start_cluster(&server.dsn_file("bank")).await;
    let names_both = |text: &str| [server.port, copy.port].iter().all(|port| text.contains(&format!("port {port},")));
    for node in 1..=3 {
        let (verdict, wrong) = (cluster.client_of(node), pool(&copy.dsn(APP, "bank"), 1).unwrap());
        let error = with_causes(&Postgres::open(&verdict, name("bank"), wrong).await.unwrap_err());
        assert!(error.contains("another database") && names_both(&error), "{error}");
    }

    // The pool's later connections lead elsewhere than its first.
    let (verdict, file) = (cluster.client(), server.file("application.dsn"));
    fs::write(&file, server.dsn(APP, "bank")).unwrap();
    let connections = pool_with(Connector::new(Secret::File(file.clone().into())).unwrap(), 1).unwrap();
    let bank = Postgres::open(&verdict, name("bank"), connections).await.unwrap();
    assert_eq!(pay(&verdict, &bank).await.outcome, Outcome::Committed);
    fs::write(&file, copy.dsn(APP, "bank")).unwrap();
    server.terminate_backends().await;
    let before = copy.balances("bank").await;
    // The leader answers `unchecked` until it has connected again.
    let is_checked = async || {
        let answer =
            verdict.check_database(&name("bank"), "", "", "", verdict_client::AgentPlace::Participant).await.unwrap();
        matches!(answer, DatabaseCheck::Mismatch(_))
    };
    cluster.wait_until("the leader reads the database", is_checked).await;
    let reason = pay(&verdict, &bank).await.reason.unwrap();
    assert!(names_both(&reason.text) && !reason.retryable, "{reason:?}");
    assert_eq!(copy.balances("bank").await, before);
    let statements = fs::read_to_string(copy.log()).unwrap();
    let count = |kind, text| statements.lines().filter(|line| line.contains(kind) && line.contains(text)).count();
    assert_eq!(count("LOG:", "UPDATE account"), 1, "{statements}");
    // A message that ends in PREPARE has stopped at its checks.
    assert_eq!(count("LOG:", "PREPARE TRANSACTION"), count("ERROR:", "checks this branch again"), "{statements}");

    fs::write(&file, server.dsn(APP, "bank")).unwrap();
    copy.terminate_backends().await;
    server.kill();
    server.start_again().await;
    cluster.wait_until("the leader reads the database", is_checked).await;
    assert_eq!(pay(&verdict, &bank).await.outcome, Outcome::Committed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn work_goes_on_if_the_leader_cannot_reach_the_database() {
    let server = PostgresServer::start(PREPARES).await;
    server.database("bank").await;
    fs::write(server.file("dsn"), server.dsn(APP, "missing")).unwrap();
    let cluster = start_cluster(server.file("dsn").as_ref()).await;
    let verdict = cluster.client();
    let answer = verdict
        .check_database(&name("bank"), "bank", "a server", "", verdict_client::AgentPlace::Participant)
        .await
        .unwrap();
    assert!(matches!(&answer, DatabaseCheck::Unchecked(why) if why.contains("missing")), "{answer:?}");
    let bank = Postgres::open(&verdict, name("bank"), pool(&server.dsn(APP, "bank"), 1).unwrap()).await.unwrap();
    assert_eq!(pay(&verdict, &bank).await.outcome, Outcome::Committed);

    for (resource, database, code) in
        [("nobody", "bank", RefusalCode::UnknownResource), ("bank", &"x".repeat(513), RefusalCode::Invalid)]
    {
        assert_eq!(
            verdict
                .check_database(&name(resource), database, "", "", verdict_client::AgentPlace::Participant)
                .await
                .unwrap_err()
                .code(),
            Some(code)
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn the_case_of_a_name_counts_where_it_counts_for_the_server() {
    let postgres = PostgresServer::start(PREPARES).await;
    postgres.database("bank").await;
    postgres.superuser("postgres").await.batch_execute(r#"CREATE DATABASE "Bank""#).await.unwrap();
    let (exact, lenient) = (MariaDb::start().await, MariaDb::start_with(&["lower-case-table-names=1"]).await);
    exact.root("").await.query_drop("CREATE DATABASE Bank").await.unwrap();
    let resources = [
        ("bank", "postgres", postgres.dsn_file("bank")),
        ("exact", "mysql", exact.url_file()),
        ("lenient", "mysql", lenient.url_file()),
    ];
    let cluster = Cluster::start_single(&database_tables(&resources, "")).await;
    let verdict = cluster.client();
    let open = async |resource, server: &MariaDb| {
        Mysql::open(&verdict, name(resource), mysql::pool(&server.url("root", "Bank"), 1).unwrap()).await
    };

    let other = pool(&postgres.dsn(APP, "Bank"), 1).unwrap();
    let errors = [
        with_causes(&Postgres::open(&verdict, name("bank"), other).await.unwrap_err()),
        with_causes(&open("exact", &exact).await.unwrap_err()),
    ];
    for error in errors {
        assert!(error.contains(r#"to "Bank""#) && error.contains(r#"is "bank""#), "{error}");
    }
    let answer = verdict
        .check_database(&name("lenient"), "bank", "", "", verdict_client::AgentPlace::Participant)
        .await
        .unwrap();
    assert!(matches!(answer, DatabaseCheck::Mismatch(_)), "the leader reads the database: {answer:?}");
    open("lenient", &lenient).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn the_name_of_a_participant_is_refused_unless_it_serves_the_agent() {
    let server = PostgresServer::start(PREPARES).await;
    server.database("bank").await;
    let cluster = start_cluster(&server.dsn_file("bank")).await;
    let (verdict, connections) = (cluster.client(), pool(&server.dsn(APP, "bank"), 1).unwrap());
    let error = with_causes(&Postgres::open(&verdict, name("seats"), connections.clone()).await.unwrap_err());
    assert!(error.contains("seats is not a database"), "{error}");
    Postgres::open_with_own_agent(&verdict, name("seats"), connections).await.unwrap();
}
