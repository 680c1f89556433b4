//! After a switchover, a restart or a changed connection string, a dead application's locks need no person.

use std::{fs, process::Command, time::Duration};

use tokio::time::sleep;
use verdict_participant::postgres::{Postgres, pool};
use verdict_testkit::postgres::APP;

use super::*;
use crate::support::{name, stderr};

/// Runs the command that `doctor` prints for an identity with this text. A review that finds losses voids an earlier command.
async fn confirm(cluster: &Cluster, identity: &str) {
    let is_confirmed = async || {
        let report = wait_for_doctor(cluster, &format!("resource confirm bank {identity}")).await;
        let command = report.split('`').find(|part| part.starts_with("verdict resource confirm")).unwrap();
        let confirmed = cluster.run(1, &command.split(' ').skip(1).collect::<Vec<_>>());
        let is_voided = stderr(&confirmed).contains("cannot confirm");
        assert!(confirmed.status.success() || is_voided, "{}", stderr(&confirmed));
        !is_voided
    };
    cluster.wait_until("the identity is confirmed", is_confirmed).await;
    wait_for_doctor(cluster, "no problems found").await;
}

async fn system_of(server: &PostgresServer) -> String {
    texts(&server.client("bank").await, "SELECT system_identifier FROM pg_control_system()").await.remove(0).unwrap()
}

/// Far sooner than the grace period of 90 seconds.
async fn assert_dead_application_is_cleared(cluster: &Cluster, server: &PostgresServer) {
    let before = server.prepared().await;
    prepare_in_postgres(cluster, server, dead_xid(cluster), 3).await;
    cluster.wait_until("only its branch is rolled back", async || server.prepared().await == before).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn after_a_switchover_only_forgotten_transactions_wait_also_under_restarted_nodes_full_tier() {
    let mut primary = start_postgres(&[]).await;
    let (standby, file) = (primary.start_standby().await, primary.dsn_file("bank"));
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", primary.port, standby.port);
    fs::write(&file, format!("postgres://app@{hosts}/bank?target_session_attrs=read-write")).unwrap();
    let mut cluster = start_cluster("postgres", file).await;
    let forgotten = cluster.postgres_gid(cluster.expired_xid()).await;
    cluster.kill_nodes();
    primary.kill();
    standby.promote().await;
    standby.client("bank").await.batch_execute(&format!("BEGIN; PREPARE TRANSACTION '{forgotten}'")).await.unwrap();
    cluster.start_nodes();
    cluster.wait_for("the leader has found it", |it| it.logs().contains("has restarted, moved or been restored")).await;
    assert_dead_application_is_cleared(&cluster, &standby).await;

    cluster.kill_nodes();
    cluster.start_nodes();
    assert_dead_application_is_cleared(&cluster, &standby).await;
    assert_eq!(standby.prepared().await.len(), 1, "it may have been committed on the former primary");
    confirm(&cluster, &format!("{}/2", system_of(&standby).await)).await;
    cluster.wait_until("it is rolled back", async || standby.prepared().await.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_changed_dsn_file_moves_all_sessions_and_the_way_back_needs_a_new_confirmation() {
    let (old, new) =
        tokio::join!(start_postgres(&[]), PostgresServer::start_unrelated(&["max_prepared_transactions=60"]));
    new.database("bank").await;
    let file = old.dsn_file("bank");
    let cluster = start_cluster("postgres", file.clone()).await;
    let point_at = |server: &PostgresServer, role| fs::write(&file, server.dsn(role, "bank")).unwrap();
    point_at(&new, APP);
    for _ in 0..5 {
        Postgres::open(&cluster.client(), name("bank"), pool(&new.dsn(APP, "bank"), 1).unwrap()).await.unwrap();
    }
    cluster.wait_until("no node uses the old server", async || sessions_of_nodes(&old).await == 0).await;
    wait_for_doctor(&cluster, "may have lost commits that cannot be listed").await;
    assert_dead_application_is_cleared(&cluster, &new).await;
    confirm(&cluster, &system_of(&new).await).await;

    point_at(&old, APP);
    wait_for_doctor(&cluster, &system_of(&old).await).await;
    let reviews = |cluster: &Cluster| cluster.logs().matches("lost or unclear commits").count();
    let before = reviews(&cluster);
    point_at(&new, APP);
    cluster.wait_for("the leader has reviewed it", |it| reviews(it) > before).await;
    confirm(&cluster, &system_of(&new).await).await;

    // Only its owner can end a branch, so the agent must follow the application to a new role.
    let admin = new.superuser("bank").await;
    let gid = cluster.postgres_gid(dead_xid(&cluster)).await;
    admin.batch_execute("CREATE ROLE next LOGIN").await.unwrap();
    admin.batch_execute(&format!("BEGIN; SET ROLE next; PREPARE TRANSACTION '{gid}'")).await.unwrap();
    wait_for_doctor(&cluster, "only the role that prepared it").await;
    point_at(&new, "next");
    cluster.wait_until("it is rolled back", async || new.prepared().await.is_empty()).await;
}

/// MariaDB's `server_uid` is a hash of its hardware address and its port, and a test can change only the port.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MariaDB"]
async fn mariadb_at_another_address_is_the_same_database_and_a_released_identity_still_names_it() {
    let mut server = MariaDb::start().await;
    let cluster = start_cluster("mariadb", server.url_file()).await;
    let released = "SELECT CONCAT('database:', @@server_uid, '/', UNIX_TIMESTAMP(CREATE_TIME)) FROM information_schema.TABLES \
                    WHERE TABLE_NAME = 'verdict_branches'";
    let released: String = server.root("").await.query_first(released).await.unwrap().unwrap();
    let confirmed = cluster.run(1, &["resource", "add", "bank", &released]);
    assert!(confirmed.status.success(), "{}", stderr(&confirmed));
    let assert_cleared = async |server: &MariaDb, xid| {
        drop(prepare_in_mysql(&cluster, server, xid, 3).await);
        server.wait_for_prepared(0).await;
        // MariaDB does not sync a rollback, so a kill could bring the branch back.
        server.root("").await.query_drop("FLUSH ENGINE LOGS").await.unwrap();
    };
    assert_cleared(&server, cluster.expired_xid()).await;
    assert_cleared(&server, dead_xid(&cluster)).await;

    server.restart_at_another_port().await;
    drop(server.url_file());
    assert_cleared(&server, cluster.expired_xid()).await;
    wait_for_doctor(&cluster, "no problems found").await;

    // A `chown`, as Kubernetes may run it, leaves the same trace as a restore of the files.
    server.kill();
    sleep(Duration::from_secs(1)).await;
    let data = server.file("data");
    assert!(Command::new("chown").args(["-R", "--reference", &data, &data]).status().unwrap().success());
    server.restart().await;
    assert_cleared(&server, dead_xid(&cluster)).await;
    cluster.wait_for("the leader confirms it", |it| it.logs().contains("confirmed the identity 1/")).await;
    wait_for_doctor(&cluster, "no problems found").await;
}
