//! Databases that fail over or cannot be reached, and what operators see of it.

use std::{
    collections::BTreeSet,
    fs,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use parking_lot::Mutex;
use verdict_client::{Outcome, Verdict};
use verdict_participant::{
    mysql::{self, mysql_async::prelude::Queryable as _},
    postgres::{Postgres, pool},
    xa::XaDatabase as _,
};
use verdict_testkit::{
    database_server::Product,
    mariadb::MariaDb,
    postgres::{APP, PostgresServer, texts},
};

use crate::support::{Cluster, database_tables, http, name, stderr, stdout};

async fn start_cluster(server: &PostgresServer, dsn: &str) -> Cluster {
    server.database("bank").await;
    server.client("bank").await.batch_execute("CREATE TABLE moved (xid text)").await.unwrap();
    fs::write(server.file("dsn"), dsn).unwrap();
    start_cluster_with("postgres", &server.file("dsn")).await
}

async fn start_cluster_with(kind: &str, dsn_file: &str) -> Cluster {
    let tables = database_tables(&[("bank", kind, dsn_file.into())], "");
    Cluster::start_with_config(&format!("{tables}[timeouts]\nvote = \"4s\"\nmax_vote = \"4s\"\ngrace = \"5s\"\n")).await
}

/// Inserts the transaction's id in two branches. Returns the id if it committed.
async fn transfer(verdict: &Verdict, bank: &Postgres) -> Option<String> {
    let mut transfer = verdict.transaction();
    let insert = format!("INSERT INTO moved VALUES ('{}')", transfer.xid());
    for _ in 0..2 {
        bank.enlist(&mut transfer).await.ok()?.connection().await.ok()?.batch_execute(&insert).await.ok()?;
    }
    (transfer.commit().await.unwrap().outcome == Outcome::Committed).then(|| transfer.xid().to_string())
}

async fn prepare_orphan(cluster: &Cluster, server: &PostgresServer) -> String {
    let gid = cluster.postgres_gid(cluster.expired_xid()).await;
    let prepare = format!("BEGIN; INSERT INTO moved VALUES ('orphan'); PREPARE TRANSACTION '{gid}'");
    server.client("bank").await.batch_execute(&prepare).await.unwrap();
    gid
}

/// Waits until `doctor` and the console show the text.
async fn wait_for_finding(cluster: &Cluster, text: &str) {
    cluster.wait_for(text, |_| http(&cluster.http[&1], "GET /", &[], "").body.contains(text)).await;
    cluster.wait_for(text, |_| stdout(&cluster.run(1, &["doctor"])).contains(text)).await;
}

/// The highest value of all nodes.
fn metric(cluster: &Cluster, name: &str, resource: &str) -> f64 {
    let all: String = cluster.http.values().map(|node| http(node, "GET /metrics", &[], "").body).collect();
    let series = format!("verdict_database_{name}{{resource=\"{resource}\"}} ");
    all.lines().filter_map(|line| line.strip_prefix(&series)?.parse().ok()).reduce(f64::max).unwrap()
}

/// An operator learns of a new identity within 15 seconds of the promotion, in all three places.
async fn assert_reported_in_time(cluster: &Cluster, identity: &str, promoted: Instant) {
    cluster.wait_for("the metric shows it", |_| metric(cluster, "identity_unconfirmed", "bank") > 0.0).await;
    wait_for_finding(cluster, &format!("verdict resource confirm bank {identity}")).await;
    assert!(promoted.elapsed() < Duration::from_secs(15), "reported after {:?}", promoted.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn after_a_failover_under_load_nobody_is_needed_until_only_the_former_primary_is_left() {
    let mut primary = PostgresServer::start(&["max_prepared_transactions=60"]).await;
    let mut standby = primary.start_standby().await;
    primary.replicate_synchronously().await;
    let dsn = format!(
        "postgres://app@127.0.0.1:{},127.0.0.1:{}/bank?target_session_attrs=read-write",
        primary.port, standby.port
    );
    let mut cluster = start_cluster(&primary, &dsn).await;
    for node in 1..=3 {
        cluster.wait_for_log(node, "connected to the expected database").await;
    }
    let verdict = cluster.client();
    let bank = Postgres::open(&verdict, name("bank"), pool(&dsn, 16).unwrap()).await.unwrap();
    let client = standby.client("bank").await;
    let identity = texts(&client, "SELECT system_identifier || '/2' FROM pg_control_system()").await.remove(0).unwrap();
    let (committed, stop) = (Mutex::new(BTreeSet::new()), AtomicBool::new(false));
    let work = async |_| {
        while !stop.load(Ordering::Relaxed) {
            match transfer(&verdict, &bank).await {
                Some(xid) => drop(committed.lock().insert(xid)),
                None => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };
    tokio::join!(join_all((0..6).map(work)), async {
        cluster.wait_for("transfers commit", |_| committed.lock().len() > 50).await;
        primary.kill();
        standby.promote().await;
        let before = committed.lock().len();
        cluster.wait_for("transfers commit again", |_| committed.lock().len() > before + 50).await;
        stop.store(true, Ordering::Relaxed);
    });
    let confirmed = format!("confirmed the identity {identity}");
    cluster.wait_for("the leader confirms the identity", |it| it.logs().contains(&confirmed)).await;
    prepare_orphan(&cluster, &standby).await;
    cluster
        .wait_for("all transactions end without an operator", |_| {
            let metrics = http(&cluster.http[&1], "GET /metrics", &[], "").body;
            ["open", "heuristic"].iter().all(|kind| metrics.contains(&format!("\nverdict_{kind}_transactions 0")))
        })
        .await;

    cluster.wait_until("the orphan is rolled back", async || standby.prepared().await.is_empty()).await;
    cluster.wait_for("doctor finds nothing", |_| cluster.run(1, &["doctor"]).status.success()).await;
    let rows = texts(&client, "SELECT xid FROM moved ORDER BY xid").await;
    let twice: Vec<_> = committed.into_inner().into_iter().flat_map(|xid| [Some(xid.clone()), Some(xid)]).collect();
    assert_eq!(rows, twice);

    // The former primary returns while the nodes are down. The confirmation outlasts their restart.
    cluster.kill_nodes();
    primary.start_again().await;
    cluster.start_nodes();
    for node in 1..=3 {
        cluster.wait_until("the node answers", async || cluster.client_of(node).list_resources().await.is_ok()).await;
    }
    cluster.wait_for("doctor finds nothing", |_| cluster.run(1, &["doctor"]).status.success()).await;
    prepare_orphan(&cluster, &standby).await;
    cluster.wait_until("the leader skips the former primary", async || standby.prepared().await.is_empty()).await;
    standby.kill();
    wait_for_finding(&cluster, &format!("unconfirmed identity {}", identity.replace("/2", "/1"))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MariaDB"]
async fn after_a_switchover_of_mariadb_one_command_frees_an_orphan_full_tier() {
    confirm_after_switchover(Product::Mariadb).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MySQL"]
async fn after_a_switchover_of_mysql_one_command_frees_an_orphan_full_tier() {
    confirm_after_switchover(Product::Mysql).await;
}

async fn confirm_after_switchover(product: Product) {
    let (old, new) =
        tokio::join!(MariaDb::start_as(product, &[], |_| {}), MariaDb::start_as(product, &["server-id=2"], |_| {}));
    let server_of = async |server: &MariaDb| {
        let database = mysql::Database::at(name("bank"), &server.url("root", "bank"), 1).unwrap();
        database.probe().await.unwrap()
    };
    // Both tables are created in the same second or so: only the servers' own ids tell them apart.
    let (former, identity) = (server_of(&old).await, server_of(&new).await);
    assert_ne!(former.system, identity.system);
    let identity = identity.to_string();
    fs::write(old.file("dsn"), format!("mysql://root@127.0.0.1:{},127.0.0.1:{}/bank", old.port, new.port)).unwrap();
    let cluster = start_cluster_with("mariadb", &old.file("dsn")).await;
    for node in 1..=3 {
        cluster.wait_for_log(node, "connected to the expected database").await;
    }
    let status = cluster.client_of(cluster.leader().await).cluster_status().await.unwrap();
    let gtrid = hex::encode(status.cluster.unwrap().0) + &hex::encode(cluster.expired_xid().as_bytes());
    let xa = format!("X'{gtrid}', X'00000001{}', 1448232020", hex::encode("bank"));
    let mut session = new.root("bank").await;
    session
        .query_drop(format!("XA START {xa}; UPDATE accounts SET balance = 0; XA END {xa}; XA PREPARE {xa}"))
        .await
        .unwrap();
    let id = session.id();
    session.disconnect().await.unwrap();
    new.wait_for_disconnect(id).await;

    old.root("").await.query_drop("SET GLOBAL read_only = ON").await.unwrap();
    assert_reported_in_time(&cluster, &identity, Instant::now()).await;
    wait_for_finding(&cluster, "a branch has held its locks").await;
    assert!(metric(&cluster, "prepared_oldest_seconds", "bank") > 0.0);
    assert!(stderr(&cluster.run(1, &["resource", "confirm", "bank", "4711/2"])).contains(&identity));
    assert!(!cluster.run(1, &["resource", "confirm", "wallet", &identity]).status.success());
    assert_eq!(new.prepared().await, 1);
    let confirmed = cluster.run(1, &["resource", "confirm", "bank", &identity]);
    assert!(confirmed.status.success(), "{}", stderr(&confirmed));
    cluster.wait_until("the orphan is rolled back", async || new.prepared().await == 0).await;
    assert_eq!(new.balances().await, [100, 100]);
    cluster.wait_for("doctor finds nothing", |_| cluster.run(1, &["doctor"]).status.success()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL and PgBouncer"]
async fn a_missing_or_wrong_connection_string_is_reported_and_a_corrected_one_works_through_pgbouncer() {
    let server = PostgresServer::start(&["max_prepared_transactions=20"]).await;
    let cluster = start_cluster(&server, &server.dsn(APP, "nowhere")).await;
    assert!(cluster.run(cluster.leader().await, &["resource", "add", "shop", "database"]).status.success());
    wait_for_finding(&cluster, "shop: the leader has no connection string").await;
    wait_for_finding(&cluster, "bank: the database cannot be read").await;
    assert_eq!(["shop", "bank"].map(|name| metric(&cluster, "unconfigured", name)), [1.0, 0.0]);
    assert!(metric(&cluster, "unreachable", "bank") > 0.0);

    prepare_orphan(&cluster, &server).await;
    let (_pgbouncer, dsn) = server.start_pgbouncer("bank").await;
    fs::write(server.file("dsn"), &dsn).unwrap();
    let verdict = cluster.client();
    let bank = Postgres::open(&verdict, name("bank"), pool(&dsn, 2).unwrap()).await.unwrap();
    let xid = transfer(&verdict, &bank).await;
    cluster.wait_until("the orphan is rolled back", async || server.prepared().await.is_empty()).await;
    assert_eq!(texts(&server.client("bank").await, "SELECT xid FROM moved").await, [xid.clone(), xid]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MariaDB"]
async fn an_agent_logs_in_to_mariadb_with_ed25519() {
    let server = MariaDb::start().await;
    let account = "INSTALL SONAME 'auth_ed25519'; CREATE USER ed@'127.0.0.1' IDENTIFIED VIA ed25519 USING PASSWORD('pw'); \
                   GRANT ALL ON *.* TO ed@'127.0.0.1'";
    server.root("").await.query_drop(account).await.unwrap();
    fs::write(server.file("dsn"), format!("mysql://ed:pw@127.0.0.1:{}/bank", server.port)).unwrap();
    let cluster = start_cluster_with("mariadb", &server.file("dsn")).await;
    cluster.wait_for_log(1, "connected to the expected database").await;
}
