//! What `doctor` says of things around a database: poolers, extensions and other clusters.

use std::fs;

use verdict_participant::mysql::mysql_async::prelude::Queryable as _;
use verdict_testkit::{mariadb::MariaDb, postgres::PostgresServer};

use crate::support::{Cluster, STEADY_LEADER, database_tables, stdout};

/// Created in 2023.
const OLD_XID: &str = "018bcfe5-6800-7abc-bfff-0123456789ab";

/// Waits until `doctor` prints a statement that begins so, and returns it.
async fn printed_statement(cluster: &Cluster, beginning: &str) -> String {
    let doctor = || stdout(&cluster.run(1, &["doctor"]));
    cluster.wait_for(beginning, |_| doctor().contains(beginning)).await;
    let report = doctor();
    report[report.find(beginning).unwrap()..].lines().next().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL and PgBouncer"]
async fn doctor_names_a_pooler_the_statistics_of_statements_and_old_branches_of_other_clusters() {
    let server =
        PostgresServer::start(&["max_prepared_transactions=60", "shared_preload_libraries=pg_stat_statements"]).await;
    for name in ["bank", "shop"] {
        server.database(name).await;
    }
    let gid = format!("verdict:{}:{OLD_XID}:1", "ab".repeat(16));
    let client = server.client("shop").await;
    client.batch_execute(&format!("BEGIN; PREPARE TRANSACTION '{gid}'")).await.unwrap();
    let ((_pgbouncer, pooled), folder) = (server.start_pgbouncer("bank").await, tempfile::tempdir().unwrap());
    fs::write(folder.path().join("bank"), pooled).unwrap();
    let databases = [("bank", "postgres", folder.path().join("bank")), ("shop", "postgres", server.dsn_file("shop"))];
    let cluster = Cluster::start_with_config(&(database_tables(&databases, "") + STEADY_LEADER)).await;

    let rollback = printed_statement(&cluster, "ROLLBACK PREPARED").await;
    let report = stdout(&cluster.run(1, &["doctor"]));
    assert!(report.contains("bank: connection is \"through a pooler\""), "{report}");
    assert!(!report.contains("shop: connection") && !report.contains("bank: the number of old"), "{report}");
    assert!(report.contains("shop: pg_stat_statements.track_utility"), "{report}");
    client.batch_execute(&rollback).await.unwrap();
    assert_eq!(server.prepared().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MariaDB"]
async fn doctor_names_old_branches_of_other_clusters_in_mariadb() {
    let server = MariaDb::start().await;
    let gtrid = "ab".repeat(16) + &OLD_XID.replace('-', "");
    let name = format!("X'{gtrid}',X'00000001{}',1448232020", hex::encode("bank"));
    let mut application = server.root("bank").await;
    let prepare = format!("XA START {name}; UPDATE accounts SET balance = 1; XA END {name}; XA PREPARE {name}");
    application.query_drop(prepare).await.unwrap();
    let session = application.id();
    application.disconnect().await.unwrap();
    server.wait_for_disconnect(session).await;

    let tables = database_tables(&[("bank", "mariadb", server.url_file())], "");
    let cluster = Cluster::start_with_config(&(tables + STEADY_LEADER)).await;
    let rollback = printed_statement(&cluster, "XA ROLLBACK").await;
    server.root("bank").await.query_drop(rollback).await.unwrap();
    assert_eq!(server.prepared().await, 0);
}
