//! Servers that are made to behave as managed services do.

#![cfg(all(feature = "mysql", feature = "postgres"))]

use std::{fs, os::unix::fs::PermissionsExt as _, sync::Arc};

use mysql_async::prelude::Queryable as _;
use verdict_client::{ClusterId, NotAnswered};
use verdict_participant::{
    ResourceManager as _, mysql, postgres,
    xa::{Agent, Severity, XaDatabase},
};
use verdict_testkit::{
    mariadb::MariaDb,
    postgres::{APP, PostgresServer},
};

use crate::common::tables::{STAMP, settle};

fn at_postgres(dsn: &str) -> postgres::Database {
    postgres::Database::at("bank".try_into().unwrap(), dsn, 1).unwrap()
}

fn at_mariadb(url: &str) -> mysql::Database {
    mysql::Database::at("bank".try_into().unwrap(), url, 1).unwrap()
}

async fn errors(database: impl XaDatabase) -> Vec<&'static str> {
    database.check().await.unwrap().iter().filter(|it| it.severity == Severity::Error).map(|it| it.setting).collect()
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn the_check_runs_the_statements_and_knows_aurora_and_neon() {
    let server = PostgresServer::start(&["max_prepared_transactions=3", "fsync=off"]).await;
    server.database("bank").await;
    let with = |setting: &str| at_postgres(&format!("{} options='-c {setting}'", server.dsn(APP, "bank")));
    assert_eq!(errors(with("verdict.durable_storage=off")).await, ["fsync"]);
    assert_eq!(errors(with("verdict.durable_storage=on")).await, [""; 0]);
    assert_eq!(errors(with("neon.timeline_id=7f")).await, [""; 0]);

    let root = server.superuser("bank").await;
    for name in ["pg_current_wal_lsn", "pg_current_wal_insert_lsn"] {
        let refuse = format!(
            "ALTER FUNCTION {name} RENAME TO old_{name}; CREATE FUNCTION pg_catalog.{name}() RETURNS pg_lsn \
             LANGUAGE plpgsql AS 'BEGIN RAISE feature_not_supported; END'"
        );
        root.batch_execute(&refuse).await.unwrap();
    }
    assert_eq!(errors(with("verdict.durable_storage=on")).await, ["statements"]);
    root.batch_execute("CREATE FUNCTION aurora_version() RETURNS int LANGUAGE sql AS 'SELECT 16'").await.unwrap();
    assert_eq!(errors(with("verdict.durable_storage=off")).await, [""; 0]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn the_check_prepares_and_commits_and_ends_what_an_earlier_one_left() {
    let server = PostgresServer::start(&["max_prepared_transactions=1"]).await;
    server.database("bank").await;
    let (root, database) = (server.superuser("bank").await, at_postgres(&server.dsn(APP, "bank")));
    let leave =
        async |gid| root.batch_execute(&format!("SET ROLE {APP}; BEGIN; PREPARE TRANSACTION '{gid}'")).await.unwrap();
    leave("other").await;
    assert!(database.check_prepare().await.unwrap().advice.contains("maximum number of prepared"));
    root.batch_execute("ROLLBACK PREPARED 'other'").await.unwrap();
    leave("verdict-check-1").await;
    root.batch_execute("SELECT pg_sleep(5)").await.unwrap();
    assert_eq!(database.check_prepare().await.unwrap().advice, "");
    assert!(root.query("SELECT FROM pg_prepared_xacts", &[]).await.unwrap().is_empty());

    for names in ["gone", ""] {
        root.batch_execute("RESET ROLE").await.unwrap();
        root.batch_execute(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'")).await.unwrap();
        root.batch_execute("SELECT pg_reload_conf(), pg_sleep(1)").await.unwrap();
        if !names.is_empty() {
            database.check_prepare().await;
        }
    }
    server.wait_for_row("SELECT 1 WHERE NOT EXISTS (SELECT FROM pg_prepared_xacts)").await;

    let server = MariaDb::start().await;
    assert_eq!(at_mariadb(&server.url("root", "bank")).check_prepare().await.unwrap().advice, "");
    let commits = server.root("bank").await.query_first("SHOW GLOBAL STATUS LIKE 'Com_xa_commit'").await.unwrap();
    assert_eq!((commits, server.prepared().await), (Some(("Com_xa_commit".to_owned(), 1)), 0));
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn a_reader_that_only_innodb_marks_is_passed_over() {
    let (mut reader, writer) = (MariaDb::start().await, MariaDb::start().await);
    reader.restart_with(&["innodb-read-only=1", "innodb-force-recovery=6"]).await;
    let url =
        format!("mysql://root@127.0.0.1:{},127.0.0.1:{}/bank?enable-cleartext-plugin=true", reader.port, writer.port);
    assert_eq!(errors(at_mariadb(&url)).await, [""; 0]);
}

#[test]
fn only_the_owner_and_its_group_may_read_a_passfile() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (mode, is_accepted) in [(0o600, true), (0o440, true), (0o660, false), (0o604, false)] {
        fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
        let pool = postgres::pool(
            &format!("host=127.0.0.1 port=1 user=app dbname=bank passfile={}", file.path().display()),
            1,
        );
        assert_eq!(pool.is_ok(), is_accepted, "{mode:o}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn an_agent_from_before_a_restore_ends_no_branch() {
    let (postgres, mariadb) = (PostgresServer::start(&["max_prepared_transactions=3"]).await, MariaDb::start().await);
    postgres.database("bank").await;
    let databases: [Arc<dyn XaDatabase>; 2] =
        [Arc::new(at_postgres(&postgres.dsn(APP, "bank"))), Arc::new(at_mariadb(&mariadb.url("root", "bank")))];
    for agent in databases.map(|database| Agent::new(database, None)) {
        for (cluster, incarnation, is_stale) in [
            (ClusterId([1; 16]), 9, false),
            (STAMP.cluster, 2, false),
            (STAMP.cluster, 3, true),
            (STAMP.cluster, 2, true),
        ] {
            agent.database().record_incarnation(cluster, incarnation).await.unwrap();
            let reply = agent.rollback(settle(1)).await;
            assert_eq!(matches!(reply, Err(NotAnswered::StaleIncarnation { .. })), is_stale, "{reply:?}");
        }
    }
}
